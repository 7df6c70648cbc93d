"""Keeps the personal CA of the tests' nodes out of the user's home directory."""

import atexit
import os
import shutil
import tempfile


def use_temporary_home() -> None:
    """Affects this process, and the programs that its tests run."""
    os.environ["AGI_DHT_HOME"] = home = tempfile.mkdtemp(prefix="agi-dht-home-")
    os.environ.pop("AGI_DHT_INSECURE", None)
    owner = os.getpid()
    atexit.register(lambda: os.getpid() == owner and shutil.rmtree(home, ignore_errors=True))  # Not in a forked child.

"""The personal CA, which nodes and clients use unless they are given other certificates.

It is an ordinary certificate directory in the user's home, created by the first node. Hosts that share the home
directory therefore trust each other without any setup.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path

from agi.core.dht import system
from agi.core.dht.errors import ConfigError

HOME_VARIABLE = "AGI_DHT_HOME"
INSECURE_VARIABLE = "AGI_DHT_INSECURE"
CLUSTER = "dht"
"""The cluster name in personal certificates, which are valid for all of the user's clusters."""
RELOAD_S = 1.0
"""How often a node looks for a new personal CA, which may arrive while the node waits for its peers."""
COPY_COMMAND = "agi-dht certs copy"


def home() -> Path:
    """Returns the directory that holds the personal CA's. Raises ConfigError."""
    try:
        return Path(os.environ.get(HOME_VARIABLE) or "~/.agi-dht").expanduser().absolute()
    except (OSError, RuntimeError):
        raise ConfigError(f"this user has no home directory for certificates: set {HOME_VARIABLE}") from None


def directory() -> Path:
    """Returns the personal CA's directory, which may not exist yet. Raises ConfigError."""
    return home() / "certs"


def close_if_others_may_write() -> bool:
    """Makes this user's CA directory private if others may write it, and returns whether it did. Raises ConfigError.

    They could add a CA of their own to the trusted ones. Kubernetes opens a volume like this to its fsGroup, and the
    key would then be refused.
    """
    with contextlib.suppress(OSError):  # It does not exist yet, or is mounted read-only.
        found = directory().stat()
        if system.HAS_FILE_MODES and found.st_mode & 0o022 and found.st_uid == system.effective_user_id():
            directory().chmod(0o700)
            return True
    return False


def is_insecure() -> bool:
    """Whether the user lets clients send plaintext to any node."""
    return os.environ.get(INSECURE_VARIABLE, "").lower() in ("1", "true", "yes", "on")


def copy_command(hosts: Iterable[str]) -> str:
    """Returns the command that gives these hosts the personal CA, for a message."""
    return f"`{COPY_COMMAND} {system.quote(*dict.fromkeys(hosts)) or 'HOST...'}`"

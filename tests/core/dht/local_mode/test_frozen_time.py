"""Local mode under freezegun, which fakes `time.monotonic` except within five frames of `threading`."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from agi.core.dht import SyncDHTClient
from agi.core.dht.local_mode import autostart


@pytest.mark.long
@pytest.mark.posix
def test_a_directory_opens_while_the_monotonic_clock_is_faked(tmp_path: Path) -> None:
    def monotonic() -> float:
        return time.monotonic() if sys._getframe(1).f_code.co_name == "find_or_start_node" else 1e9

    frozen = SimpleNamespace(monotonic=monotonic)
    with (
        mock.patch.object(autostart, "time", frozen),
        mock.patch("agi.core.dht.system.posix.time", frozen),
        SyncDHTClient.open(str(tmp_path / "store"), timeout=30) as client,
    ):
        assert client.get("key") is None


IMPORTED_WHILE_FROZEN = """
import time
from unittest import mock

with mock.patch.object(time, "monotonic", lambda: 0.0):
    from agi.core.dht.runtime.clock import SystemClock
assert abs(SystemClock.monotonic() - time.monotonic()) < 60 and SystemClock.monotonic() > 0
"""


def test_a_clock_that_is_faked_during_the_import_is_not_kept() -> None:
    subprocess.run([sys.executable, "-c", IMPORTED_WHILE_FROZEN], check=True, timeout=120)

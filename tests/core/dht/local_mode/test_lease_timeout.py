"""A client whose connect timeout is shorter than the wait for another host's lease."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest
from waiting import HANG_S

from agi.core.dht import ConnectFailed, SyncDHTClient
from agi.core.dht.local_mode import autostart

pytestmark = pytest.mark.real_time


def test_a_connect_timeout_names_the_lease(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "dht.lease.1").write_text("elsewhere\nprocess 7 on n2\n")
    done = threading.Event()
    monkeypatch.setattr(autostart, "find_or_start_node", lambda *_, again: done.wait(HANG_S))
    with pytest.raises(ConnectFailed, match="process 7 on n2 left the lease"):
        SyncDHTClient.open(tmp_path, connect_timeout=1)
    done.set()

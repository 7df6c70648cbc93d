"""Who may use a local store, for each mode of its directory and each umask."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest
from waiting import HANG_S

from agi.core.dht import SyncDHTClient
from agi.core.dht.local_mode.lock_files import SOCKET

pytestmark = [pytest.mark.posix, pytest.mark.real_time]


@pytest.fixture(autouse=True)
def open_umask() -> Iterator[None]:
    before = os.umask(0)
    yield
    os.umask(before)


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.parametrize(("mode", "expected"), [(0o755, 0o700), (0o775, 0o770), (0o2755, 0o2750)], ids=oct)
def test_a_new_store_is_closed_and_an_existing_one_keeps_its_mode(mode: int, expected: int, tmp_path: Path) -> None:
    store = tmp_path / "store"
    store.mkdir()
    for wanted in (expected, mode):
        store.chmod(mode)
        with SyncDHTClient.open(store, timeout=HANG_S) as client:
            client.put("k", b"v")
            assert mode_of(store) == wanted
            assert mode_of(store / SOCKET) & 0o022 == mode & 0o022


def test_nobody_else_can_replace_a_store_through_its_new_parent(tmp_path: Path) -> None:
    with SyncDHTClient.open(tmp_path / "parent/store", timeout=HANG_S):
        assert not mode_of(tmp_path / "parent") & 0o002

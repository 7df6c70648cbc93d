"""A watch that has read a newer value than its subscription reported still ends with the key's last state."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from cluster import CLOCK

from agi.core.dht.parts.large import MARK
from agi.core.dht.protocol.formats.record import HEADER, pack
from agi.core.dht.watch import reassembly
from agi.core.dht.watch.interfaces import WatchIntervals
from agi.core.dht.watch.reader import CopiedValues


@pytest.mark.parametrize("is_deleted", [True, False])
async def test_an_older_deletion_counts_unless_the_newer_value_is_reported(
    is_deleted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reassembly, "reassemble", AsyncMock(return_value=(pack(b"k", b"", 5, 1)[:HEADER], b"new")))
    manager = Mock(intervals=WatchIntervals(), clock=CLOCK)
    copy = CopiedValues()
    listener = reassembly.Reassembler(manager, copy, AsyncMock(), 1.0)
    for version, value in ((1, MARK), (3, None)):
        listener.on_change(b"k", version, value)
        await asyncio.sleep(0.01)
        assert copy.values == {"k": b"new"}
    manager.catch_up.assert_called_once()
    if not is_deleted:
        listener.on_change(b"k", 5, b"new")
    listener.caught_up(CLOCK.monotonic())
    await asyncio.sleep(0.01)
    assert copy.values == ({} if is_deleted else {"k": b"new"})

"""The indexes of a node."""

from __future__ import annotations

import asyncio
import contextlib
import math
from types import SimpleNamespace
from typing import Any
from unittest import mock

import msgspec
import numpy as np
import pytest

from agi.core.dht.errors import NotReady
from agi.core.dht.observability.metrics import Metrics
from agi.core.dht.protocol.formats.record import TOMBSTONE, pack
from agi.core.dht.protocol.formats.vectors import pack_item
from agi.core.dht.protocol.hlc import HLC, from_ms
from agi.core.dht.protocol.wire.messages import FRESH
from agi.core.dht.protocol.wire.search_messages import ReplicaNearest
from agi.core.dht.replica.replica import Replica
from agi.core.dht.search import loading, manager
from agi.core.dht.search.manager import Indexes
from agi.core.dht.testing import SimDisk, Simulation, run_simulation


def test_numpy_may_be_installed_while_a_node_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager, "sys", SimpleNamespace(modules={}))
    with monkeypatch.context() as before:
        before.setattr(manager, "find_spec", lambda name: None)
        assert not manager.can_search()
    assert manager.can_search()


def test_a_write_does_not_visit_a_thousand_unrelated_collections() -> None:
    class Key(bytes):
        def startswith(self, prefix: Any, *span: Any) -> bool:
            compared.append(prefix)
            return super().startswith(prefix, *span)

    compared: list[bytes] = []
    indexes = Indexes("n1", mock.Mock(), mock.Mock(), lambda work, _: work.close(), 1 << 30, mock.Mock())
    for number in range(1000):
        indexes._get_or_create(manager.IndexId(b"user%d:" % number, 2, "cosine"))
    indexes.changed({Key(b"user500x"): b"", Key(b"zebra"): b""})
    assert len(indexes.state()) == 1000
    assert len(compared) == 2


def test_write_refused_by_a_full_disk_changes_no_index() -> None:
    """The index is notified of a write before the store accepts it."""

    async def main(sim: Simulation) -> None:
        disk = SimDisk("n1", sim.stream("disk"), sim.trace)
        store = disk.store()
        clock = sim.host("n1").clock
        await store.open()
        with mock.patch("agi.core.dht.replica.committer.GROUP_BYTES_MAX", 4096):
            replica = Replica(store, HLC(), clock, Metrics(), max_clock_skew_ms=5000)
        tasks: list[asyncio.Task[None]] = []
        kept = Indexes(
            "n1", replica, clock, lambda work, _: tasks.append(asyncio.ensure_future(work)), 1 << 30, mock.Mock()
        )
        now = clock.wall_ms()

        async def write(records: dict[bytes, bytes]) -> object:
            told: asyncio.Future[object] = asyncio.get_running_loop().create_future()
            replica.write(FRESH, [*records], [*records.values()], False, lambda _, __, error: told.set_result(error))
            return await told

        async def found() -> list[bytes]:
            near = np.array([1, 0], np.float32).tobytes()
            asked = ReplicaNearest(1, 1, "", b"i:", 2, "cosine", b"i:", b"i;", near, 2, b"", now)
            while True:
                with contextlib.suppress(NotReady):
                    return (await kept.propose(asked)).keys
                await asyncio.sleep(0.01)

        def item(key: bytes, x: float, y: float, ms: int) -> dict[bytes, bytes]:
            packed = pack_item({}, np.array([x, y], np.float32).tobytes(), 2, b"")
            return {key: pack(key, packed, from_ms(now + ms), 1)}

        for number in range(5):
            assert await write(item(b"i:far%d" % number, 1, 2 + number, 0)) is None
        assert await write(item(b"i:a", 1, 0, 0) | item(b"i:b", 1, 0.1, 0)) is None
        assert await found() == [b"i:a", b"i:b"]
        disk.faults.full_chance = 1.0
        deleted = {b"i:b": pack(b"i:b", b"", from_ms(now + 2), 1, flags=TOMBSTONE)}
        assert await write(item(b"i:a", 0, 1, 2)) is not None
        assert await write(deleted) is not None
        assert await found() == [b"i:a", b"i:b"]
        disk.faults.full_chance = 0.0
        assert await write(item(b"i:a", -1, 0, 1)) is None, "it is older than what was refused"
        assert await found() == [b"i:b", b"i:far0"]
        replica.write(FRESH, [b"large"], [pack(b"large", bytes(4096), from_ms(now), 1)], False, lambda *_: None)
        assert await write(deleted) is not None, "the group commit is full"
        assert await found() == [b"i:b", b"i:far0"]
        for task in tasks:
            task.cancel()

    run_simulation(main, seed=1)


def test_a_new_index_answers_only_once_it_has_every_acknowledged_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """The build takes several pages (M5), and begins while writes are waiting for a slow sync (M6)."""
    monkeypatch.setattr(loading, "PAGE_KEYS", 1)

    async def main(sim: Simulation) -> None:
        disk = SimDisk("n1", sim.stream("disk"), sim.trace)
        store = disk.store()
        clock = sim.host("n1").clock
        await store.open()
        replica = Replica(store, HLC(), clock, Metrics(), max_clock_skew_ms=5000)
        tasks: list[asyncio.Task[None]] = []
        now = clock.wall_ms()
        keys = [b"i:%d" % number for number in range(8)]
        one = np.ones(1, np.float32).tobytes()
        asked = ReplicaNearest(1, 1, "", b"i:", 1, "cosine", b"i:", b"i;", one, 9, b"", now)

        def write(key: bytes) -> asyncio.Future[object]:
            told: asyncio.Future[object] = asyncio.get_running_loop().create_future()
            record = pack(key, pack_item({}, one, 1, b""), from_ms(now), 1)
            replica.write(FRESH, [key], [record], False, lambda _, __, error: told.set_result(error))
            return told

        async def found(kept: Indexes) -> list[bytes]:
            while True:
                with contextlib.suppress(NotReady):
                    return (await kept.propose(asked)).keys
                await asyncio.sleep(0.002)

        async def slow_scan(*given: Any) -> None:
            await asyncio.sleep(0.01)
            await Replica.scan(replica, *given)

        await asyncio.gather(*map(write, keys[:6]))
        disk.faults.sync_s = (0.5, 0.5)
        syncing = write(keys[6])
        await asyncio.sleep(0.1)
        waiting = write(keys[7])
        kept = Indexes(
            "n1", replica, clock, lambda work, _: tasks.append(asyncio.ensure_future(work)), 1 << 30, mock.Mock()
        )
        await kept.propose(msgspec.structs.replace(asked, limit=0))
        assert await asyncio.gather(syncing, waiting) == [None, None]
        assert await found(kept) == keys
        kept.tick(math.inf)
        monkeypatch.setattr(replica, "scan", slow_scan)
        assert await found(kept) == keys
        for task in tasks:
            task.cancel()

    run_simulation(main, seed=1)


async def test_empty_index_of_a_redefined_collection_is_evicted() -> None:
    """Otherwise it would count each item of the new collection as skipped."""
    clock = mock.Mock()
    indexes = Indexes("n1", mock.Mock(), clock, lambda work, _: work.close(), 1 << 30, mock.Mock())
    for now, prefix, dims in ((0.0, b"other:", 2), (0.0, b"notes:", 2), (0.1, b"notes:", 3)):
        clock.monotonic.return_value = now
        kept = indexes._get_or_create(manager.IndexId(prefix, dims, "cosine"))
        kept.index = await manager._new_index(dims, "cosine", 0, len)
        kept.ready = True
    indexes.tick(0.2)
    assert len(indexes.state()) == 3, "a search may still be in flight"
    indexes.tick(10.0)
    assert [(each.collection, each.dims) for each in indexes.state()] == [("other:", 2), ("notes:", 3)]


def test_a_busy_node_does_not_visit_every_index_at_every_tick() -> None:
    clock = mock.Mock(monotonic=lambda: 0.0)
    indexes = Indexes("n1", mock.Mock(), clock, lambda work, _: work.close(), 1 << 30, mock.Mock())
    indexes._get_or_create(manager.IndexId(b"notes:", 2, "cosine"))

    with mock.patch.object(indexes, "_shrink") as visit:
        for tick in range(60):
            indexes.tick(tick / 20)
    assert visit.call_count == 3

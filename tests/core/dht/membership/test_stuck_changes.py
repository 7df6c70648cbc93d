"""Membership changes are rolled back if they cannot complete, because a live node is stuck or a leaving one dies."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest
from cluster import LOST, Cluster, KeptStore
from membership.changes_support import HASTY, away, blocked, events, filled, placed
from structlog.testing import capture_logs
from waiting import until

from agi.core.dht.errors import ChangeRefused, Removed, StorageCorrupt, StorageFull
from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.protocol.wire.node_messages import ArcListReply, ArcReadReply, ArcSumsReply, TreeFetchReply
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.base import Page, RecordBatch

pytestmark = pytest.mark.usefixtures("hurried", "soon")
SETTINGS = {**HASTY, "dht.migration.join_timeout_ms": 1000, "dht.migration.eviction_timeout_ms": 0}


@pytest.fixture
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Removes the minimum timeout, so that a change without progress is rolled back after `join_timeout`."""
    monkeypatch.setattr("agi.core.dht.membership.changes.STUCK_S_MIN", 0.0)


class Worn(KeptStore):
    """A disk that fills up, or loses its data, when the test says so."""

    def __init__(self) -> None:
        super().__init__(token_bytes("xxh3"))
        self.full = self.corrupt = False

    def write(self, batch: RecordBatch) -> None:
        if self.full:
            raise StorageFull("no space left")
        super().write(batch)

    async def put_meta(self, name: str, value: bytes) -> None:
        if self.full:
            raise StorageFull("no space left")
        await super().put_meta(name, value)

    async def scan_tokens(self, first: int, last: int, limit: int, after: bytes | None = None) -> Page:
        if self.corrupt:
            raise StorageCorrupt("a checksum does not hold")
        return await super().scan_tokens(first, last, limit, after)


def worn(cluster: Cluster, i: int) -> Worn:
    store = cluster.stores[i]
    assert isinstance(store, Worn)
    return store


async def test_join_is_aborted_for_a_full_disk_and_not_retried() -> None:
    async with Cluster(1, settings=SETTINGS, store=lambda _: Worn()) as cluster:
        client = await filled(cluster)
        end = cluster.rule(blocked)
        joiner = await cluster.add(wait=False)
        await until(lambda: joiner.topology is not None)
        worn(cluster, 1).full = True
        end()
        await until(lambda: cluster.node(0).epoch == 3)
        assert cluster.node(0).known_topology.note == "given up as n1 came no further: n1 joins"
        await client.put("key", b"value")
        worn(cluster, 1).full = False
        await until(lambda: cluster.fatal)
        error = cluster.fatal[0]
        assert isinstance(error, Removed)
        assert not error.asks_again


async def test_a_member_that_cannot_scan_what_it_holds_does_not_block_a_change() -> None:
    async with Cluster(3, settings=SETTINGS, store=lambda _: Worn()) as cluster:
        await filled(cluster)
        worn(cluster, 1).corrupt = True
        await cluster.add()
        assert placed(cluster)
        assert cluster.node(1).antientropy.scrubber.damaged


async def test_member_that_cannot_store_an_epoch_reports_not_serving() -> None:
    async with Cluster(3, store=lambda _: Worn()) as cluster:
        node = cluster.node(2)
        base = cluster.node(2).known_topology
        newer = base.next(base.members, "as before", 0)
        worn(cluster, 2).full = True
        with pytest.raises(StorageFull):
            await node.epochs.adopt(newer)
        assert node.waiting_for == "epoch 2 could not be stored: no space left"
        worn(cluster, 2).full = False
        await node.epochs.adopt(newer)
        assert not node.waiting_for
        assert node.epoch == 2


async def test_a_node_that_streams_slowly_or_waits_briefly_is_not_stuck(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with Cluster(3) as cluster:
        changes = cluster.node(0).changes
        topology = cluster.node(0).known_topology
        now = 0.0
        gone = list[str]()
        said: dict[str, tuple[bool, int | None]] = {"n0": (True, 5), "n1": (False, 1), "n2": (False, 1)}

        async def state(name: str, epoch: int) -> tuple[bool, int | None]:
            return said[name]

        monkeypatch.setattr(changes, "_state", state)
        monkeypatch.setattr(changes, "_awaited", lambda topology, longer_than_s: gone)
        monkeypatch.setattr(cluster.node(0).clock, "monotonic", lambda: now)
        assert await changes._streaming_nodes(topology) == {"n1": 0, "n2": 0}
        now = 10.0
        said["n1"] = (False, 2)
        assert await changes._streaming_nodes(topology) == {"n1": 0, "n2": 10}
        now = 20.0
        said["n1"] = (False, None)
        assert await changes._streaming_nodes(topology) == {"n1": 10, "n2": 20}
        now = 30.0
        said["n1"] = (False, 2)
        gone[:] = ["n2"]
        assert await changes._streaming_nodes(topology) == {"n1": 0, "n2": 0}
        now = 40.0
        gone[:] = []
        assert await changes._streaming_nodes(topology) == {"n1": 10, "n2": 10}


async def test_work_repeated_after_an_error_is_not_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    """The joiner gets no record from the upper half of the ring, so it keeps restarting from the lower half."""
    token_of = token_bytes("xxh3")
    lists = lost = 0

    def rule(src: str, dst: str, message: Message) -> Sequence[float] | None:
        nonlocal lists, lost
        lists += dst == "n3" and isinstance(message, ArcListReply | ArcSumsReply)
        if dst != "n3" or not isinstance(message, ArcReadReply | TreeFetchReply):
            return None
        if all(token_of(key)[0] < 128 for key in message.keys):
            return None
        lost += 1
        return LOST

    monkeypatch.setattr("agi.core.dht.repair.merkle_index.RECORDS_MAX", 4)
    monkeypatch.setattr("agi.core.dht.repair.merkle_index.PAGE_KEYS_MAX", 4)
    async with Cluster(3) as cluster:
        await filled(cluster)
        end = cluster.rule(rule)
        with monkeypatch.context() as impatient:
            impatient.setattr("agi.core.dht.membership.migration.REPLY_TIMEOUT_S", 0.05)
            joiner = await cluster.add(wait=False)
            await until(lambda: lost > 10)
            steps = joiner.migration.steps
            known = lists
            assert steps
            await until(lambda: lists > known + 20)
            assert joiner.migration.steps == steps
        end()
        await cluster.settled()
        assert joiner.migration.steps > steps


async def test_a_cancelled_eviction_is_not_retried_immediately() -> None:
    async with Cluster(5, settings={**HASTY, "dht.migration.eviction_timeout_ms": 1500}) as cluster:
        client = await filled(cluster)
        end = cluster.rule(blocked)
        with capture_logs() as logs:
            await cluster.down(4)
            await until(lambda: cluster.node(0).known_topology.in_transition)
            await client.cancel_change()
            await until(lambda: events(logs, "eviction_suspended"))
        assert events(logs, "eviction_suspended")[0]["reason"] == "cancelled: n4 is removed"
        end()
        await until(lambda: "n4" not in cluster.node(0).known_topology.by_id)


async def test_a_leave_is_rolled_back_when_the_only_replica_dies() -> None:
    async with Cluster(4, factor=2, settings=SETTINGS) as cluster:
        client = await filled(cluster)
        end = cluster.rule(blocked)
        leaving = asyncio.create_task(client.leave("n3"))
        await until(lambda: all(node.known_topology.in_transition for node in cluster.living()))
        await cluster.down(3)
        await away(cluster, 3)
        end()
        with pytest.raises(ChangeRefused, match=r"another change is in progress: n3 leaves; cancel it first"):
            await client.remove("n3", lose_data=True)
        with pytest.raises(ChangeRefused, match=r"n3 is still a member at epoch 3 \(rolled back: n3 leaves\)"):
            await leaving
        after = await client.remove("n3", lose_data=True)
        assert after["note"] == "done: n3 given up for lost"

"""Healing finishes under load, long operations wait for it, and garbage collection reads only the garbage."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import asynccontextmanager
from unittest import mock

import pytest
from cluster import Cluster, KeptStore
from waiting import until

from agi.core.dht.client.api.admin import membership
from agi.core.dht.errors import TimedOut
from agi.core.dht.node import compaction
from agi.core.dht.node.lifecycle import leave
from agi.core.dht.observability.cluster_state import healing_positions
from agi.core.dht.protocol.replication import merkle
from agi.core.dht.repair import antientropy, merkle_index
from agi.core.dht.repair.pacing import HEALING_SHARE, BackgroundPace
from agi.core.dht.ring import token_bytes
from agi.core.dht.runtime.progress_deadline import ProgressDeadline
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.storage.base import Count

KEYS = [f"key:{number}" for number in range(2000)]
SLOW_BUILDS = {"repair.build_keys_per_s": 100, "repair.interval_ms": 20_000}


class UnderestimatedStore(KeptStore):
    async def count(self):
        return Count(0, False)


def underestimated(i):
    return UnderestimatedStore(token_bytes("xxh3"))


@asynccontextmanager
async def repeating(step):
    async def repeat():
        for number in itertools.count():
            await step(number)

    task = asyncio.create_task(repeat())
    try:
        yield
        assert not task.done()
    finally:
        await cancel_all([task])


async def loaded(cluster, keys=KEYS):
    client = await cluster.client()
    await client.put_many(dict.fromkeys(keys, b"old"), consistency="ALL")
    await client.wait_healthy()
    return client


async def test_a_rebuild_loses_nothing_to_writes_whatever_the_estimate(monkeypatch):
    async with Cluster(settings=SLOW_BUILDS, store=underestimated) as cluster:
        client = await loaded(cluster)
        await cluster.down(2)
        for node in cluster.living():
            await node.antientropy.merkle.fold()
        monkeypatch.setattr(merkle, "PENDING_MAX", 300)
        monkeypatch.setattr(merkle, "FOLD_AT", 30)
        monkeypatch.setattr(merkle_index, "FOLD_AT", 30)
        monkeypatch.setattr(merkle_index, "BUILD_PENDING_MAX", 4)

        async def write(number):
            await client.put_many(dict.fromkeys(KEYS[number % 100 :: 100], b"new"))
            await asyncio.sleep(0.2)

        with cluster.busy():
            async with repeating(write):
                restarted = await cluster.up(2)
                await client.wait_healthy(50)
        assert restarted.antientropy.merkle.trees.lost == 0


@pytest.mark.parametrize("operation", ["wait_healthy", "repair"])
async def test_a_wait_outlasts_a_rebuild_and_shows_it_while_peers_stay_quiet(monkeypatch, operation):
    monkeypatch.setattr(membership, "HEALING_STALL_S", 15)
    monkeypatch.setattr(antientropy, "KNOWN_WAIT_S", 15)
    monkeypatch.setattr(merkle_index, "BUILD_KEYS", 100)
    async with Cluster(settings=SLOW_BUILDS) as cluster:
        client = await loaded(cluster)
        await cluster.down(2)
        for key in KEYS[:50]:
            cluster.plant(0, key, b"new", at_ms=cluster.node(0).clock.wall_ms())
        shown = []

        def show(*progress):
            shown.append(str(progress))
            assert not restarted.merkle.unknown or not restarted.answers.settling_by

        with cluster.busy():
            restarted = (await cluster.up(2)).antientropy
            with pytest.raises(TimedOut, match=r"after 1 s: .*n2 is rebuilding its Merkle trees: \d+% done"):
                await client.wait_healthy(1)
            result = await getattr(client, operation)(on_progress=show)

        assert operation == "wait_healthy" or not any(report["failed"] for report in result.values())
        assert len({text for text in shown if "n2 is rebuilding" in text or "'rebuilding': {'n2'" in text}) > 5
        assert len(set(cluster.held(KEYS[0]))) == 1


async def test_compact_outlasts_a_rebuild(monkeypatch):
    monkeypatch.setattr(compaction, "ROUND_ATTEMPTS_MIN", 1)
    monkeypatch.setattr(compaction, "ROUND_STALL_S", 4)
    monkeypatch.setattr(merkle_index, "BUILD_KEYS", 100)
    async with Cluster(settings=SLOW_BUILDS) as cluster:
        await loaded(cluster)
        await cluster.down(2)

        with cluster.busy():
            restarted = await cluster.up(2)
            began = asyncio.get_running_loop().time()
            state = await cluster.node(0).compaction.order(b"round")
            while state["running"]:
                await asyncio.sleep(1)
                state = await cluster.node(0).compaction.state()

        assert state["error"] == ""
        assert not restarted.antientropy.merkle.unknown
        assert asyncio.get_running_loop().time() - began > 3 * compaction.ROUND_STALL_S


async def test_a_rebuild_on_a_slow_disk_yields_by_time(monkeypatch):
    """Its pages are so short that it would read dozens of them in one step if it only counted records."""
    async with Cluster(1, factor=1) as cluster:
        await loaded(cluster, KEYS[:300])
        node = cluster.node(0)
        read_tokens = node.store.read_tokens
        now = node.clock.monotonic
        reads = [0]

        async def read_slowly(first, last, limit, *more, **options):
            reads[-1] += 1
            return await read_tokens(first, last, 1, *more, **options)

        async def turn(share):
            reads.append(0)

        index = node.antientropy.merkle
        monkeypatch.setattr(node.store, "read_tokens", read_slowly)
        monkeypatch.setattr(index, "_clock", mock.Mock(monotonic=lambda: now() + sum(reads) * merkle_index.STEP_S / 2))
        monkeypatch.setattr(index.pace, "turn", turn)
        index.forget()
        await until(lambda: not index.unknown)

        assert sum(reads) >= 300
        assert max(reads) <= 3


@pytest.mark.parametrize("route", ["client", "signal"])
async def test_a_leave_may_take_as_long_as_data_moves(monkeypatch, route):
    monkeypatch.setattr(membership, "CHANGE_STALL_S", 15)
    monkeypatch.setattr(leave, "STALL_S", 15)
    monkeypatch.setattr(leave, "PROGRESS_S", 1)
    async with Cluster(4, settings={"migration.bytes_per_s": 2048}) as cluster:
        client = await loaded(cluster)
        began = asyncio.get_running_loop().time()
        requested = asyncio.Event()
        requested.set()

        with cluster.busy():
            if route == "client":
                await client.leave("n3")
            else:
                await leave.leave_on_request(cluster.node(3), requested, asyncio.Event(), None, lambda: range(1))

        assert asyncio.get_running_loop().time() - began > 20
        assert len((await client.topology())["members"]) == 3


@pytest.mark.parametrize("behind", ["n1", "n2"])
async def test_a_wait_outlasts_any_exchange_that_holds_up_healing_although_it_copies_nothing(monkeypatch, behind):
    monkeypatch.setattr(membership, "HEALING_STALL_S", 15)
    async with Cluster(settings=SLOW_BUILDS) as cluster:
        client = await loaded(cluster)
        repair = cluster.node(0).antientropy
        perform = repair._perform

        async def long_second_pass(name, core, counts, **options):
            repair._perform = perform
            repair._progress.follow(core.report, lambda: 1)
            repair.schedule.connected(behind, repair.schedule._boots[behind])
            for _ in range(40):
                await repair._ask(name, core.begin().message, counts)
                await asyncio.sleep(1)

        repair._perform = long_second_pass
        exchange = asyncio.ensure_future(repair.exchange("n1"))
        await until(lambda: repair.coverage.not_compared == [behind])
        await client.wait_healthy()

        assert exchange.done()


@pytest.mark.parametrize(
    ("node", "behind", "counts"),
    [("n0", "n1", True), ("n1", "n0", True), ("n0", "dead", False), ("n1", "dead", False), ("n2", "n0", False)],
)
def test_an_exchange_is_progress_while_either_of_its_nodes_is_behind_a_live_one(node, behind, counts):
    states = {name: {"ready": True, "repair": {"not_compared": []}} for name in ("n0", "n1", "n2")}
    states["n0"]["repair"]["progress"] = {"peer": "n1", "done": 0.5, "keys": 1, "steps": 9}
    states[node]["repair"]["not_compared"] = [behind]

    positions = healing_positions({"note": "", "in_transition": False}, states)

    assert bool(positions) == counts


@pytest.mark.parametrize(("timeout", "expires_at"), [(None, 72), (15, 15)])
async def test_progress_extends_a_deadline_for_three_passes_and_never_a_given_timeout(timeout, expires_at):
    began = asyncio.get_running_loop().time()
    deadline = ProgressDeadline(10, timeout)

    with pytest.raises(TimeoutError):
        async with deadline.enforced():
            for second in range(100):
                deadline.observe({"work that starts over": second % 21})
                await asyncio.sleep(1)

    assert asyncio.get_running_loop().time() - began == pytest.approx(expires_at, abs=0.1)


@pytest.mark.parametrize("iteration_s", [0.001, 0.005, 0.02, 0.08])
async def test_healing_gets_its_share_of_a_saturated_event_loop(iteration_s):
    loop = asyncio.get_running_loop()
    pace = BackgroundPace(itertools.count().__next__, mock.Mock(monotonic=loop.time), 1e9)

    async def serve(_):
        loop.take(iteration_s)
        await asyncio.sleep(0)

    began = loop.time()
    async with repeating(serve):
        for _ in range(1000):
            loop.take(0.001)
            await pace.scans.spend(1)
            await pace.turn(HEALING_SHARE)

    assert 0.25 < 1 / (loop.time() - began) < 0.6


@pytest.mark.parametrize("collection_share", [0.0, 0.2])
async def test_routine_scans_give_way_to_a_rebuild_and_still_advance(collection_share):
    loop = asyncio.get_running_loop()
    pace = BackgroundPace(itertools.count().__next__, mock.Mock(monotonic=loop.time), 1e9)
    pace.share = lambda: collection_share
    pace.is_rebuilding = lambda: True
    routine_steps = []

    async def scan(number):
        routine_steps.append(number)
        loop.take(0.001)
        await pace.turn()

    async with repeating(scan), repeating(scan):
        for _ in range(1000):
            loop.take(0.001)
            await pace.turn(HEALING_SHARE)

    assert 10 < len(routine_steps) < 100


async def test_a_node_drops_the_old_data_of_gained_ranges_although_its_estimate_is_zero():
    """T10."""
    async with Cluster(4, store=underestimated) as cluster:
        client = await loaded(cluster, ["other"])
        node = cluster.node(0)
        key = next(key for key in KEYS if node.antientropy.merkle.trees.at(node.replica.token_of(key.encode())) < 0)
        cluster.plant(0, key, b"deleted long ago", at_ms=1000, tracked=False)

        with mock.patch.object(node.reclaimer.leftovers, "drop"):  # As if the node had missed the earlier cleanups.
            await client.leave("n3")

        assert await client.get(key, consistency="ALL") is None


@pytest.mark.parametrize("stray", ["none", "pending", "folded", "overflowed", "untracked"])
async def test_requests_wait_for_a_scan_of_gained_ranges_only_after_a_stray_write(stray):
    """T10, for a write that arrives after the node has confirmed the change."""
    async with Cluster(4) as cluster:
        client = await loaded(cluster, ["other"])
        node = cluster.node(0)
        index = node.antientropy.merkle
        key = next(key for key in KEYS if index.trees.at(node.replica.token_of(key.encode())) < 0)
        scanned = []

        async def make_room(topology):
            if topology.in_transition and stray != "none":
                cluster.plant(0, key, b"deleted long ago", at_ms=1000, tracked=stray != "untracked")
            if stray == "folded":
                await index.fold()
            elif stray == "overflowed":
                index.trees.lose()
            elif stray == "untracked":
                index.forget()
            with mock.patch.object(index, "walk", wraps=index.walk) as walk:
                await node.reclaimer.leftovers.make_room(topology)
            scanned.append(walk.called)

        with mock.patch.object(node.epochs, "_make_room", make_room):
            await client.leave("n3")

        assert await client.get(key, consistency="ALL") is None
        assert scanned[0] == (stray != "none")


async def test_a_node_that_has_made_room_confirms_at_once_while_the_change_waits_for_others():
    async with Cluster(4) as cluster:
        await loaded(cluster, ["other"])
        node = cluster.node(0)
        await node.reclaimer.leftovers.ready_for_change(gains=True)

        with mock.patch.object(node.reclaimer.leftovers, "drop") as drop:
            await node.reclaimer.leftovers.ready_for_change(gains=True)
        assert not drop.called


async def test_collecting_tombstones_reads_only_their_keys():
    async with Cluster() as cluster:
        client = await loaded(cluster)
        await client.delete_many(KEYS[:300], consistency="ALL")
        await asyncio.sleep(1)

        with mock.patch.object(KeptStore, "scan_tokens", side_effect=AssertionError):
            await cluster.node(0).reclaimer.leader.round(0)
            for node in cluster.living():
                await node.reclaimer.scan.clear()

        await until(lambda: all(node.reclaimer.counts.reclaimed == 300 for node in cluster.living()))

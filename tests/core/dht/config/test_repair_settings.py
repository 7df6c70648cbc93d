"""The effects of the settings of hints, repair, reclaim and expiry."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from itertools import pairwise
from typing import Any

import pytest
from cluster import CLOCK, Cluster
from effects import KEYS, ONE, effect_of, failure, put
from queue_scenarios import run_all
from waiting import HANG_S, result_of, until

from agi.core.dht import DHTClient, Fence, FenceRejected
from agi.core.dht.agi_hpc.embedded import DHTServer, DHTServerConfig
from agi.core.dht.protocol.formats.record import EXPIRES, FLAGS, SHRUNK, TOMBSTONE
from agi.core.dht.protocol.wire.messages import Message, ReplicaWrite
from agi.core.dht.replica.sweeper import Sweeper

# --- hints


async def hinted(cluster: Cluster, count: int, size: int) -> None:
    """Makes n1 miss `count` records that n0 coordinates."""
    wire = await cluster.wire(0)
    await cluster.down(1)
    for number in range(1, count + 1):
        assert failure(await wire.ask(put(number, f"k{number}", b"v" * size, ONE))) is None


@effect_of("hints.bytes_max_mb")
async def test_hints_for_a_down_node_are_limited_in_size() -> None:
    for limit_mb, kept in ((0, 0), (1, 2), (2, 5)):
        async with Cluster(2, factor=2, settings={"dht.hints.bytes_max_mb": limit_mb}) as cluster:
            await hinted(cluster, 8, 400_000)
            assert len(cluster.node(0).handoff.hints) == kept


@effect_of("hints.age_max_s")
async def test_age_max_s_limits_the_age_of_hints() -> None:
    for age_s, kept in ((10, 1), (60, 4)):
        async with Cluster(2, factor=2, settings={"dht.hints.age_max_s": age_s}) as cluster:
            await hinted(cluster, 3, 1)
            cluster.pass_time(30_000)
            assert failure(await (await cluster.wire(0, "d")).ask(put(9, "new", b"v", ONE))) is None
            assert len(cluster.node(0).handoff.hints) == kept


@effect_of("hints.replay_bytes_per_s")
async def test_replay_bytes_per_s_throttles_hint_replay() -> None:
    for rate, batches in ((4096, [3, 3]), (1 << 30, [6])):
        async with Cluster(2, factor=2, settings={"dht.hints.replay_bytes_per_s": rate}) as cluster:
            await hinted(cluster, 6, 1000)
            sent: list[tuple[float, list[bytes]]] = []

            def watch(src: str, dst: str, message: Message, sent: Any = sent) -> None:
                if isinstance(message, ReplicaWrite) and message.trace == "hints:n0":
                    sent.append((CLOCK.monotonic(), message.records))

            cluster.rule(watch)
            await cluster.up(1)
            await until(lambda: not cluster.node(0).handoff.hints)
            assert [len(records) for _, records in sent] == batches
            for (before, records), (after, _) in pairwise(sent):
                assert after - before >= sum(map(len, records)) / rate


# --- repair


def missed(cluster: Cluster, count: int, size: int) -> list[str]:
    """Writes old records directly into n0's store, and returns their keys."""
    keys = KEYS[:count]
    for key in keys:
        cluster.plant(0, key, bytes(size), at_ms=cluster.clocks[0].wall_ms() - 60_000)
    for living in cluster.living():
        living.antientropy.merkle.forget()
    return keys


def has_all(cluster: Cluster, keys: list[str]) -> bool:
    return all(cluster.held(key)[1] is not None for key in keys)


async def knows_its_trees(cluster: Cluster) -> None:
    await until(lambda: not any(living.antientropy.merkle.unknown for living in cluster.living()))


@effect_of("repair.interval_ms")
async def test_repair_runs_at_its_interval_or_only_on_request() -> None:
    async with Cluster(2, factor=2, settings={"dht.repair.interval_ms": 30}) as cluster:
        began = CLOCK.monotonic()
        keys = missed(cluster, 20, 10)
        await until(lambda: has_all(cluster, keys))
        exchanges = sum(living.antientropy.totals.exchanges for living in cluster.living())
        await until(lambda: sum(living.antientropy.totals.exchanges for living in cluster.living()) > exchanges + 10)
        assert CLOCK.monotonic() - began > 0.2  # about 30 ms for each
    async with Cluster(2, factor=2, settings={"dht.repair.interval_ms": 0}) as cluster:
        keys = missed(cluster, 20, 10)
        await knows_its_trees(cluster)
        await asyncio.sleep(0.1)
        assert [living.antientropy.totals.exchanges for living in cluster.living()] == [0, 0]
        await (await cluster.client()).repair()
        assert has_all(cluster, keys)


@effect_of("repair.bytes_per_s")
async def test_bytes_per_s_throttles_repair() -> None:
    seconds = []
    for rate in (100_000, 1 << 30):
        async with Cluster(2, factor=2, settings={"dht.repair.bytes_per_s": rate}) as cluster:
            keys = missed(cluster, 100, 1000)
            await knows_its_trees(cluster)
            began = CLOCK.monotonic()
            with cluster.busy():
                await cluster.node(0).antientropy.exchange("n1")
            seconds.append(CLOCK.monotonic() - began)
            assert has_all(cluster, keys)
    assert max(0.75, seconds[1]) < seconds[0]  # 100 records of 1 kB, less the burst that may run ahead


@effect_of("repair.build_keys_per_s")
async def test_build_keys_per_s_throttles_merkle_tree_building() -> None:
    seconds = []
    for rate in (100, 10_000_000):
        async with Cluster(1, factor=1, settings={"dht.repair.build_keys_per_s": rate}) as cluster:
            for key in KEYS[:100]:
                cluster.plant(0, key, b"v", at_ms=1)
            await cluster.down(0)
            began = CLOCK.monotonic()
            with cluster.busy():
                await cluster.up(0)
                await knows_its_trees(cluster)
            seconds.append(CLOCK.monotonic() - began)
    assert max(0.7, seconds[1]) < seconds[0]  # 100 keys, less the burst that may run ahead


@effect_of("repair.scrub_bytes_per_s")
async def test_scrub_bytes_per_s_throttles_the_scrub(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.repair.scrub.FIRST_S", 0.1)
    for rate, least, most in ((0, 0, 0), (20_000, 15_000, 35_000), (1 << 30, 100_000, 110_000)):
        async with Cluster(1, factor=1, settings={"dht.repair.scrub_bytes_per_s": rate}) as cluster:
            missed(cluster, 100, 1000)
            await asyncio.sleep(1.1)
            assert least <= cluster.node(0).antientropy.scrubber.scrubbed_bytes <= most


# --- reclaim


async def reclaims(settings: dict[str, object], deleted_ms: int) -> bool:
    """Whether a tombstone of this age is reclaimed within a moment."""
    async with Cluster(1, factor=1, settings=settings) as cluster:
        at_ms = cluster.clocks[0].wall_ms() - deleted_ms
        cluster.plant(0, "k", b"", at_ms=at_ms, flags=TOMBSTONE)
        await knows_its_trees(cluster)
        try:
            async with asyncio.timeout(0.5):
                while cluster.held("k")[0] is not None:  # noqa: ASYNC110  # the end of a round sends no signal
                    await asyncio.sleep(0.01)
        except TimeoutError:
            return False
        return True


@effect_of("reclaim.interval_ms")
async def test_reclaim_runs_at_its_interval_or_is_disabled() -> None:
    lag = {"dht.reclaim.lag_ms": 0}
    assert await reclaims({**lag, "dht.reclaim.interval_ms": 20}, 1000)
    assert not await reclaims({**lag, "dht.reclaim.interval_ms": 0}, 1000)
    assert not await reclaims({**lag, "dht.reclaim.interval_ms": 3_600_000}, 1000)


@effect_of("reclaim.lag_ms")
async def test_only_tombstones_older_than_the_lag_are_reclaimed() -> None:
    settings: dict[str, object] = {"dht.reclaim.interval_ms": 20, "dht.reclaim.lag_ms": 60_000}
    assert await reclaims(settings, 61_000)
    assert not await reclaims(settings, 30_000)


@effect_of("reclaim.trust_unknown_locks")
async def test_an_old_token_of_another_store_fences_a_new_key_only_if_it_is_trusted() -> None:
    for trusted in (False, True):
        async with Cluster(1, settings={"dht.reclaim.trust_unknown_locks": trusted}) as cluster:
            client = await cluster.client()
            fence = Fence("elsewhere", await client.put("version", b""))
            cluster.pass_time(13 * 3_600_000)
            with nullcontext() if trusted else pytest.raises(FenceRejected, match=r"reclaim\.trust_unknown_locks"):
                await client.put("k", b"v", fence=fence)


# --- expiry


@effect_of("expiry.sweep_interval_ms")
async def test_sweep_interval_sets_how_often_expired_records_are_swept() -> None:
    intervals = {0: {"dht.expiry.sweep_interval_ms": 10}, 1: {"dht.expiry.sweep_interval_ms": 3_600_000}}
    settings = {"dht.versions.max_clock_skew_ms": 1}
    async with Cluster(2, factor=2, settings=settings, per_node=intervals) as cluster:
        now_ms = cluster.clocks[0].wall_ms()
        for i in range(2):
            cluster.plant(i, "k", b"v", at_ms=now_ms - 1000, flags=EXPIRES, expires_ms=now_ms - 500)

        def flags() -> list[int]:
            return [record[FLAGS] for record in cluster.held("k") if record is not None]

        await until(lambda: flags()[0] & SHRUNK)
        assert flags()[1] == EXPIRES
        assert [living.metrics.expired_shrunk for living in cluster.living()] == [1, 0]


@pytest.mark.real_time
@effect_of("expiry.parts_interval_ms")
async def test_parts_interval_sets_how_often_orphaned_parts_are_collected() -> None:
    part = "session-part:gone:0123456789abcdef:0000000000-0000000040"
    given = {"storage.backend": "memory", "network.unix_socket": ""}
    given["expiry.parts_interval_ms"] = 1000
    server = DHTServer(DHTServerConfig("n0", "127.0.0.1", 0, settings=given))
    await server.start()
    try:
        async with DHTClient() as client, asyncio.timeout(HANG_S):
            await client.connect(server.address)
            began = CLOCK.monotonic()
            await client.put(part, b"turns")
            await result_of(lambda: client.exists(part), lambda exists: not exists)
            assert CLOCK.monotonic() - began > 1, "two looks have to find it"
    finally:
        await server.stop()


@effect_of("expiry.finished_queue_ms")
async def test_an_idle_queue_keeps_its_count_for_the_configured_time() -> None:
    for keep_days, done in ((1, 0), (3, 1), (0, 1)):
        async with Cluster(1, settings={"dht.expiry.finished_queue_ms": keep_days * 86_400_000}) as cluster:
            client = await cluster.client()
            await client.queue("jobs").add(b"job")
            await run_all(client.queue("jobs"))
            await client.close()
            for _ in range(2):  # The first poll marks the queue as finished.
                await cluster.node(0).queue_stats.poll()
                cluster.pass_time(2 * 86_400_000)
            assert (await (await cluster.client()).queue("jobs").status()).done == done


@effect_of("expiry.sweep_step")
async def test_sweep_step_limits_the_records_per_sweep(monkeypatch: pytest.MonkeyPatch) -> None:
    shrunk: list[int] = []
    sweep = Sweeper.sweep

    async def counted(self: Sweeper, step: int) -> int:
        shrunk.append(await sweep(self, step))
        return shrunk[-1]

    monkeypatch.setattr(Sweeper, "sweep", counted)
    settings = {"dht.expiry.sweep_interval_ms": 10, "dht.expiry.sweep_step": 3, "dht.versions.max_clock_skew_ms": 1}
    async with Cluster(1, factor=1, settings=settings) as cluster:
        now_ms = cluster.clocks[0].wall_ms()
        for key in KEYS[:10]:
            cluster.plant(0, key, b"v", at_ms=now_ms - 1000, flags=EXPIRES, expires_ms=now_ms - 500)
        await until(lambda: sum(shrunk) == 10)
        assert [count for count in shrunk if count] == [3, 3, 3, 1]

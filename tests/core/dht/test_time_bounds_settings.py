"""A duration that the user chooses is the one that applies (see test_time_bounds.py).

The tests in config/ show that each setting has an effect. These also fail if it is off by a factor.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import statistics
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from cluster import CLOCK, LOST, Cluster
from waiting import until

from agi.core.dht import DHTClient, MemberStatus
from agi.core.dht.client.codecs import Json
from agi.core.dht.cognitive.plans import PlanCache
from agi.core.dht.cognitive.services import ServiceDirectory
from agi.core.dht.config import load_config
from agi.core.dht.errors import FolderUnusable, InvalidTTL, OutcomeUnknown
from agi.core.dht.membership.gossip import MESSAGES
from agi.core.dht.node.grpc.gateway import Gateway
from agi.core.dht.node.lifecycle import data_dir, process
from agi.core.dht.protocol.wire.messages import Put
from agi.core.dht.protocol.wire.node_messages import Claim, Gossip, IndirectProbe, Probe, ViewDigest
from agi.core.dht.types import Consistency

HOUR = 3600
DAY = 86_400


def times_sent(cluster: Cluster, kind: type, to: str = "n1") -> list[float]:
    """Returns a list that collects the times at which n0 sends such a message."""
    times: list[float] = []
    cluster.rule(
        lambda *sent: times.append(CLOCK.monotonic()) if (*sent[:2], type(sent[2])) == ("n0", to, kind) else None
    )
    return times


def usual_gap(times: list[float]) -> float:
    return statistics.median(later - earlier for earlier, later in itertools.pairwise(times))


# --- settings


async def test_a_call_ends_at_the_clusters_timeout() -> None:
    async with Cluster(1, settings={"dht.network.timeout_ms": 700}) as cluster:
        client = await cluster.client()
        cluster.rule(lambda src, dst, message: LOST)
        began = CLOCK.monotonic()
        with pytest.raises(OutcomeUnknown):
            await client.put("k", b"v")
        assert 0.7 <= CLOCK.monotonic() - began < 0.8  # A periodic timer checks the deadlines.


async def test_a_grpc_call_without_a_deadline_gets_the_clusters_timeout() -> None:
    async with Cluster(1, settings={"dht.network.timeout_ms": 700}) as cluster:
        gateway = Gateway(cluster.node(0))
        contexts = [mock.MagicMock(**{"time_remaining.return_value": left_s}) for left_s in (None, 0.7)]
        implicit, explicit = (gateway.new_call(mock.Mock(), context) for context in contexts)
        assert implicit.timeout_ms == explicit.timeout_ms <= 700


@pytest.mark.parametrize("ahead_ms", [6900, 7100])
async def test_a_version_may_be_ahead_by_the_maximum_clock_skew(ahead_ms: int) -> None:
    async with Cluster(3, settings={"dht.versions.max_clock_skew_ms": 7000}) as cluster:
        cluster.see_ahead(0, ahead_ms)
        await (await cluster.wire(0)).ask(Put(0, Consistency.ALL, 1000, [b"k"], [b"v"]))
        assert all(cluster.held("k")) == (ahead_ms < 7000)


@pytest.mark.parametrize(("setting", "kind"), [("heartbeat_interval_ms", Probe), ("sync_interval_ms", ViewDigest)])
async def test_a_live_member_is_contacted_at_the_interval(setting: str, kind: type) -> None:
    async with Cluster(2, per_node={0: {f"dht.health.{setting}": 700}}) as cluster:
        times = times_sent(cluster, kind)
        await asyncio.sleep(10)
        assert usual_gap(times) == pytest.approx(0.7, rel=0.1)


async def test_a_dead_member_is_probed_at_the_recovery_interval() -> None:
    async with Cluster(2, settings={"dht.health.recovery_timeout_ms": 3000}) as cluster:
        cluster.rule(lambda src, dst, message: LOST if isinstance(message, MESSAGES) else None)
        await until(lambda: cluster.node(0).detector.status("n1") is MemberStatus.DEAD, timeout_s=60, every_s=1)
        times = times_sent(cluster, Probe)
        await asyncio.sleep(20)
        assert usual_gap(times) == pytest.approx(3, rel=0.1)


async def test_an_indirect_probe_follows_at_the_probe_timeout() -> None:
    async with Cluster(3, settings={"dht.health.probe_timeout_ms": 70}) as cluster:
        cluster.rule(lambda src, dst, message: LOST if (src, dst) == ("n0", "n1") else None)
        direct = times_sent(cluster, Probe)
        indirect = times_sent(cluster, IndirectProbe, "n2")
        await until(lambda: indirect)
        assert indirect[0] - direct[0] == pytest.approx(0.07, rel=0.1)


async def test_an_update_is_repeated_at_the_gossip_interval() -> None:
    async with Cluster(2, settings={"dht.health.gossip_interval_ms": 70}) as cluster:
        cluster.rule(lambda src, dst, message: LOST)
        node = cluster.node(0)
        times = times_sent(cluster, Gossip)
        known = node.detector.core.view.get("n1")
        update = Claim("n1", known.disk, known.boot, known.incarnation + 1, MemberStatus.ALIVE)
        node.detector.reply(node.peers.all["n1"], Gossip([update]))
        await asyncio.sleep(0.5)
        assert usual_gap(times) == pytest.approx(0.07, rel=0.1)


@pytest.mark.parametrize(("age_s", "kept"), [(69, 2), (71, 1)])
async def test_a_hint_is_kept_until_its_maximum_age(age_s: int, kept: int) -> None:
    async with Cluster(3, settings={"dht.hints.age_max_s": 70}) as cluster:
        await cluster.down(2)
        wire = await cluster.wire(0)
        await wire.ask(Put(0, Consistency.QUORUM, 1000, [b"old"], [b"v"]))
        cluster.pass_time(age_s * 1000)
        await wire.ask(Put(0, Consistency.QUORUM, 1000, [b"new"], [b"v"]))
        assert len(cluster.node(0).handoff.hints) == kept


@pytest.mark.real_time
async def test_the_log_is_synced_at_the_interval(tmp_path: Path) -> None:
    config = load_config(None, {}, {"storage.wal_sync": "interval", "storage.wal_sync_interval_ms": 70})
    store = process._store(config, tmp_path, "n0")
    loop = asyncio.get_running_loop()

    def delays() -> list[float]:
        return [
            call.args[0] for call in timers.call_args_list if call.args[1] == store._supervisor.syncer._interval_sync
        ]

    with mock.patch.object(loop, "call_later", wraps=loop.call_later) as timers:
        await store.open()
        try:
            await until(lambda: len(delays()) > 1)
        finally:
            await store.close()
    assert set(delays()) == {0.07}


async def test_a_start_waits_for_its_directory_until_the_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data_dir, "in_use", lambda _: True)
    store = mock.Mock(folder=str(tmp_path), **{"open.side_effect": FolderUnusable("in use")})
    config = load_config(None, {}, {"storage.lock_wait_ms": 7000})
    began = CLOCK.monotonic()
    with contextlib.ExitStack() as stack, pytest.raises(FolderUnusable):
        await process._Startup._open_store(mock.Mock(_config=config, _stack=stack), store, "n0:7000")
    assert CLOCK.monotonic() - began == pytest.approx(7, abs=0.5)


async def test_a_stopping_process_gives_its_node_the_drain_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    started = mock.Mock(stop=mock.AsyncMock())
    shutdown = process.ShutdownRequests(False)
    monkeypatch.setattr(process, "_start", mock.AsyncMock(return_value=started))
    config = load_config(None, {}, {"network.drain_timeout_ms": 7000})
    await process._run_once(config, shutdown, lambda *_: shutdown.stop.set(), 0, None, None)
    started.stop.assert_awaited_once_with(7)


# --- arguments


@pytest.mark.parametrize(
    ("call", "least_s", "most_s"),
    [
        pytest.param(lambda client, s: client.put("k", b"v", ttl_seconds=s), 0, 100 * 366 * DAY, id="value"),
        pytest.param(lambda client, s: client.lock("l", ttl=s), 0.1, DAY, id="lock"),
        pytest.param(lambda client, s: client.semaphore("s", 1, ttl=s), 0.1, DAY, id="semaphore"),
        pytest.param(lambda client, s: client.queue("q", lease=s), 1, DAY, id="queue"),
        pytest.param(lambda client, s: ServiceDirectory(client, lease=s), 0.5, HOUR, id="service"),
        pytest.param(
            lambda client, s: PlanCache(client, codec=Json()).get_or_make("r", dict, lease=s), 1, HOUR, id="plan"
        ),
    ],
)
async def test_a_ttl_or_lease_is_accepted_only_within_its_range(
    call: Callable[[DHTClient, float], Any], least_s: float, most_s: float
) -> None:
    async def attempt(seconds: float) -> None:
        result = call(client, seconds)
        if asyncio.iscoroutine(result) or asyncio.isfuture(result):
            await result

    async with Cluster(1) as cluster:
        client = await cluster.client()
        for inside, outside in ((least_s, least_s - 0.01), (most_s, most_s + 0.01)):
            await attempt(inside)
            with pytest.raises(InvalidTTL):
                await attempt(outside)

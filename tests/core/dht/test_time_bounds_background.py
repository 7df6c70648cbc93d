"""A node's background work happens by itself, as often as the manual says (see test_time_bounds.py)."""

from __future__ import annotations

import asyncio
import itertools
import pkgutil
import re
from collections.abc import Callable, Coroutine
from typing import Any
from unittest import mock

import pytest
from cluster import CLOCK, Cluster
from waiting import until

from agi.core.dht.config import load_config
from agi.core.dht.errors import ConfigError
from agi.core.dht.node.auth.audit_witnesses import AuditWitnesses
from agi.core.dht.node.auth.guard import Guard
from agi.core.dht.parts.large import CHUNK_PREFIX
from agi.core.dht.protocol.access import NODE, Principal
from agi.core.dht.protocol.replication.group_commit import Pause
from agi.core.dht.protocol.wire.messages import Follow
from agi.core.dht.repair.antientropy import RepairSchedule
from agi.core.dht.repair.pacing import BackgroundPace
from agi.core.dht.repair.scrub import Scrubber
from agi.core.dht.replica.committer import Committer
from agi.core.dht.testing.network import SimIdentity
from agi.core.dht.transport.busy import BusyNodes

MINUTE = 60
HOUR = 3600
DEFAULTS = load_config(None, {}, {})
REPAIRS = {"dht.repair.interval_ms": DEFAULTS.repair.interval_ms}
SWEEPS = {"dht.expiry.sweep_interval_ms": DEFAULTS.expiry.sweep_interval_ms}
"""`Cluster` turns these two off."""


async def seconds_until(condition: Callable[[], object], *, limit_s: float) -> float:
    """Waits in a hundred leaps, because hours of a node's short timers take seconds to run. Fails after `limit_s`."""
    began = CLOCK.monotonic()
    while not condition():
        assert CLOCK.monotonic() - began < limit_s
        asyncio.get_running_loop().take(limit_s / 100)
        await asyncio.sleep(0.2)
    return CLOCK.monotonic() - began


async def run_for(seconds: float, work: Coroutine[Any, Any, None]) -> None:
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(work, seconds)


def gaps(times: list[float]) -> list[float]:
    return [later - earlier for earlier, later in itertools.pairwise(times)]


async def test_garbage_is_collected_every_ten_minutes() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        for _ in range(3):  # After the first time, each delete just misses a round.
            await client.put("k", b"v")
            await client.delete("k")
            assert await seconds_until(lambda: not any(cluster.held("k")), limit_s=12.5 * MINUTE) > MINUTE


async def test_expired_values_are_swept_every_second() -> None:
    async with Cluster(1, settings={**SWEEPS, "dht.versions.max_clock_skew_ms": 1}) as cluster:
        client = await cluster.client()
        for _ in range(3):
            await client.put("k", b"the value", ttl_seconds=0.1)
            await until(lambda: b"the value" not in cluster.held("k")[0], timeout_s=1.1)


@pytest.mark.parametrize("is_deleted", [False, True], ids=["overwritten", "deleted"])
async def test_old_chunks_last_two_minutes_and_at_most_two_checks_more(is_deleted: bool) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        await client.put("k", bytes(9 << 20))
        chunks = [key async for key in client.iterate_keys(CHUNK_PREFIX)]
        await asyncio.sleep(51)  # The worst moment is just after a check.
        await (client.delete("k") if is_deleted else client.put("k", b"small"))
        await asyncio.sleep(120)
        assert chunks
        assert all([await client.exists(key) for key in chunks])
        await asyncio.sleep(2 * 50)
        assert not any([await client.exists(key) for key in chunks])


async def test_an_orphaned_part_lasts_six_to_twelve_hours() -> None:
    async with Cluster(1, settings={"dht.reclaim.interval_ms": 0}) as cluster:
        client = await cluster.client()
        part = "session-part:gone:0123456789abcdef:0000000000-0000000040"
        for _ in range(2):  # The second part just misses a scan.
            await client.put(part, b"turns")
            assert await seconds_until(lambda: b"turns" not in cluster.held(part)[0], limit_s=12.25 * HOUR) > 6 * HOUR


async def test_an_index_is_dropped_after_an_hour_without_searches() -> None:
    async with Cluster(1) as cluster:
        items = await (await cluster.client()).collection("items:", dims=2)
        await items.search([1, 0])
        assert await seconds_until(lambda: cluster.node(0).replica.indexes is None, limit_s=HOUR + MINUTE) > HOUR - 1


@pytest.mark.parametrize(("keys_per_s", "least_s", "most_s"), [(4000, 15, 25), (6000, 60, 63)])
async def test_replicas_are_compared_every_twenty_seconds_or_every_minute_under_load(
    keys_per_s: int, least_s: float, most_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(2, factor=2, settings=REPAIRS) as cluster:
        began = CLOCK.monotonic()
        written = property(lambda _: int(keys_per_s * (CLOCK.monotonic() - began)))
        monkeypatch.setattr(type(cluster.node(0).replica), "written", written)
        await asyncio.sleep(15)  # The exchanges that follow a start are over.
        repaired_at = []
        for key in "abc":
            cluster.plant(0, key, b"v", at_ms=CLOCK.wall_ms() - 60_000)
            await until(lambda key=key: all(cluster.held(key)), timeout_s=most_s + 0.5, every_s=0.25)
            repaired_at.append(CLOCK.monotonic())
        assert min(gaps(repaired_at)) > least_s - 0.5


async def test_both_nodes_start_a_comparison_within_two_seconds_of_connecting() -> None:
    async with Cluster(2, factor=2, settings=REPAIRS) as cluster:
        await asyncio.sleep(15)
        await cluster.down(1)
        with mock.patch.object(RepairSchedule, "_try_exchange", return_value=None) as exchange:
            await cluster.up(1)
            await asyncio.sleep(2)
        assert {call.args[0] for call in exchange.call_args_list} == {"n0", "n1"}


@pytest.mark.parametrize("error", [None, ConfigError("unusable")], ids=["unchanged", "unusable"])
async def test_certificates_are_reloaded_every_minute_and_on_request(error: Exception | None) -> None:
    guard = Guard(SimIdentity(Principal("dht", NODE, "n0")), "dht")
    reloaded_at = [CLOCK.monotonic()]

    def refresh() -> None:
        reloaded_at.append(CLOCK.monotonic())
        if error:
            raise error

    asyncio.get_running_loop().call_later(130, guard.reload_now.set)
    with mock.patch.object(guard.identity, "refresh", refresh):
        await run_for(200, guard.keep_fresh())
    assert gaps(reloaded_at) == pytest.approx([60, 60, 10, 60], abs=0.1)


async def test_a_growing_audit_log_is_signed_once_a_minute() -> None:
    auditor = mock.Mock(last_event=1000, **{"log.synced.number": 1})
    witnesses = AuditWitnesses(mock.Mock(), auditor)
    told_at = [CLOCK.monotonic()]

    async def tell(_: object) -> int:
        told_at.append(CLOCK.monotonic())
        auditor.log.synced.number += 1
        return 1

    with mock.patch.multiple(witnesses, signed_head=mock.Mock(), tell=tell):
        await run_for(130, witnesses.publish_loop())
    assert gaps(told_at) == pytest.approx([60, 60], abs=0.1)


async def test_the_stored_time_is_at_most_ten_seconds_old() -> None:
    async with Cluster(1) as cluster:
        await asyncio.sleep(10)
        for _ in range(30):
            await asyncio.sleep(1)
            assert CLOCK.wall_ms() - cluster.node(0).ledger.stored_ms <= 10_100


async def test_idle_watches_of_one_range_cost_a_message_to_each_node_every_fifteen_seconds() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        sent_at: dict[str, list[float]] = {name: [] for name in cluster.names}
        async with client.watch("k"), client.watch("k"):
            await asyncio.sleep(5)
            cluster.rule(lambda _, dst, sent: sent_at[dst].append(CLOCK.monotonic()) if type(sent) is Follow else None)
            await asyncio.sleep(45)
        for times in sent_at.values():
            assert gaps(times) == pytest.approx([15, 15], abs=0.5)


async def test_the_scrub_rests_for_a_day_after_each_pass() -> None:
    with mock.patch.object(Scrubber, "_scrub", return_value=None) as scrub:
        async with Cluster(1):
            await seconds_until(lambda: scrub.called, limit_s=HOUR)
            assert await seconds_until(lambda: scrub.call_count > 1, limit_s=24.5 * HOUR) > 23.9 * HOUR


async def test_background_work_pauses_as_long_as_it_ran_while_requests_arrive() -> None:
    pace = BackgroundPace(itertools.count(1).__next__, CLOCK, 1)
    await pace.turn()
    asyncio.get_running_loop().take(0.005)
    began = CLOCK.monotonic()
    await pace.turn()
    assert CLOCK.monotonic() - began == pytest.approx(0.005, abs=0.001)


async def test_background_work_holds_a_saturated_loop_for_fifty_milliseconds() -> None:
    pace = BackgroundPace(lambda: 0, CLOCK, 1)
    loop = asyncio.get_running_loop()
    others = mock.Mock()
    pace.share = lambda: 1
    loop.call_soon(loop.take, 1)
    await pace.turn()
    loop.call_soon(others)
    for step_s, has_yielded in ((0.049, False), (0.002, True)):
        loop.take(step_s)
        await pace.turn()
        assert others.called == has_yielded


@pytest.mark.parametrize(("sync_s", "pause_s"), [(0.0006, 0.0003), (0.1, 0.001)])
def test_a_group_commit_pauses_for_half_a_sync_and_at_most_a_millisecond(sync_s: float, pause_s: float) -> None:
    committer = mock.Mock(_suspended=False, _average_sync_s=sync_s, depart=lambda _: Pause(1))
    Committer._commit_next(committer)
    committer._store.pause.assert_called_once_with(pause_s, mock.ANY)


async def test_a_node_reports_itself_busy_once_work_has_waited_fifty_milliseconds() -> None:
    busy = BusyNodes("n0", mock.Mock(connected={}), CLOCK)
    for waited_s in (0.049, 0.051):
        busy.note_progress(CLOCK.monotonic() - waited_s)
        assert bool(busy.delays()) == (waited_s > 0.05)


@pytest.mark.parametrize(("delay_s", "lasts_s"), [(0.1, 0.75), (2, 2), (60, 3)])
async def test_a_node_counts_as_busy_for_the_delay_that_it_has_announced(delay_s: float, lasts_s: float) -> None:
    busy = BusyNodes("n0", mock.Mock(connected={}), CLOCK)
    busy.note_progress(CLOCK.monotonic() - delay_s)
    await asyncio.sleep(lasts_s - 0.01)
    assert busy.delays()
    await asyncio.sleep(0.02)
    assert not busy.delays()


def test_the_console_asks_for_the_clusters_state_every_two_seconds() -> None:
    script = pkgutil.get_data("agi.core.dht.node.http", "page/console.js").decode()
    (interval,) = re.findall(r'useAnswers\("console/state", (\w+)\)', script)
    polling = pkgutil.get_data("agi.core.dht.node.http", "page/polling.js").decode()
    assert re.findall(rf"\b{interval} = (\d+)[,;]", polling) == ["2000"]

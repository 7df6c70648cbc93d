"""The calls of a rate limit, in virtual time."""

from __future__ import annotations

import asyncio
import math
import pickle

import pytest
from cluster import LOST

from agi.core.dht import ClientClosed, InvalidKey, InvalidRequest, RateLimited
from agi.core.dht.parts.reserved import is_internal
from agi.core.dht.protocol.access import Permissions
from agi.core.dht.protocol.registers.consensus import RATE_LIMIT
from agi.core.dht.protocol.wire.messages import Op, Update, UpdateReply

KEY = "rate-limit:r"


def stopwatch():
    now = asyncio.get_running_loop().time
    began = now()
    return lambda: now() - began


def about(seconds):
    return pytest.approx(seconds, abs=0.02)


async def start_of(limit, elapsed, amount=1, **options):
    async with limit.reserve(amount, **options):
        return elapsed()


async def fits(limit, amount):
    try:
        await limit.reserve(amount, timeout=0)
    except RateLimited:
        return False
    return True


def sent_operations(cluster):
    sent = []
    cluster.rule(lambda _, __, message: sent.extend(message.ops) if isinstance(message, Update) else None)
    return sent


async def test_four_a_second_lets_at_most_five_through_in_any_second(cluster):
    clients = [await cluster.client(host=f"app{number}") for number in range(3)]
    sent = sent_operations(cluster)
    elapsed = stopwatch()
    calls = [start_of(client.rate_limit("r", per_second=4), elapsed) for client in clients for _ in range(20)]
    starts = await asyncio.gather(*calls)
    assert sorted(starts) == about([number / 4 for number in range(60)])
    assert all(starts[first : first + 20] == sorted(starts[first : first + 20]) for first in (0, 20, 40))
    assert len(sent) == 60, "no caller polls"


async def test_a_refusal_is_immediate_and_reserves_nothing(client):
    limit = client.rate_limit("r", per_minute=60, burst=10)
    elapsed = stopwatch()
    await limit.reserve(10, timeout=0)
    for timeout in (0, 0.5, 5):
        with pytest.raises(RateLimited) as caught:
            await limit.reserve(6, timeout=timeout)
        assert pickle.loads(pickle.dumps(caught.value)).retry_after == about(6)
    with pytest.raises(InvalidRequest, match="larger `burst`"):
        limit.reserve(11)
    assert elapsed() == about(0)
    assert await start_of(limit, elapsed, 6, timeout=7) == about(6)


async def test_a_caller_that_times_out_in_its_clients_line_reserves_nothing(client):
    limit = client.rate_limit("r", per_minute=6)
    elapsed = stopwatch()
    calls = [start_of(limit, elapsed, timeout=timeout) for timeout in (None, None, 3, None)]
    first, second, refusal, last = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(refusal, RateLimited)
    assert [first, second, last] == about([0, 10, 20])


async def test_a_caller_behind_a_long_wait_is_refused_at_once_and_learns_its_length(client):
    limit = client.rate_limit("r", per_second=1)
    await limit.pause(3600)
    waiting = asyncio.ensure_future(limit.reserve())
    await asyncio.sleep(1)
    elapsed = stopwatch()
    with pytest.raises(RateLimited) as caught:
        await limit.reserve(timeout=60)
    assert [elapsed(), caught.value.retry_after] == about([0, 3600])
    waiting.cancel()


async def test_a_slow_link_refuses_no_caller_of_a_burst(cluster, client):
    """Each of these reservations fills the client's line while it is in flight."""
    limit = client.rate_limit("r", per_minute=1, burst=100)
    cluster.rule(lambda *_: (0.02,))
    calls = [start_of(limit, stopwatch(), timeout=2) for _ in range(103)]
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert sum(isinstance(start, float) and start < 2.5 for start in outcomes) == 100
    assert [round(each.retry_after) for each in outcomes if isinstance(each, RateLimited)] == [58, 58, 58]


async def test_other_processes_cannot_starve_a_large_reservation(cluster, client):
    async def keep_busy(limit):
        while True:
            await limit.reserve(5)

    other = (await cluster.client(host="other")).rate_limit("r", per_second=10, burst=600)
    await other.reserve(600)
    busy = asyncio.gather(*(keep_busy(other) for _ in range(100)))
    await asyncio.sleep(5)
    assert 60 <= await start_of(client.rate_limit("r", per_second=10, burst=600), stopwatch(), 600) <= 63
    busy.cancel()


async def test_a_process_that_ends_loses_only_a_few_seconds(cluster, client):
    """U5."""
    other = await cluster.client(host="other")
    waiting = asyncio.gather(
        *(other.rate_limit("r", per_second=4).reserve() for _ in range(200)), return_exceptions=True
    )
    await asyncio.sleep(0.1)
    elapsed = stopwatch()
    await other.close()
    assert all(isinstance(outcome, ClientClosed) for outcome in (await waiting)[1:])
    assert await start_of(client.rate_limit("r", per_second=4), elapsed) < 2.5


async def test_a_caller_that_keeps_giving_up_gets_its_turn(client):
    limit = client.rate_limit("r", per_minute=6)
    elapsed = stopwatch()
    await limit.reserve()
    for _ in range(3):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(limit.reserve(), 3)
    assert await asyncio.gather(start_of(limit, elapsed), start_of(limit, elapsed)) == about([10, 20])


@pytest.mark.parametrize(("real", "next_start"), [(0, 0), (40, 4), (100, 10), (250, 25)])
async def test_a_correction_returns_or_charges_the_difference_even_after_an_error(client, real, next_start):
    limit = client.rate_limit("r", per_second=10, burst=100)
    elapsed = stopwatch()
    with pytest.raises(ZeroDivisionError):
        async with limit.reserve(100) as use:
            use.amount = real
            raise ZeroDivisionError
    assert await start_of(limit, elapsed, 100) == about(next_start)
    with pytest.raises(InvalidRequest, match="only once"):
        await use


async def test_a_returned_amount_lets_no_caller_overtake(cluster, client):
    """U2."""
    limit = client.rate_limit("r", per_second=10, burst=100)
    other = (await cluster.client(host="other")).rate_limit("r", per_second=10, burst=100)
    elapsed = stopwatch()
    async with limit.reserve(100) as use:
        waiting = asyncio.create_task(start_of(other, elapsed, 50))
        await asyncio.sleep(1)
        use.amount = 0
    assert [await start_of(limit, elapsed, 10), await waiting] == about([5, 5])


async def test_a_failed_correction_does_not_lose_the_blocks_result(cluster, client, caplog):
    async with client.rate_limit("r", per_second=1).reserve() as use:
        use.amount = 2
        heal = cluster.rule(lambda source, *_: LOST if source == "client" else None)
    heal()
    assert "may lack a correction of +1" in caplog.text


async def test_a_pause_holds_new_callers_and_those_that_wait(cluster, client):
    """U3."""
    limits = [(await cluster.client(host=f"app{number}")).rate_limit("r", per_minute=12) for number in range(3)]
    elapsed = stopwatch()
    waiting = asyncio.gather(*(start_of(limit, elapsed) for limit in limits))
    await asyncio.sleep(1)
    limit = client.rate_limit("r", per_minute=12)
    await limit.pause(30)
    await limit.pause(1)
    assert sorted([await start_of(limit, elapsed), *await waiting]) == about([0, 31, 36, 41])


async def test_a_pause_covers_the_reservations_of_cancelled_callers(client):
    """U3. After a 429, a task group cancels its other calls, and the program tries again."""
    limit = client.rate_limit("r", per_second=4)
    elapsed = stopwatch()
    cancelled = asyncio.gather(*(limit.reserve() for _ in range(20)), return_exceptions=True)
    await asyncio.sleep(0.1)
    cancelled.cancel()
    await limit.pause(30)
    starts = await asyncio.gather(*(start_of(limit, elapsed) for _ in range(10)))
    assert sorted(starts) == about([30.1 + number / 4 for number in range(10)])
    assert starts == sorted(starts)


async def test_a_changed_rate_applies_to_what_is_already_spent(client):
    assert await fits(client.rate_limit("r", per_minute=1, burst=100), 100)
    elapsed = stopwatch()
    assert await start_of(client.rate_limit("r", per_second=50, burst=100), elapsed, 100) == about(2)
    assert await start_of(client.rate_limit("r", per_second=1, burst=100), elapsed, 10) == about(12)


async def test_the_key_lasts_until_the_budget_is_whole_and_no_longer(client):
    """U4."""
    limit = client.rate_limit("r", per_second=1, burst=5)
    await limit.reserve(5)
    await asyncio.sleep(4.9)
    assert not await fits(limit, 5)
    assert is_internal(KEY, await client.get(KEY))
    await asyncio.sleep(0.2)
    assert await client.scan() == []
    await limit.pause(5)
    await asyncio.sleep(4.9)
    assert not await fits(limit, 1)
    await asyncio.sleep(0.2)
    assert await client.scan() == []
    assert not client._rate_limit_lines._lines


async def lose_a_coordinator_after_it_has_applied(cluster, call):
    replied = asyncio.Queue()

    def lose_reply(source, _, message):
        if isinstance(message, UpdateReply):
            replied.put_nowait(source)
            return LOST
        return None

    heal = cluster.rule(lose_reply)
    calling = asyncio.ensure_future(call)
    coordinator = await replied.get()
    heal()
    await asyncio.sleep(0.3)
    await cluster.down(cluster.names.index(coordinator))
    return await calling


async def test_a_failover_neither_fails_a_reservation_nor_counts_it_twice(cluster, client):
    """U1. There are more callers than the key's history has entries."""
    limit = client.rate_limit("r", per_minute=0.01, burst=102)
    calls = asyncio.gather(*(limit.reserve(timeout=0) for _ in range(100)))
    await lose_a_coordinator_after_it_has_applied(cluster, calls)
    assert [await fits(limit, 1) for _ in range(3)] == [True, True, False]


async def test_a_failover_does_not_delay_a_caller_that_has_to_wait(cluster, client):
    """U6."""
    limit = client.rate_limit("r", per_minute=6)
    elapsed = stopwatch()
    await limit.reserve()
    assert await lose_a_coordinator_after_it_has_applied(cluster, start_of(limit, elapsed)) == about(10)


@pytest.mark.parametrize("bad", [-1, math.nan, math.inf, "1", True, 10**400])
async def test_bad_numbers_are_refused(client, bad):
    limit = client.rate_limit("r", per_second=1)
    calls = [
        lambda: client.rate_limit("r", per_second=bad),
        lambda: client.rate_limit("r", per_minute=bad),
        lambda: client.rate_limit("r", per_second=1, burst=bad),
        lambda: limit.reserve(bad),
        lambda: limit.reserve(timeout=bad),
        lambda: setattr(limit.reserve(), "amount", bad),
    ]
    for call in calls:
        with pytest.raises(InvalidRequest, match="must be a number"):
            call()
    with pytest.raises(InvalidRequest):
        await limit.pause(bad)


async def test_bad_names_and_rates_are_refused_and_other_values_are_kept(client):
    for name in ("", b"r", "r" * 1024):
        with pytest.raises(InvalidKey):
            client.rate_limit(name, per_second=1)
    for rates in ({}, {"per_second": 0}, {"per_second": 1, "per_minute": 60}):
        with pytest.raises(InvalidRequest):
            client.rate_limit("r", **rates)
    await client.incr(KEY)
    with pytest.raises(InvalidRequest, match="other than a rate limit"):
        await client.rate_limit("r", per_second=1).reserve()
    assert await client.get(KEY) == b"1"
    assert not is_internal(KEY, b"1")


def test_a_role_needs_to_read_and_write_the_key():
    op = Op(bytes(16), KEY.encode(), RATE_LIMIT)
    prefix = (b"rate-limit:",)
    assert Permissions(prefix, prefix).may_run(op)
    assert not Permissions(read=prefix).may_run(op)
    assert not Permissions(write=prefix).may_run(op)

"""Bursts of each kind of call that has a window, with windows of two places."""

import asyncio
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest import mock

import pytest
from cluster import LOST, Cluster
from waiting import HANG_S, blocking_until, until

from agi.core.dht import ClientClosed, DHTError, NewItem, Overloaded, SyncDHTClient, TimedOut
from agi.core.dht.client.api.transactions import ThreadTurn
from agi.core.dht.client.arguments import queue_timeout_s
from agi.core.dht.client.batching.sinks import OnEnd
from agi.core.dht.client.core import base, turns, window
from agi.core.dht.client.core.turns import Kind

CALLS = 40


def now():
    return asyncio.get_running_loop().time()


@pytest.fixture(autouse=True)
def small_windows(monkeypatch):
    monkeypatch.setattr(turns, "WINDOWS", dict.fromkeys(Kind, 2))
    monkeypatch.setattr(base, "QUIET_CALLS", 0)
    monkeypatch.setattr(base, "BATCH_KEYS_MAX", 1)


@pytest.fixture
async def cluster():
    async with Cluster(3) as cluster:
        yield cluster


@pytest.fixture
async def client(cluster):
    client = await cluster.client()
    cluster.rule(lambda source, *_: (0.01,) if source == "client" else None)
    return client


@pytest.fixture(params=Kind, ids=lambda kind: kind.name.lower())
def kind(request):
    return request.param


@pytest.fixture
async def call(client, kind):
    """Makes one call of the kind, with these options."""
    keys = (f"key{number}" for number in itertools.count())
    items = await client.collection("item:", dims=2)
    await items.put_many({"a": NewItem([1, 0])})
    await items.search([1, 0])

    async def write(tx):
        key = next(keys)
        tx.put(key, await tx.get(key) or b"1")

    return {
        Kind.TRANSACTION: lambda **options: client.transact(write, **options),
        Kind.UPDATE: lambda **options: client.update(next(keys), lambda _: b"1", **options),
        Kind.SCAN: lambda **options: client.scan("item:", **options),
        Kind.SEARCH: lambda **options: items.search([1, 0], **options),
        Kind.OPERATION: lambda **options: client.incr(next(keys), **options),
    }[kind]


def load_of(client, kind):
    found = client._core.turns._windows[kind]
    return found.running, found.waiting


async def start_burst(call, **options):
    tasks = [asyncio.ensure_future(call(**options)) for _ in range(CALLS)]
    await asyncio.sleep(0.001)
    return tasks


def assert_nothing_is_left(client, kind):
    assert load_of(client, kind) == (0, 0)
    assert not client._core.turns._waiters


@pytest.mark.parametrize("timeout", [None, 60])
async def test_a_burst_waits_and_succeeds(client, kind, call, timeout):
    tasks = await start_burst(call, timeout=timeout)

    assert load_of(client, kind) == (2, CALLS - 2)
    await asyncio.gather(*tasks)
    assert_nothing_is_left(client, kind)


async def test_opening_a_collection_takes_the_turn_of_a_search(client):
    await client.collection("item:", dims=2)
    tasks = await start_burst(partial(client.collection, "item:"))

    await until(lambda: load_of(client, Kind.SEARCH)[1] > CALLS // 2)
    await asyncio.gather(*tasks)
    assert_nothing_is_left(client, Kind.SEARCH)


async def test_the_default_timeout_starts_with_the_turn(cluster, call, monkeypatch):
    monkeypatch.setattr(window, "GAIN_MAX", 0)
    cluster.rule(lambda source, *_: (0.15,) if source == "client" else None)
    began = now()

    await asyncio.gather(*await start_burst(call))

    assert now() - began > 2.5


async def test_a_call_with_a_short_timeout_does_not_wait(client, kind, call):
    tasks = await start_burst(call)

    await call(timeout=1)

    assert load_of(client, kind)[1] > 0
    await asyncio.gather(*tasks)


@pytest.mark.parametrize(("timeout", "within_s"), [(None, 2.7), (0.5, 0.7), (5, 5.2)])
async def test_a_burst_fails_in_time_when_the_cluster_is_down(cluster, client, kind, call, timeout, within_s):
    cluster.rule(lambda source, *_: LOST if source == "client" else None)
    began = now()

    errors = await asyncio.gather(*await start_burst(call, timeout=timeout), return_exceptions=True)

    assert now() - began < within_s
    assert all(isinstance(error, DHTError) for error in errors)
    if timeout is None:
        assert isinstance(errors[CALLS // 2], TimedOut)
        assert "nothing was sent" in str(errors[CALLS // 2])
    assert_nothing_is_left(client, kind)


async def test_cancelled_waiters_write_nothing_and_leave_nothing(client, kind, call):
    tasks = await start_burst(call)

    for task in tasks:
        task.cancel()
    await asyncio.sleep(1)

    assert len(await client.scan("key")) <= 2
    assert_nothing_is_left(client, kind)


async def test_closing_ends_all_waits(client, call):
    tasks = await start_burst(call)

    await client.close()

    errors = await asyncio.gather(*tasks, return_exceptions=True)
    assert isinstance(errors[-1], ClientClosed)
    assert not client._core.turns._waiters


async def test_a_lasting_overload_is_refused_and_its_end_noticed(cluster, client, kind, call, monkeypatch):
    monkeypatch.setattr(window, "GAIN_MAX", 0)
    monkeypatch.setattr(window, "CALLERS", 0)
    cluster.rule(lambda source, *_: (0.15,) if source == "client" else None)
    tasks = []
    backlogs = []
    for _ in range(12):
        for _ in range(20):
            tasks.append(asyncio.ensure_future(call()))
            await asyncio.sleep(0.025)
        backlogs.append(load_of(client, kind)[1])

    results = await asyncio.gather(*tasks, return_exceptions=True)

    assert {type(each) for each in results if isinstance(each, Exception)} == {Overloaded}
    assert backlogs[-1] <= backlogs[-3] + 2
    await call()


async def test_tasks_that_make_several_kinds_of_call_are_never_refused(cluster, client, monkeypatch):
    monkeypatch.setattr(window, "GAIN_MAX", 0)
    monkeypatch.setattr(window, "CALLERS", 0)

    async def job(key):
        await client.incr(key)
        await client.update(key, lambda value: value + b"0")
        await client.transact(lambda tx: tx.get(key))
        return await client.scan(key, 1)

    began = now()
    found = await asyncio.gather(*(job(f"{number:03}") for number in range(400)))

    assert now() - began > 4
    assert [value for ((_, value),) in found] == [b"10"] * 400


async def test_functions_that_wait_for_each_other_or_make_calls_do_not_deadlock(client):
    barrier = asyncio.Barrier(CALLS)

    async def change(tx):
        await barrier.wait()
        await client.scan("item:")
        await client.update("count", lambda value: (value or b"") + b".")

    await asyncio.gather(*(client.transact(change) for _ in range(CALLS)))

    assert len(await client.get("count")) == CALLS


async def test_a_call_whose_own_timeout_runs_short_starts_without_a_place(cluster, client, monkeypatch):
    monkeypatch.setattr(window, "GAIN_MAX", 0)
    cluster.rule(lambda source, *_: (0.15,) if source == "client" else None)

    await asyncio.gather(*(client.update(f"key{number}", lambda _: b"1", timeout=3) for number in range(CALLS)))


@pytest.mark.parametrize("others", [None, 600])
@pytest.mark.parametrize("slows_down", [False, True])
async def test_a_longer_timeout_succeeds_wherever_a_shorter_one_does(cluster, call, monkeypatch, others, slows_down):
    monkeypatch.setattr(window, "GAIN_MAX", 0)
    began = now()
    cluster.rule(
        lambda source, *_: (0.05 if slows_down and now() < began + 0.7 else 0.3,) if source == "client" else None
    )
    tasks = await start_burst(call, timeout=others)

    await asyncio.gather(call(timeout=2), call(timeout=3))

    assert not tasks[-1].done()
    await asyncio.gather(*tasks)


async def test_slow_functions_in_a_steady_stream_keep_their_own_timeouts(client):
    async def change(_):
        await asyncio.sleep(3)

    async def call(number):
        await asyncio.sleep(number / 5)
        await client.transact(change, timeout=3.5)

    await asyncio.gather(*map(call, range(60)))


async def test_healthy_calls_do_not_fail_behind_calls_that_need_a_silent_node(cluster, client):
    cluster.rule(lambda source, target, _: LOST if "n2" in (source, target) else None)
    scans = [client.scan("a", consistency=level) for level in ["all"] * 2 + ["quorum"] * 5]

    results = await asyncio.gather(*scans, return_exceptions=True)

    assert results[2:] == [[]] * 5


@pytest.mark.parametrize("is_keyed", [False, True])
async def test_the_default_timeout_of_a_submission_starts_with_its_turn(cluster, client, monkeypatch, is_keyed):
    monkeypatch.setattr(window, "GAIN_MAX", 0)
    cluster.rule(lambda source, *_: (0.3,) if source == "client" else None)
    queue = client.queue("jobs")
    began = now()

    calls = [queue.submit(b"", key=f"key{number}" if is_keyed else "") for number in range(2 * CALLS)]
    await asyncio.gather(*calls)

    assert now() - began > queue_timeout_s()
    assert (await queue.status()).waiting == 2 * CALLS
    assert_nothing_is_left(client, Kind.TRANSACTION)


async def test_a_submissions_own_timeout_includes_its_wait(cluster, client):
    queue = client.queue("jobs")
    cluster.rule(lambda source, *_: LOST if source == "client" else None)
    began = now()

    errors = await asyncio.gather(*await start_burst(partial(queue.submit, b""), timeout=5), return_exceptions=True)

    assert all(isinstance(error, DHTError) for error in errors)
    assert now() - began < 5.2


async def test_a_waiting_submission_outlasts_an_outage_that_fails_the_transactions_before_it(cluster, client):
    end_outage = cluster.rule(lambda source, *_: LOST if source == "client" else None)
    asyncio.get_running_loop().call_later(5, end_outage)
    transactions = await start_burst(partial(client.transact, lambda tx: tx.get("key")))

    await client.queue("jobs").submit(b"")

    assert all(isinstance(task.exception(), TimedOut) for task in transactions)


@pytest.mark.parametrize("timeout", [None, 1])
async def test_a_submission_inside_another_clients_transaction_takes_at_most_one_turn(cluster, client, timeout):
    other = await cluster.client()
    queue = client.queue("jobs")
    keys = (f"key{number}" for number in itertools.count())

    await asyncio.gather(
        *(other.transact(lambda _: queue.submit(b"", key=next(keys)), timeout=timeout) for _ in range(6))
    )

    assert (await queue.status()).waiting == 6
    assert_nothing_is_left(client, Kind.TRANSACTION)


async def test_a_task_that_outlives_its_transaction_waits_again(client):
    async def later():
        await asyncio.sleep(1)
        return turns.is_admitted()

    async def change(_):
        return [asyncio.create_task(later())]

    (task,) = await client.transact(change)

    assert not await task


async def test_a_lock_is_acquired_beside_a_burst(client, kind, call):
    tasks = await start_burst(call)

    async with client.lock("l"):
        assert load_of(client, kind)[1] > 0
    await asyncio.gather(*tasks)


@pytest.mark.parametrize("timeout", [None, 3])
async def test_the_updates_of_a_key_keep_their_order(cluster, client, timeout):
    cluster.rule(lambda source, *_: (0.3,) if source == "client" else None)

    def append(number):
        return client.update("log", lambda value: (value or b"") + bytes([number]), timeout=timeout)

    await asyncio.gather(*map(append, range(CALLS)))

    assert await client.get("log") == bytes(range(CALLS))


def test_a_batch_with_one_result_does_not_count_as_failed():
    errors = []
    sink = OnEnd(mock.Mock(), 2, errors.append)

    sink.ok([0], [1])
    sink.fail([1], TimedOut("late"))

    assert errors == [None]


@pytest.mark.parametrize("steps", range(4))
@pytest.mark.parametrize("others", [0, 2])
async def test_an_interrupted_thread_leaves_no_turn(client, steps, others):
    running = [asyncio.create_task(client.transact(lambda _: asyncio.sleep(0))) for _ in range(others)]
    turn = ThreadTurn()
    starting = asyncio.create_task(turn.start(client, print, None, None))
    for _ in range(steps):
        await asyncio.sleep(0)

    turn.end(KeyboardInterrupt())
    await asyncio.gather(starting, *running)

    assert load_of(client, Kind.TRANSACTION) == (0, 0)


async def test_a_waiting_update_of_fields_never_reaches_the_successor_of_its_collection(cluster, client):
    other = await cluster.client(host="other")
    items = await client.collection("item:", dims=2)
    await items.put_many({"a": NewItem([1, 0])})
    cluster.rule(lambda source, *_: (0.4,) if source == "client" else None)
    burst = asyncio.gather(*(client.update(f"key{number}", lambda _: b"1") for number in range(300)))
    late = asyncio.create_task(items.update_fields("a", {"old": 1}, timeout=60))

    await asyncio.sleep(1)
    await other.drop_collection("item:")
    successor = await other.collection("item:", dims=3)
    await successor.put_many({"a": NewItem([1, 0, 0])})
    assert not late.done()
    await asyncio.gather(burst, late, return_exceptions=True)

    assert (await successor.get("a")).fields == {}


@pytest.mark.real_time
def test_the_transactions_of_threads_take_turns(tmp_path, monkeypatch):
    monkeypatch.setattr(window, "BLOCKED_CHECKS", 10_000)
    may_end = threading.Event()

    def change(tx):
        may_end.wait(HANG_S)
        raise LookupError

    with SyncDHTClient.open(tmp_path, timeout=HANG_S) as client, ThreadPoolExecutor(8) as pool:
        calls = [pool.submit(client.transact, change) for _ in range(8)]
        blocking_until(lambda: load_of(client._inner, Kind.TRANSACTION) == (2, 6))
        may_end.set()

        assert all(isinstance(call.exception(), LookupError) for call in calls)
        blocking_until(lambda: load_of(client._inner, Kind.TRANSACTION) == (0, 0))

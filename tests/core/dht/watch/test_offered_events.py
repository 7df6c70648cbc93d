"""A blocking consumer takes a backlog in batches, and still sees the newest state of each key."""

from __future__ import annotations

import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from cluster import ThreadedCluster
from waiting import HANG_S

from agi.core.dht import InvalidRequest, TimedOut
from agi.core.dht.watch.inbox import OFFERED_MAX, OFFERED_VALUE_BYTES_MAX, Events


def next_event(inbox):
    if (event := inbox.take_offered()) is None:
        inbox.offer()
        event = inbox.take_offered()
    return event


@pytest.mark.parametrize("seed", range(20))
def test_offers_deliver_what_single_takes_do(seed):
    rng = random.Random(seed)
    offering, plain = Events(), Events()
    completes_at = rng.randrange(300)
    for version in range(2000):
        if version == completes_at:
            offering.complete()
            plain.complete()
        if rng.random() < 0.6:
            change = b"%d" % rng.randrange(300), version, rng.choice((None, b"value"))
            offering.on_change(*change)
            plain.on_change(*change)
        else:
            assert next_event(offering) == (plain.take() if len(plain) else None)


def test_a_large_value_replaces_an_offered_event_outside_the_offer():
    inbox = Events()
    large = bytes(OFFERED_VALUE_BYTES_MAX + 1)
    for key in (b"a", b"b", b"c"):
        inbox.on_change(key, 1, b"small")
    assert next_event(inbox).key == "a"
    inbox.on_change(b"b", 2, large)
    assert [inbox.take_offered().key, inbox.take_offered()] == ["c", None]
    assert next_event(inbox) == ("b", large, 2, False)


def test_threads_lose_no_final_state_and_repeat_no_event():
    inbox = Events()
    is_over = threading.Event()

    def consume():
        events = []
        while not is_over.is_set():
            events += filter(None, [inbox.take_offered()])
        return events

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    with ThreadPoolExecutor(3) as pool:
        consumers = [pool.submit(consume) for _ in range(3)]
        try:
            for version in range(5000):
                inbox.on_change(b"%d" % (version % 50), version, b"")
                inbox.offer()
        finally:
            is_over.set()
            sys.setswitchinterval(interval)
    events = [event for each in consumers for event in each.result()] + list(iter(lambda: next_event(inbox), None))
    versions = [event.version for event in events]
    assert len(versions) == len(set(versions))
    assert set(versions) >= set(range(4950, 5000))


def test_a_backlog_takes_few_calls_and_closing_ends_it():
    cluster = ThreadedCluster(1)
    try:
        with cluster.client() as client:
            client.put_many({f"key {number}": b"" for number in range(4 * OFFERED_MAX)})
            watch = client.watch(prefix="key")
            calls = []
            call = watch._call
            watch._call = lambda steps: calls.append(None) or call(steps)
            assert len({watch.next(30).key for _ in range(3 * OFFERED_MAX + 1)}) == 3 * OFFERED_MAX + 1
            assert len(calls) < OFFERED_MAX // 4
            watch.close()
            with pytest.raises(InvalidRequest, match="closed"):
                watch.next(1)
    finally:
        cluster.stop()


def test_a_large_value_that_keeps_changing_keeps_its_turn():
    inbox = Events()
    large = bytes(OFFERED_VALUE_BYTES_MAX + 1)
    inbox.on_change(b"hot", 1, large)
    inbox.on_change(b"other", 2, b"")
    inbox.offer()
    inbox.on_change(b"hot", 3, large)
    assert [event.version for event in iter(lambda: next_event(inbox), None)] == [3, 2]


def test_a_call_times_out_although_other_threads_keep_taking_its_events():
    cluster = ThreadedCluster(1)
    try:
        with cluster.client() as client, client.watch(prefix="key") as watch:
            assert watch.next(30).complete
            inbox = watch._inner._inbox
            call = watch._call
            until = time.monotonic() + HANG_S

            async def change():
                inbox.on_change(b"key", 1, b"")

            def lose_the_event(steps):
                call(change())
                call(steps)
                assert inbox.take_offered()
                assert time.monotonic() < until, "each lost event has restarted the timeout"

            with mock.patch.object(watch, "_call", lose_the_event), pytest.raises(TimedOut):
                watch.next(0.05)
    finally:
        cluster.stop()

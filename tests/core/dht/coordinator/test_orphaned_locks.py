"""The cleanup of an abandoned transaction's locks and write intents on keys other than its anchor."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from agi.core.dht.coordinator.transactions import (
    BULK_HEARTBEAT_TIMEOUT_S,
    CONCURRENT_CLEANUPS,
    INTENTS_RESOLVED_PER_S,
    RESOLVE_AT_ONCE,
    RESOLVE_ATTEMPTS,
    IntentResolver,
    _IntentWaiters,
)
from agi.core.dht.errors import TimedOut, to_wire
from agi.core.dht.protocol.registers.consensus import (
    CLEANUP_NAME,
    FORGET,
    READ_VALUE,
    RESOLVE,
    CommitRecord,
    Intent,
    State,
    register_of,
)
from agi.core.dht.protocol.registers.transactions import ABORTED, ALIVE, BULK_HEARTBEAT_BASE, COMMITTED
from agi.core.dht.protocol.wire.messages import Op, OpResult
from agi.core.dht.replica.acceptor import ABANDONED_S


@pytest.mark.parametrize("heartbeats", [False, True])
async def test_a_lock_is_removed_only_once_its_transaction_is_silent(heartbeats):
    now = 0.0
    beat = 5
    resolved_at = []

    def run(op, deadline, answer):
        if op.kind == RESOLVE:
            resolved_at.append(now)
        else:
            answer(OpResult(beat, ALIVE) if beat > op.tx.beat else OpResult(0, ABORTED))

    resolver = IntentResolver(SimpleNamespace(monotonic=lambda: now), random.Random(1), run, None, None)
    lock = Intent(name=b"name", anchor=b"anchor", version=1, since=1, value=None, expires_ms=0, lock_only=True, beat=0)
    while now < 20 and not resolved_at:
        resolver._drop_if_orphaned(b"key", lock)
        now = now + ABANDONED_S
        beat = beat + heartbeats
    if heartbeats:
        assert not resolved_at
    else:
        assert resolved_at
        assert BULK_HEARTBEAT_TIMEOUT_S <= resolved_at[0] <= BULK_HEARTBEAT_TIMEOUT_S + ABANDONED_S


@pytest.mark.parametrize("failures", [RESOLVE_ATTEMPTS - 1, RESOLVE_ATTEMPTS])
async def test_a_wide_commit_record_is_removed_once_each_key_is_resolved(failures):
    keys = [b"%d" % number for number in range(1000)]
    tries = Counter()
    in_flight = asyncio.Queue(RESOLVE_AT_ONCE)
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    commit = CommitRecord(b"name", keys)
    resolver = IntentResolver(
        clock, random.Random(1), lambda op, _, answer: in_flight.put_nowait((op, answer)), None, None
    )
    resolver._complete(b"anchor", commit)
    resolver._complete(b"anchor", commit)  # The next check finds the same commit record.
    while resolver._completing:
        op, answer = await in_flight.get()
        assert op.kind == RESOLVE
        tries[op.key] += 1
        fails = op.key.endswith(b"00") and tries[op.key] <= failures
        answer(OpResult(error=to_wire(TimedOut("other replicas compete for the key")) if fails else None))
    assert tries == {key: RESOLVE_ATTEMPTS if key.endswith(b"00") else 1 for key in keys}
    last = [in_flight.get_nowait()[0].kind for _ in range(in_flight.qsize())]
    assert last == ([FORGET] if failures < RESOLVE_ATTEMPTS else [])


async def test_the_cleanup_leaves_a_bulk_transaction_to_its_client():
    """Otherwise every replica would check thousands of keys every few seconds, and starve the heartbeats."""
    now = 0.0
    ops = []
    clock = SimpleNamespace(monotonic=lambda: now)
    resolver = IntentResolver(clock, random.Random(1), lambda op, _, answer: ops.append((op, answer)), None, None)
    intent = Intent(
        name=b"name", anchor=b"anchor", version=1, since=1, value=b"", expires_ms=0, lock_only=False, beat=0
    )
    for number in range(CONCURRENT_CLEANUPS):
        resolver.clean_up(b"%d" % number, Op(CLEANUP_NAME, b"%d" % number, READ_VALUE), 1)
    assert not resolver.free_cleanup_slots()
    while ops:
        ops.pop()[1](OpResult())
    for outcome in (OpResult(BULK_HEARTBEAT_BASE + 9, ALIVE), OpResult(0, COMMITTED)):
        assert resolver.free_cleanup_slots() == CONCURRENT_CLEANUPS
        resolver._abort_or_apply(b"key", _IntentWaiters(intent, now))
        ops.pop()[1](outcome)
        assert not resolver.free_cleanup_slots()
        now += BULK_HEARTBEAT_TIMEOUT_S
    resolver._abort_or_apply(b"other", _IntentWaiters(intent, now))
    assert [(op.kind, op.tx.committed) for op, _ in ops] == [(RESOLVE, True)] * 2

    commit = CommitRecord(b"name", [b"%d" % number for number in range(10 * INTENTS_RESOLVED_PER_S)])
    record = register_of(b"anchor", b"\x80" * 16, replace(State(1, b"", 0, 0), commit_records=(commit,)))
    for now, is_taken_over in ((BULK_HEARTBEAT_TIMEOUT_S + 9, False), (BULK_HEARTBEAT_TIMEOUT_S + 11, True)):
        resolver.clean_up(b"anchor", Op(CLEANUP_NAME, b"anchor", READ_VALUE), now)
        resolver.on_chosen(b"anchor", record)
        assert bool(resolver._completing) == is_taken_over

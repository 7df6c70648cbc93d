"""The cleanup of an abandoned transaction's locks and write intents on keys other than its anchor."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from types import SimpleNamespace

import pytest

from agi.core.dht.coordinator.transactions import BULK_PATIENCE_S, RESOLVE_AT_ONCE, RESOLVE_TRIES, IntentResolver
from agi.core.dht.errors import TimedOut
from agi.core.dht.protocol.consensus import FORGET, RESOLVE, CommitRecord, Intent
from agi.core.dht.protocol.messages import OpResult
from agi.core.dht.protocol.transactions import ABORTED, ALIVE
from agi.core.dht.replica.acceptor import ABANDONED_S


@pytest.mark.parametrize("heartbeats", [False, True])
async def test_a_lock_is_removed_only_once_its_transaction_is_silent(heartbeats):
    now, beat, resolved_at = 0.0, 5, []

    def run(op, deadline, answer):
        if op.kind == RESOLVE:
            resolved_at.append(now)
        else:
            answer(OpResult(beat, ALIVE) if beat > op.tx.beat else OpResult(0, ABORTED))

    resolver = IntentResolver(SimpleNamespace(monotonic=lambda: now), random.Random(1), run, None, None)
    lock = Intent(name=b"name", anchor=b"anchor", version=1, since=1, value=None, expires_ms=0, keeps=True, beat=0)
    while now < 20 and not resolved_at:
        resolver._drop_if_orphaned(b"key", lock)
        now, beat = now + ABANDONED_S, beat + heartbeats
    if heartbeats:
        assert not resolved_at
    else:
        assert resolved_at and BULK_PATIENCE_S <= resolved_at[0] <= BULK_PATIENCE_S + ABANDONED_S


@pytest.mark.parametrize("failures", [RESOLVE_TRIES - 1, RESOLVE_TRIES])
async def test_a_wide_commit_record_is_removed_once_each_key_is_resolved(failures):
    keys, tries, in_flight = [b"%d" % number for number in range(1000)], Counter(), asyncio.Queue(RESOLVE_AT_ONCE)
    clock, mark = SimpleNamespace(monotonic=lambda: 0.0), CommitRecord(b"name", keys)
    resolver = IntentResolver(
        clock, random.Random(1), lambda op, _, answer: in_flight.put_nowait((op, answer)), None, None
    )
    resolver._complete(b"anchor", mark)
    resolver._complete(b"anchor", mark)  # The next check finds the same commit record.
    while resolver._completing:
        op, answer = await in_flight.get()
        assert op.kind == RESOLVE
        tries[op.key] += 1
        fails = op.key.endswith(b"00") and tries[op.key] <= failures
        answer(OpResult(error=TimedOut("other replicas compete for the key").to_wire() if fails else None))
    assert tries == {key: RESOLVE_TRIES if key.endswith(b"00") else 1 for key in keys}
    last = [in_flight.get_nowait()[0].kind for _ in range(in_flight.qsize())]
    assert last == ([FORGET] if failures < RESOLVE_TRIES else [])

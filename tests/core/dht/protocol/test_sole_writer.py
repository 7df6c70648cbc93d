"""`SoleWriter` against a model that knows when each retry entered a key's history (R13)."""

from __future__ import annotations

import itertools
import random

from agi.core.dht.protocol.registers.consensus import ballot
from agi.core.dht.protocol.registers.sole_writer import SoleWriter


def test_no_retry_enters_the_history_after_the_reported_time():
    rng = random.Random(1)
    ballots = (ballot(ms, 0) for ms in itertools.count(1))
    writer = SoleWriter()
    stored = next(ballots)
    retried_at = 0
    disturbed_at = 1
    for now in range(1, 3000):
        if rng.random() < 0.1:  # Another coordinator writes, and the key may then be reclaimed.
            stored = rng.choice((next(ballots), b""))
            retried_at = now
        if retried_at == now or not stored:
            disturbed_at = now
        assert retried_at <= writer.since(stored, now) <= disturbed_at
        proposal = next(ballots)
        has_retries = rng.random() < 0.1
        writer.note_proposal(stored, proposal, has_retries=has_retries)
        disturbed_at = now + 1 if has_retries else disturbed_at
        if rng.random() < 0.7:  # It is chosen.
            stored = proposal
            retried_at = now + 1 if has_retries else retried_at

"""`SoleWriter` against a model that knows when each retry entered a key's history (R13)."""

from __future__ import annotations

import itertools
import random

from agi.core.dht.protocol.registers.consensus import WINDOW, Done, State
from agi.core.dht.protocol.registers.sole_writer import SoleWriter


def test_no_retry_enters_the_history_after_the_reported_time():
    rng, versions = random.Random(1), itertools.count(1)

    def extended(state):
        entries = (Done(rng.randbytes(4), next(versions), 0) for _ in range(rng.choice((1, WINDOW))))
        return State(done=(*state.done, *entries)[-WINDOW:])

    writer, state, retried_at, disturbed_at = SoleWriter(), extended(State()), 0, 1
    for now in range(1, 3000):
        if rng.random() < 0.1:  # Another coordinator writes, and the key may then be reclaimed.
            state, retried_at = rng.choice((extended(state), State())), now
        if retried_at == now or not state.done:
            disturbed_at = now
        assert retried_at <= writer.since(state, now) <= disturbed_at
        proposal, has_retries = extended(state), rng.random() < 0.1
        writer.note_proposal(state, proposal, has_retries=has_retries)
        disturbed_at = now + 1 if has_retries else disturbed_at
        if rng.random() < 0.7:  # It is chosen.
            state, retried_at = proposal, now + 1 if has_retries else retried_at

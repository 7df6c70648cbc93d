"""The lineage of a register against the full history of every proposal, including those that lost."""

import random

import pytest

from agi.core.dht.protocol.registers import lineage
from agi.core.dht.protocol.registers.consensus import ADD, RETRY_NOT_EXECUTED, State, ballot
from agi.core.dht.protocol.registers.exactly_once import outcome
from agi.core.dht.protocol.registers.operations import apply
from agi.core.dht.protocol.wire.messages import Op


@pytest.mark.parametrize("loss", [0.0, 0.1])
@pytest.mark.parametrize("seed", range(5))
def test_an_outcome_is_that_of_the_records_own_ancestors(seed, loss):
    """Competing proposals give the same operation the same version here, so only ballots tell them apart."""
    rng = random.Random(seed)
    known = lineage.Lineage()
    ops = [Op(b"%16d" % n, b"k", ADD, delta=1) for n in range(200)]
    proposals = [(b"", State(), {})]
    for number in range(1, 30):
        base, base_state, results = rng.choice(proposals[-3:])
        state = base_state
        results = dict(results)
        displaced = []
        for op in [op for op in ops if op.name not in results and rng.random() < 0.7][: rng.choice((0, 1, 5, 20))]:
            before = state
            (state, results[op.name]) = apply(op, b"k", state, 0, lambda above: above + 1)
            displaced += lineage.displaced_by(before, state)
        if rng.random() >= loss:
            known.note([b"k"], [ballot(number, 1)], [lineage.origin_of(base, base_state, state, displaced, 0)])
        proposals.append((ballot(number, 1), state, results))
    for record, state, results in proposals[-5:]:
        for op in ops:
            op.retry = True
            found = outcome(op, state, known.extended(op, record, state, 0), None, 0, 0, late=False)
            assert found == results.get(op.name) or (loss and found.error == RETRY_NOT_EXECUTED)


def test_the_lineage_is_bounded():
    known = lineage.Lineage()
    for number in range(100):
        known.note([b"k"], [ballot(number, 1)], [bytes(lineage.LINEAGE_BYTES // 10)])
    assert 10 <= sum(known._origins.get(ballot(number, 1) + b"k") is not None for number in range(100)) <= 20

"""Small bounds of the exhaustive check in lab/models/exactly_once.py, and a mutant of each rule that it covers."""

import inspect
import textwrap

import pytest

from agi.core.dht.protocol.registers import consensus, exactly_once, lineage, operations
from agi.core.dht.protocol.registers.exactly_once import Proposal
from agi.core.dht.protocol.registers.sole_writer import SoleWriter
from lab.models.exactly_once import FAR_AHEAD, Bounds, Call, Search, Violation

TWO = ("a", "b")


@pytest.mark.parametrize(
    "bounds",
    [
        Bounds(TWO, rounds=3),
        Bounds(TWO, rounds=2, faults=1, retries=2),
        Bounds(TWO, rounds=3, homes=(0, 0), leads=(FAR_AHEAD, 0)),
        Bounds(TWO, rounds=2, is_new_key=True),
        Bounds(("recent", "a"), rounds=3),
        Bounds(("if_on", "on"), rounds=3),
        Bounds(("if_version", "a"), rounds=3),
        Bounds(("a", "b", "c"), rounds=1, homes=(0, 1, 0), window=2),
        pytest.param(Bounds(TWO, rounds=4, homes=(0, 0)), marks=pytest.mark.heavy),
        pytest.param(Bounds(TWO, rounds=3, faults=1), marks=pytest.mark.heavy),
    ],
    ids=range(10),
)
def test_no_operation_takes_effect_twice(bounds):
    assert Call.ACKNOWLEDGED in Search(bounds).run().endings


def mutate(monkeypatch, function, old, new):
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(old) == 1, f"{function.__name__} must contain {old!r} once"
    names = {}
    exec(f"from __future__ import annotations\n{source.replace(old, new)}", dict(function.__globals__), names)
    monkeypatch.setattr(function, "__code__", names[function.__name__].__code__)


TWICE = "is applied twice"
REFUSED = "was refused, and is applied"
UNKNOWN = "although the lineage is complete"
ONE_ENTRY = "repr(newest_of({})).encode()"
MUTANTS = {
    "R4: the history is not searched": (
        Bounds(TWO, 2), TWICE, [(exactly_once.outcome, "entry.name == name", "False")],
    ),
    "R4: a displaced proposal of this node is forgotten": (
        Bounds(TWO, 3), TWICE, [(exactly_once.outcome, "0 < first_sent_version <= forgotten", "False")],
    ),
    "R4: a retry trusts a short history": (
        Bounds(TWO, 3), TWICE, [(exactly_once.outcome, "if op.retry:", "if False:")],
    ),
    "R13: the sole writer compares entries": (
        Bounds(TWO, 4, homes=(0, 0)), TWICE,
        [(Proposal.__init__, "since(base.ballot,", f"since({ONE_ENTRY.format('base.state')},"),
         (Proposal.finish, "note_proposal(self.base.ballot, ballot,",
          f"note_proposal({ONE_ENTRY.format('self.base.state')}, {ONE_ENTRY.format('self.state')},")],
    ),
    "R13: the sole writer overlooks other writers": (
        Bounds(TWO, 4, homes=(0, 0)), TWICE, [(SoleWriter.since, "base not in self._expected", "not self._expected")],
    ),
    "R13: the sole writer overlooks its own retries": (
        Bounds(TWO, 4), TWICE, [(Proposal.finish, "has_retries=self._has_retries", "has_retries=False")],
    ),
    "R14: a gap counts as the beginning": (
        Bounds(TWO, 3, faults=1), TWICE, [(lineage.Lineage.extended, 'Done(b"", oldest, 0)', 'Done(b"", 0, 0)')],
    ),
    "R14: the lineage is not consulted": (
        Bounds(TWO, 3), UNKNOWN, [(exactly_once.decide, "or not base.ballot", "or True")],
    ),
    "R14: a retry searches only back to its own proposal": (
        Bounds(TWO, 3), UNKNOWN, [(exactly_once.decide, "op.since if may_have_run_elsewhere else", "")],
    ),
    "R15: a stale attempt starts": (Bounds(TWO, 3), TWICE, [(exactly_once.outcome, "if late else", "if False else")]),
    "R15: the refusal of a retry is not recorded": (
        Bounds(("if_on", "on"), 2, window=2), REFUSED, [(operations._refused, "_is_retried_write(op)", "False")],
    ),
    "R16: any history reaches back far enough": (
        Bounds(TWO, 3), TWICE, [(consensus.forgotten_up_to, "else oldest", "else floor")],
    ),
    "R16: a version may be below the client's": (
        Bounds(("recent", "a"), 3), TWICE, [(consensus.highest_version, "op.since, ", "")],
    ),
    "R17: any conditional operation is new": (
        Bounds(("if_version", "a"), 3), REFUSED, [(exactly_once.outcome, "op.version == state.version", "True")],
    ),
    "R18: an entry that is not chosen is trusted": (
        Bounds(TWO, 5, homes=(0, 0)), TWICE, [(Proposal.earlier_result, " and base.is_chosen", "")],
    ),
}  # fmt: skip


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.heavy] * (MUTANTS[name][0].rounds > 3)) for name in MUTANTS]
)
def test_the_check_finds_a_broken_rule(name, monkeypatch):
    bounds, problem, changes = MUTANTS[name]
    for change in changes:
        mutate(monkeypatch, *change)
    with pytest.raises(Violation, match=problem):
        Search(bounds).run()

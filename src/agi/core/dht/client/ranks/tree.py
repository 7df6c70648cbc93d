"""The tree of a barrier's ranks, and the records that they exchange (A1 to A4 in design/protocol.md).

barrier:NAME:JOB:RANK:up      an `Arrival`, which the rank's parent reads
barrier:NAME:JOB:RANK:down    a `Release`, which its children watch
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby

import msgspec

FAN_OUT = 32


class Outcome(msgspec.Struct, array_like=True, frozen=True):
    """The values of some ranks, or why they cannot pass."""

    values: dict[int, bytes] = {}
    error: str = ""


class Arrival(msgspec.Struct, array_like=True, frozen=True):
    """Says that a rank and all ranks below it have arrived.

    Attributes:
        call: what all ranks must agree on: the method and the size.
        challenge: the parent's, which proves that the record is not from an earlier step or run.
        token: identifies the rank's step. It is empty while the rank waits for its children, and `challenge` is then
            its own. Such a record only keeps a timeout from blaming this rank.
    """

    call: str
    challenge: bytes
    token: bytes = b""
    outcome: Outcome = Outcome()


class Release(msgspec.Struct, array_like=True, frozen=True):
    """Lets the children with these tokens pass, and sets the challenge for their next step. `larger` has the earlier
    releases of larger groups, whose other ranks may not have seen them yet (A2)."""

    call: str = ""
    challenge: bytes = b""
    tokens: list[bytes] = []
    outcome: Outcome = Outcome()
    larger: list[Release] = []

    def outcome_for(self, token: bytes) -> Outcome | None:
        return next((each.outcome for each in (self, *self.larger) if token in each.tokens), None)

    def releases_beyond(self, children: int) -> list[Release]:
        """Returns the releases in this one that a step with this number of children must keep."""
        own = Release(tokens=self.tokens, outcome=self.outcome)
        return [each for each in (*self.larger, own) if len(each.tokens) > children]


def parent_of(rank: int) -> int:
    """Does not depend on the size, so that ranks which disagree about that still meet."""
    return (rank - 1) // FAN_OUT


def children_of(rank: int, size: int) -> range:
    return range(rank * FAN_OUT + 1, min(size, (rank + 1) * FAN_OUT + 1))


def combined(rank: int, call: str, value: bytes | None, arrivals: dict[int, Arrival]) -> Outcome:
    """Returns the outcome of a rank together with its children."""
    values = {} if value is None else {rank: value}
    for child, arrival in arrivals.items():
        if error := arrival.outcome.error or disagreement(rank, call, child, arrival.call):
            return Outcome(error=error)
        values |= arrival.outcome.values
    return Outcome(values)


def disagreement(rank: int, call: str, other: int, other_call: str) -> str:
    return "" if other_call in ("", call) else f"rank {rank} called {call}, but rank {other} called {other_call}"


def as_ranges(ranks: Iterable[int]) -> str:
    """Formats ranks as Slurm does.

    >>> as_ranges([7, 1, 3, 4, 5])
    '1, 3-5, 7'
    """
    runs = ([rank for _, rank in run] for _, run in groupby(enumerate(sorted(ranks)), lambda at: at[1] - at[0]))
    return ", ".join(f"{run[0]}-{run[-1]}" if run[1:] else str(run[0]) for run in runs)

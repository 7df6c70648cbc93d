"""The suspicion timeout, after which a suspected member is declared dead (Dadgar et al. 2017, LHA-Suspicion).

A suspicion starts with a long timeout, because the accuser itself may be slow. Each independent confirmation by another
member shortens it logarithmically, down to a minimum:

    least    = suspicion_mult x max(1, log10(members)) x heartbeat interval
    longest  = suspicion_max_mult x least
    timeout  = max(least, longest - (longest - least) x log(confirmations + 1) / log(expected + 1))

>>> least, longest = bounds(members=100, interval_s=0.5, mult=4, max_mult=6)
>>> [round(timeout(confirmed, 2, least, longest), 1) for confirmed in (0, 1, 2)]
[24.0, 11.4, 4.0]
"""

from __future__ import annotations

import math


def bounds(members: int, interval_s: float, mult: float, max_mult: float) -> tuple[float, float]:
    """Returns the minimum and maximum suspicion timeout for a cluster of this size."""
    least_s = mult * max(1.0, math.log10(max(1, members))) * interval_s
    return least_s, max_mult * least_s


def timeout(confirmations: int, expected: int, least_s: float, longest_s: float) -> float:
    """Returns how many seconds after a member is first suspected it is declared dead. The timeout falls from
    `longest_s` to `least_s` as the `confirmations` by other members approach `expected`. It is `least_s` if `expected`
    is 0."""
    if expected < 1:
        return least_s
    share = math.log(confirmations + 1) / math.log(expected + 1)
    return max(least_s, longest_s - (longest_s - least_s) * share)


class Suspicion:
    """Tracks when a member that is suspected of having failed will be declared dead. The deadline moves closer as other
    members confirm the suspicion.

    Args:
        by: the node that first suspected the member.
        expected: how many confirmations reduce the timeout to its minimum.
    """

    __slots__ = ("_accusers", "_expected", "_least_s", "_longest_s", "_started")

    def __init__(self, by: str, started: float, expected: int, least_s: float, longest_s: float) -> None:
        self._accusers = {by}
        self._started = started
        self._expected = expected
        self._least_s = least_s
        self._longest_s = longest_s

    @property
    def deadline(self) -> float:
        """When the member is declared dead."""
        return self._started + timeout(len(self._accusers) - 1, self._expected, self._least_s, self._longest_s)

    def confirm(self, by: str) -> bool:
        """Records that the node `by` suspects the member too. Returns whether this is a new confirmation that shortens
        the timeout, and so should be gossiped."""
        if by in self._accusers or len(self._accusers) > self._expected:
            return False
        self._accusers.add(by)
        return True

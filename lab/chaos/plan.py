"""Generates the fault schedule from a seed. Pure: the plan is fixed before the run and does not depend on it.

Faults run in concurrent lanes. Two lanes have node and link faults, the second less often, so that some overlap. The
others have clock skew, membership changes and lock holder faults. Each lane cycles through its kinds of fault in
shuffled order, so a run of about two minutes covers all of them. A step selects its victims with `picks`: numbers taken
modulo the number of candidates at that moment.
"""

from __future__ import annotations

import enum
import random
from collections.abc import Collection, Sequence
from dataclasses import dataclass

LEASE_S = 1.0
"""Lease of the locks in a run. Every freeze of a holder or a node is longer."""


class ChaosFault(enum.StrEnum):
    KILL = "kill"
    """One node gets SIGKILL, and restarts when the fault ends."""
    KILL_ALL = "kill-all"
    """Every node gets SIGKILL at once."""
    FREEZE = "freeze"
    """One node gets SIGSTOP, then SIGCONT."""
    PARTITION = "partition"
    """One or two nodes are cut off from the others in both directions, and at times from the clients."""
    DEAF = "deaf"
    """One node receives nothing from some others, which still receive what it sends."""
    MUTE = "mute"
    """Some others receive nothing from one node, which still receives what they send."""
    FULL_DISK = "full-disk"
    """The small disk of one node is filled, then freed."""
    POWER_LOSS = "power-loss"
    """A node dies, and its file system loses all unsynced data."""
    POWER_LOSS_ALL = "power-loss-all"
    """All nodes lose power simultaneously."""
    SKEW = "skew"
    """A node's wall clock is skewed, either by a jump while it runs or across a restart."""
    JOIN = "join"
    LEAVE = "leave"
    HOLDER_FREEZE = "holder-freeze"
    """A client process that holds a lock gets SIGSTOP, and SIGCONT long after its lease is over."""
    HOLDER_KILL = "holder-kill"
    """A client process that holds a lock gets SIGKILL."""


POWER = frozenset({ChaosFault.POWER_LOSS, ChaosFault.POWER_LOSS_ALL})
NETWORK = frozenset({ChaosFault.PARTITION, ChaosFault.DEAF, ChaosFault.MUTE})
NAMESPACES = NETWORK | POWER | {ChaosFault.FULL_DISK, ChaosFault.SKEW}
"""Faults that need namespaces of the run's own."""
MEMBERS = frozenset({ChaosFault.JOIN, ChaosFault.LEAVE})


@dataclass(frozen=True, slots=True)
class PlannedFault:
    """One fault of the plan.

    Attributes:
        at_s: when it begins, relative to the start of the plan.
        lasts_s: how long until it is healed. 0 for membership changes, which take as long as they need.
        picks: numbers that select its victims.
    """

    at_s: float
    fault: ChaosFault
    lasts_s: float
    picks: tuple[int, ...]

    def __str__(self) -> str:
        lasts = f" for {self.lasts_s:.1f} s" if self.lasts_s else ""
        return f"{self.at_s:6.1f} s  {self.fault}{lasts}"


@dataclass(frozen=True, slots=True)
class Lane:
    """A sequence of faults, one after the other.

    Attributes:
        deck: the faults that are dealt, in shuffled rounds or in this order.
        first_s: the latest start of the first step.
        pause_s: least and greatest time between the end of one step and the start of the next.
        lasts_s: least and greatest duration of a step.
    """

    name: str
    deck: tuple[ChaosFault, ...]
    shuffled: bool
    first_s: float
    pause_s: tuple[float, float]
    lasts_s: tuple[float, float]


LANES = (
    Lane(
        "troubles",
        (
            ChaosFault.KILL,
            ChaosFault.FREEZE,
            ChaosFault.PARTITION,
            ChaosFault.DEAF,
            ChaosFault.MUTE,
            ChaosFault.FULL_DISK,
            ChaosFault.KILL_ALL,
            ChaosFault.POWER_LOSS,
            ChaosFault.POWER_LOSS_ALL,
        ),
        shuffled=True,
        first_s=2.0,
        pause_s=(1.0, 3.0),
        lasts_s=(1.5, 7.0),
    ),
    Lane(
        "more",
        (ChaosFault.KILL, ChaosFault.FREEZE, ChaosFault.PARTITION, ChaosFault.MUTE, ChaosFault.DEAF),
        shuffled=True,
        first_s=12.0,
        pause_s=(6.0, 14.0),
        lasts_s=(1.2 * LEASE_S, 5.0),
    ),
    Lane(
        "clocks",
        (ChaosFault.SKEW,),
        shuffled=False,
        first_s=5.0,
        pause_s=(3.0, 8.0),
        lasts_s=(4.0, 12.0),
    ),
    Lane(
        "members",
        (ChaosFault.JOIN, ChaosFault.LEAVE),
        shuffled=False,
        first_s=5.0,
        pause_s=(9.0, 18.0),
        lasts_s=(0.0, 0.0),
    ),
    Lane(
        "holders",
        (ChaosFault.HOLDER_FREEZE, ChaosFault.HOLDER_FREEZE, ChaosFault.HOLDER_KILL),
        shuffled=True,
        first_s=2.0,
        pause_s=(1.0, 4.0),
        lasts_s=(1.5 * LEASE_S, 4.0 * LEASE_S),
    ),
)
PICKS = 8
PICK_MAX = 1 << 16


EACH_LASTS_S = 1.5
EACH_PAUSE_S = 0.7
"""Duration of each fault and of the pause after it, in the plan from `each`. The duration exceeds a lease."""
EACH = (
    (ChaosFault.HOLDER_KILL, ChaosFault.SKEW, ChaosFault.HOLDER_FREEZE),
    (
        # Membership changes come first, because they wait for every node. Faults that hit all nodes come last.
        *(ChaosFault.JOIN, ChaosFault.LEAVE),
        *(ChaosFault.FULL_DISK, ChaosFault.FREEZE, ChaosFault.DEAF, ChaosFault.MUTE, ChaosFault.PARTITION),
        *(ChaosFault.KILL, ChaosFault.POWER_LOSS, ChaosFault.KILL_ALL, ChaosFault.POWER_LOSS_ALL),
    ),
)
EACH_PICKS = (3, 1, 1, 1, 1, 1, 1, 1)
"""With these picks a node joins and leaves again, a clock jumps while its node runs, and a disk fails before its node
dies."""


def each(*, without: Collection[ChaosFault] = ()) -> dict[str, list[PlannedFault]]:
    """Returns a plan with every fault once, in a fixed order. A delayed step begins when the previous one ends."""
    plan = {}
    for number, faults in enumerate(EACH):
        at_s = EACH_PAUSE_S
        steps = []
        for fault in faults:
            if fault in without:
                continue
            lasts_s = 0.0 if fault in MEMBERS else EACH_LASTS_S
            steps.append(PlannedFault(at_s, fault, lasts_s, EACH_PICKS))
            at_s += lasts_s + EACH_PAUSE_S
        plan[f"each {number}"] = steps
    return plan


def draw(
    seed: int, seconds: float, *, without: Collection[ChaosFault] = (), lanes: Sequence[Lane] = LANES
) -> dict[str, list[PlannedFault]]:
    """Generates each lane's steps, all of which end before `seconds`. `without` lists faults that this machine does not
    support."""
    plan = {}
    for lane in lanes:
        rng = random.Random(f"{seed}:{lane.name}")
        deck = [fault for fault in lane.deck if fault not in without]
        steps: list[PlannedFault] = []
        if not deck:
            continue
        hand: list[ChaosFault] = []
        at_s = rng.uniform(0.3, 1.0) * lane.first_s
        while True:
            if not hand:
                hand = rng.sample(deck, len(deck)) if lane.shuffled else list(deck)
            fault = hand.pop(0)
            lasts_s = rng.uniform(*lane.lasts_s)
            if at_s + lasts_s >= seconds:
                break
            steps.append(PlannedFault(at_s, fault, lasts_s, tuple(rng.randrange(PICK_MAX) for _ in range(PICKS))))
            at_s += lasts_s + rng.uniform(*lane.pause_s)
        plan[lane.name] = steps
    return plan

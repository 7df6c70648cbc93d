"""The report on one seed of the simulation."""

from __future__ import annotations

from collections import Counter
from dataclasses import KW_ONLY, dataclass, field

from agi.core.dht.testing.checks import Finding

MUST_HAPPEN = (
    "acknowledged",
    "crashes that lost data",
    "drops",
    "partitions",
    "duplicates",
    "joins",
    "leaves",
    "reclaimed",
)
"""Events that a multi-seed run must see at least once, or it has tested too little."""
RARE = {
    "removals": 200,
    "evictions": 200,
    "replacements": 200,
    "disks lost": 200,
    "weights": 200,
    "wide batches": 200,
    "retired": 200,
    "new disks": 3000,
}
"""Rare events that are required from this many seeds on. Replacing a lost disk occurs about once in 500 seeds."""


@dataclass(slots=True)
class Report:
    """The result of one seed, which passed if there are no findings.

    Attributes:
        title, plan: the generated scenario.
        replay: the command that repeats the run, if `lab.run` started it.
        counts: number of events by name, including those in MUST_HAPPEN.
        hash: the trace hash, or "" if the simulation failed.
    """

    seed: int
    title: str
    plan: str
    _: KW_ONLY
    findings: list[Finding] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    hash: str = ""
    time_s: float = 0.0
    steps: int = 0
    replay: str = ""

    @property
    def line(self) -> str:
        """One line about the seed: its title, and its counts of MUST_HAPPEN."""
        shown = ", ".join(f"{self.counts[name]} {name}" for name in MUST_HAPPEN if name in self.counts)
        verdict = "FAILED" if self.findings else "ok"
        return f"{self.title}: {shown}; {verdict} {self.hash[:8]}"

    def __str__(self) -> str:
        counts = ", ".join(f"{count} {name}" for name, count in self.counts.items())
        lines = [f"{self.title}\n  {counts}\n  {self.time_s:.1f} virtual s, {self.steps} steps, trace {self.hash}"]
        return "\n  ".join(lines + [f"FAILED {finding}" for finding in self.findings])

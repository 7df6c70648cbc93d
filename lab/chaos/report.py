"""Reporting for a run: statistics, the summary table, and a JSON line for each event."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import IO

from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.latency import quantile_ms
from agi.core.dht.testing import history
from lab.chaos.auditor import PromiseChecker, PromiseKind, WriteOutcome
from lab.chaos.plan import MEMBERS, ChaosFault

LINES_MAX = 20
"""Maximum number of violations in the table. The JSON lists all of them."""


class Tally:
    """Counts of calls. A batch counts once for each of its keys."""

    def __init__(self) -> None:
        self.begun_s = 0.0
        self.by_operation: dict[str, Counter[WriteOutcome]] = {}
        self.errors: Counter[str] = Counter()
        self.latencies: dict[str, list[float]] = {}
        self.longest_s = 0.0
        self.gap_s = 0.0
        """The longest time without an acknowledged call."""
        self.gap_ended_s = 0.0
        self._last_s = 0.0

    def begin(self, now: float) -> None:
        self.begun_s = self._last_s = now

    def acknowledged(self, operation: str, now: float, took_s: float) -> None:
        self._count(operation, WriteOutcome.OK, took_s)
        self.latencies.setdefault(operation, []).append(took_s)
        self.end(now)

    def failed(self, operation: str, took_s: float, outcome: WriteOutcome, error: DHTError) -> None:
        self._count(operation, outcome, took_s)
        self.errors[type(error).__name__] += 1

    def end(self, now: float) -> None:
        """Ends the current availability gap, because a call was acknowledged or the load has stopped."""
        if now - self._last_s > self.gap_s:
            self.gap_s = now - self._last_s
            self.gap_ended_s = now
        self._last_s = now

    def count(self, outcome: WriteOutcome) -> int:
        return sum(counts[outcome] for counts in self.by_operation.values())

    def _count(self, operation: str, outcome: WriteOutcome, took_s: float) -> None:
        self.by_operation.setdefault(operation, Counter())[outcome] += 1
        self.longest_s = max(self.longest_s, took_s)


class RunJournal:
    """Counts and reports the events of a run.

    Args:
        clock: returns the seconds since the run began.
        path: the file for the lines of JSON; None for no file.
        say: shows a line to people.
    """

    def __init__(self, clock: Callable[[], float], path: Path | None, say: Callable[[str], None]) -> None:
        self.tally = Tally()
        self.faults: Counter[ChaosFault] = Counter()
        self.skipped: Counter[ChaosFault] = Counter()
        self.members: Counter[str] = Counter()
        """How joins and leaves ended."""
        self.figures: dict[str, object] = {}
        """Further measurements, by name."""
        self.absent: dict[str, str] = {}
        """Faults that this machine does not support, with the reason."""
        self.histories: dict[str, Counter[str]] = {}
        """How the operations of the history ended, by kind of operation."""
        self._clock = clock
        self._file: IO[str] | None = path.open("w", encoding="utf-8") if path is not None else None
        self._say = say

    @property
    def now(self) -> float:
        return self._clock()

    def line(self, what: str, **fields: object) -> None:
        if self._file is not None:
            self._file.write(json.dumps({"line": what, "at_s": round(self.now, 3), **fields}) + "\n")
            self._file.flush()

    def say(self, text: str) -> None:
        self._say(f"{self.now:7.1f} s  {text}")

    def fault(self, kind: ChaosFault, where: str, began_s: float, outcome: str) -> None:
        """Reports a fault that is over."""
        if outcome.startswith("skipped"):
            self.skipped[kind] += 1
        else:
            self.faults[kind] += 1
            if kind in MEMBERS:
                self.members[f"{kind} {outcome.partition(':')[0]}"] += 1
        lasted_s = self.now - began_s
        self.line(
            "fault", kind=kind, where=where, began_s=round(began_s, 3), lasted_s=round(lasted_s, 3), outcome=outcome
        )
        self.say(f"{kind}{' of ' + where if where else ''}, {lasted_s:.1f} s: {outcome}")

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    # --- summary

    def summary(self, auditor: PromiseChecker, seed: int, nodes: int) -> dict[str, object]:
        """Writes the violations and the summary as lines of JSON, and returns the summary."""
        for violation in auditor.violations:
            self.line(
                "violation",
                kind=violation.kind,
                subject=violation.subject,
                text=violation.text,
                found_s=round(violation.at_s, 3),
            )
        tally = self.tally
        found = auditor.tally()
        fields: dict[str, object] = {
            "seed": seed,
            "nodes": nodes,
            "operations": sum(map(tally.count, WriteOutcome)),
            "acknowledged": tally.count(WriteOutcome.OK),
            "unknown": tally.count(WriteOutcome.UNKNOWN),
            "failed": tally.count(WriteOutcome.FAILED),
            "errors": dict(tally.errors),
            "faults": dict(self.faults),
            "skipped": dict(self.skipped),
            "not_possible": self.absent,
            "history_operations": {name: dict(counts) for name, counts in sorted(self.histories.items())},
            "members": dict(self.members),
            "reads_judged": auditor.reads,
            "keys_checked": auditor.checked,
            "late": auditor.late,
            "violations": {kind.value: found[kind] for kind in PromiseKind},
            "latency_ms": {
                name: {
                    "p50": quantile_ms(sorted(values), 0.5),
                    "p99": quantile_ms(sorted(values), 0.99),
                }
                for name, values in sorted(tally.latencies.items())
            },
            "longest_call_s": round(tally.longest_s, 3),
            "longest_without_acknowledgement_s": round(tally.gap_s, 3),
            **self.figures,
        }
        self.line("summary", **fields)
        return fields

    def table(self, auditor: PromiseChecker, seed: int, nodes: int) -> str:
        """Returns the human-readable summary."""
        tally = self.tally
        found = auditor.tally()
        rows = [
            f"seed {seed}, {nodes} nodes",
            "",
            f"{'':12}{'calls':>9}{'acknowl.':>10}{'unknown':>9}{'failed':>8}{'p50 ms':>9}{'p99 ms':>9}",
        ]
        for name, counts in sorted(tally.by_operation.items()):
            taken = tally.latencies.get(name, [])
            rows.append(
                f"{name:12}{counts.total():9}{counts[WriteOutcome.OK]:10}{counts[WriteOutcome.UNKNOWN]:9}{counts[WriteOutcome.FAILED]:8}"
                f"{quantile_ms(sorted(taken), 0.5):9.1f}{quantile_ms(sorted(taken), 0.99):9.1f}"
            )
        total = [tally.count(outcome) for outcome in (WriteOutcome.OK, WriteOutcome.UNKNOWN, WriteOutcome.FAILED)]
        taken = [value for values in tally.latencies.values() for value in values]
        rows += [
            f"{'all':12}{sum(total):9}{total[0]:10}{total[1]:9}{total[2]:8}"
            f"{quantile_ms(sorted(taken), 0.5):9.1f}{quantile_ms(sorted(taken), 0.99):9.1f}",
            "",
            *self._history_rows(),
            f"errors       {_counts(tally.errors)}",
            f"faults       {_counts(self.faults)}",
            f"skipped      {_counts(self.skipped)}",
            *(f"not possible here: {faults}: {why}" for faults, why in self.absent.items()),
            f"members      {_counts(self.members)}",
            f"longest      call {tally.longest_s:.2f} s; without an acknowledged call {tally.gap_s:.2f} s, "
            f"until {tally.gap_ended_s:.1f} s",
            *(f"{name:12} {value}" for name, value in self.figures.items()),
            "",
            f"checked      {auditor.checked} keys at the end, {auditor.reads} reads meanwhile",
            f"late         {auditor.late} writes of unknown outcome took effect after later ones",
            *(f"{kind:16} {found[kind]}" for kind in PromiseKind),
            "",
        ]
        rows += [str(violation) for violation in auditor.violations[:LINES_MAX]]
        if len(auditor.violations) > LINES_MAX:
            rows.append(f"... and {len(auditor.violations) - LINES_MAX} more")
        rows.append("VIOLATED" if auditor.violations else "nothing was violated")
        return "\n".join(rows)

    def _history_rows(self) -> list[str]:
        if not self.histories:
            return []
        rows = [f"{'history':12}{'calls':>9}{'ok':>10}{'refused':>9}{'unknown':>9}{'failed':>8}"]
        for name, counts in sorted(self.histories.items()):
            unknown = counts[history.Completion.INFO] + counts[history.Completion.PENDING]
            rows.append(
                f"{name:12}{counts.total():9}{counts[history.Completion.OK]:10}{counts['refused']:9}{unknown:9}"
                f"{counts[history.Completion.FAIL]:8}"
            )
        return [*rows, ""]


def _counts(counts: Counter[str] | Counter[ChaosFault]) -> str:
    return ", ".join(f"{name} {count}" for name, count in sorted(counts.items())) or "none"

"""Black-box checks of a history of client calls against the consistency guarantees.

A history has one `Call` per key and call, with the true times of its invocation and return. A call precedes another
only if it returned before the other was invoked; overlapping calls may take effect in either order. An unacknowledged
write may take effect at any time after its invocation, or never. Each check returns the violations that it finds.

    put a ------|          acknowledged
                   put b ------|      acknowledged, invoked after put a returned
                                  get -> a        violates `order`: b had taken effect before the read began
"""

from __future__ import annotations

import enum
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from agi.core.dht.types import Consistency

NEVER = float("inf")
_Known: TypeAlias = tuple[float, float | int, "Call"]
"""An entry for the ordering checks: (a time by which a client call had taken effect, its invocation time or version,
the call)."""


class Action(enum.StrEnum):
    PUT = "put"
    DELETE = "delete"
    READ = "read"


class Outcome(enum.StrEnum):
    PENDING = "pending"
    OK = "ok"
    FAILED = "failed"
    """The call failed with an error which guarantees that nothing was written. A read that fails with any error has
    this outcome."""
    UNKNOWN = "unknown"


@dataclass(slots=True)
class Call:
    """One client call on one key. A batch is recorded as one Call per key.

    Attributes:
        value: the value written or read; None for a delete or a missing key. Written values are unique in a history.
        invoked, returned: true virtual time in seconds. `returned` is NEVER while the call is in flight.
        version: the value's version, or 0 if the call does not return one.
        limit_s: the call's timeout.
    """

    number: int
    client: str
    action: Action
    key: str
    value: bytes | None
    level: Consistency
    invoked: float
    limit_s: float
    returned: float = NEVER
    outcome: Outcome = Outcome.PENDING
    version: int = 0

    def __str__(self) -> str:
        shown = "" if self.value is None and self.action is Action.DELETE else f" {_format_value(self.value)}"
        version = f" version {self.version:x}" if self.version else ""
        when = f"[{self.invoked:.6f}, {self.returned:.6f}]"
        return f"#{self.number} {self.client} {self.action} {self.key}{shown} {self.outcome}{version} {when}"


@dataclass(slots=True)
class History:
    """The client calls recorded during a test, in the order of their invocation."""

    calls: list[Call] = field(default_factory=list)

    def acknowledged(self) -> int:
        """Returns the number of writes that were acknowledged at QUORUM or a stronger level."""
        return sum(_is_quorum_success(call) and call.action is not Action.READ for call in self.calls)


@dataclass(frozen=True, slots=True)
class Finding:
    """A violation of a guarantee, found in a test. `check` names the check that failed, and `text` describes the calls
    or replicas that show the violation."""

    check: str
    text: str

    def __str__(self) -> str:
        return f"{self.check}: {self.text}"


def check_history(history: History) -> list[Finding]:
    """Checks the recorded client calls of a finished test, and returns the violations: calls that exceeded their
    timeout, reads of values that were never written, stale reads, and versions that decreased."""
    findings = list(check_deadlines(history.calls))
    by_key: dict[str, list[Call]] = defaultdict(list)
    for call in history.calls:
        by_key[call.key].append(call)
    for calls in by_key.values():
        findings += check_origin(calls)
        findings += check_order(calls)
        findings += check_versions(calls)
    return findings


def check_deadlines(calls: Iterable[Call]) -> Iterable[Finding]:
    """Checks that every client call returned a result or an error within its timeout (P5)."""
    for call in calls:
        if call.returned - call.invoked > call.limit_s + 1e-6:
            yield Finding("deadline", f"{call} took longer than {call.limit_s:.3f} s")


def check_origin(calls: Iterable[Call]) -> Iterable[Finding]:
    """Checks that each value read was written by a put that began before the read returned and did not definitely
    fail."""
    writes = {call.value: call for call in calls if call.action is Action.PUT}
    for read in calls:
        if read.action is not Action.READ or read.outcome is not Outcome.OK or read.value is None:
            continue
        write = writes.get(read.value)
        if write is None:
            yield Finding("origin", f"{read} returned a value that was never written")
        elif write.invoked >= read.returned:
            yield Finding("origin", f"{read} returned the value of the later write {write}")
        elif write.outcome is Outcome.FAILED:
            yield Finding("origin", f"{read} returned {write}, which was reported as not stored")


def check_order(calls: Sequence[Call]) -> Iterable[Finding]:
    """Checks that no read returns a value older than one that was acknowledged or read before it began (P2).

    A write is stale once a call invoked after its acknowledgement has written or read another value. A missing key
    counts as a value too: the one left by any delete, and the initial one.

    A put that finds a newer record is retried with a new version, and so takes effect twice: before that record and
    after it (V2). A read that returns the put's value at a version other than the acknowledged one may have seen the
    first of these. In that case, only writes acknowledged before the read began are stale.
    """
    writes = {call.value: call for call in calls if call.action is Action.PUT}
    known: list[_Known] = []
    for call in calls:
        if not _is_quorum_success(call):
            continue
        if call.action is not Action.READ:
            known.append((call.returned, call.invoked, call))
        elif call.value is not None and call.value in writes:
            seen = writes[call.value]
            final = call.version and call.version == seen.version
            known.append((call.returned, seen.invoked if final else min(seen.invoked, call.invoked), seen))
    reads = [call for call in calls if call.action is Action.READ and _is_quorum_success(call)]
    evidence = _running_maximum(known), _running_maximum([(read.returned, read.invoked, read) for read in reads])
    deletes = [call for call in calls if call.action is Action.DELETE and call.outcome is not Outcome.FAILED]
    for read in reads:
        for times, measures, newest in evidence:
            at = bisect_left(times, read.invoked) - 1  # Simultaneous events are unordered.
            if at < 0 or newest[at].value == read.value:
                continue
            later = newest[at]
            outdated = measures[at]
            if read.value is not None:
                write = writes.get(read.value)
                if write is not None and _acknowledged_at(write) < outdated:
                    yield Finding("order", f"{read} returned {write}, although {later} had taken effect")
                    break
            elif not any(_acknowledged_at(delete) >= outdated and delete.invoked < read.returned for delete in deletes):
                yield Finding("order", f"{read} found nothing, although {later} had taken effect")
                break


def check_versions(calls: Iterable[Call]) -> Iterable[Finding]:
    """Checks that a key's version never decreases, between reads or from a write to later reads and writes."""
    known: list[_Known] = [
        (call.returned, call.version, call) for call in calls if _is_quorum_success(call) and call.version
    ]
    times, _, newest = _running_maximum(known)
    for call in calls:
        if _is_quorum_success(call) and call.version:
            at = bisect_left(times, call.invoked) - 1
            if at >= 0 and newest[at].version > call.version:
                yield Finding("version", f"{call} came after {newest[at]}")


def check_scan(found: Sequence[tuple[str, bytes]], live: Mapping[str, bytes]) -> list[Finding]:
    """Checks that a scan of a quiescent cluster returns exactly the live keys, in order."""
    findings = []
    keys = [key for key, _ in found]
    if keys != sorted(set(keys), key=str.encode):
        findings.append(Finding("scan", f"keys are out of order or duplicated: {keys}"))
    if dict(found) != live:
        wrong = sorted(key for key in {*keys, *live} if dict(found).get(key) != live.get(key))
        shown = ", ".join(
            f"{key} {_format_value(dict(found).get(key))} for {_format_value(live.get(key))}" for key in wrong
        )
        findings.append(Finding("scan", f"differs from the live set: {shown}"))
    return findings


def _running_maximum(known: list[_Known]) -> tuple[list[float], list[float | int], list[Call]]:
    """Sorts (time, value, call) entries by time, and keeps each one whose value exceeds all earlier values. Returns
    them as three parallel lists, so that a binary search finds the newest write known at any time."""
    known.sort(key=lambda entry: (entry[0], entry[1], entry[2].number))
    times: list[float] = []
    measures: list[float | int] = []
    newest: list[Call] = []
    greatest: float | int = -1
    for at, measure, call in known:
        if measure > greatest:
            greatest = measure
            times.append(at)
            measures.append(measure)
            newest.append(call)
    return times, measures, newest


def _is_quorum_success(call: Call) -> bool:
    return call.outcome is Outcome.OK and call.level is not Consistency.ONE


def _acknowledged_at(write: Call) -> float:
    return write.returned if _is_quorum_success(write) else NEVER


def _format_value(value: bytes | None) -> str:
    return "nothing" if value is None else value.decode(errors="replace")

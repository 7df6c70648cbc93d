"""Records every plain operation of a run and detects violated guarantees. Pure: no I/O and no clock.

Each key has a single writer that makes one call at a time, so the key's writes are ordered and the auditor knows what a
read may return:

    put a    acknowledged, version 10
    put b    outcome unknown
    read  -> a at 10, or b above 10; anything else is a violation
    delete   acknowledged
    read  -> nothing; a would be resurrected, but b above 10 may still appear

A write with an unknown outcome may take effect at any time after it began, even after later writes, for example when a
frozen coordinator resumes (docs/consistency.md). Its version distinguishes this from data loss, because it is higher
than every version acknowledged or read before. The auditor counts such writes as `late`. A write that definitely failed
must never be visible.
"""

from __future__ import annotations

import enum
import hashlib
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field


class WriteOutcome(enum.StrEnum):
    PENDING = "pending"
    OK = "ok"
    FAILED = "failed"
    """The error guarantees that nothing was written."""
    UNKNOWN = "unknown"


class PromiseKind(enum.StrEnum):
    """The kind of violation."""

    LOST = "lost"
    """At the end, an acknowledged or read value is missing."""
    RESURRECTED = "resurrected"
    """A deleted value is back."""
    STALE = "stale"
    """During the run, a read returned something older than an earlier acknowledged write or read."""
    PHANTOM = "phantom"
    """A read returned a value that was never written, or whose write definitely failed."""
    ORDER = "order"
    """A later write did not get a higher version, or a write's version changed."""
    UNEQUAL = "unequal"
    """At rest, the replicas of a key differ."""
    SCAN = "scan"
    """At rest, a scan differs from the reads of its keys."""
    COPY = "copy"
    """At rest, a live copy that watched throughout the run differs from a scan."""
    TORN = "torn"
    """A client saw only part of a transaction."""
    UNREADABLE = "unreadable"
    """At rest, a key cannot be read."""
    UNHEALTHY = "unhealthy"
    """The cluster did not recover."""
    INVARIANT = "invariant"
    """A node logged that it was about to break a safety rule."""
    DIED = "died"
    """A node exited or failed to start without an injected fault."""
    HUNG = "hung"
    """A call was still running long after its deadline."""
    NOT_LINEARIZABLE = "not linearizable"
    """No order of the recorded operations on a key or lock explains their results."""
    UNDECIDED = "undecided"
    """The checker reached its limit before it found such an order or ruled it out."""
    RAISED = "raised"
    """A callback or background task of the client library raised an unhandled error."""


@dataclass(frozen=True, slots=True)
class BrokenPromise:
    """One violated guarantee. `subject` is a key or a node."""

    kind: PromiseKind
    subject: str
    text: str
    at_s: float

    def __str__(self) -> str:
        return f"{self.at_s:8.2f} s  {self.kind}: {self.subject}: {self.text}"


@dataclass(slots=True)
class KeyWrite:
    """One put or delete of one key. A delete has no `digest`."""

    number: int
    key: str
    digest: bytes | None
    begun_s: float
    outcome: WriteOutcome = WriteOutcome.PENDING
    version: int = 0
    ended_s: float = float("inf")

    @property
    def may_come(self) -> bool:
        return self.outcome in (WriteOutcome.UNKNOWN, WriteOutcome.PENDING)

    def __str__(self) -> str:
        what = "delete" if self.digest is None else "put"
        version = f" at {self.version:x}" if self.version else ""
        return f"{what} #{self.number} ({self.outcome}{version}, {self.begun_s:.3f} to {self.ended_s:.3f} s)"


@dataclass(frozen=True, slots=True)
class Held:
    """The state of a key at one replica, as `locate` reports it."""

    state: str
    version: int = 0
    bytes: int = 0

    @classmethod
    def of(cls, located: Mapping[str, object]) -> Held:
        version = located.get("version", 0)
        size = located.get("bytes", 0)
        assert isinstance(version, int)
        assert isinstance(size, int)
        return cls(str(located["state"]), version, size)


@dataclass(slots=True)
class _History:
    """The writes of one key, and its latest known state.

    Attributes:
        anchor: the last write known to have taken effect, because it was acknowledged or a read returned it.
        floor: the highest version that was acknowledged or read. An acknowledged delete has a higher version.
    """

    writes: list[KeyWrite] = field(default_factory=list)
    by_digest: dict[bytes, KeyWrite] = field(default_factory=dict)
    anchor: KeyWrite | None = None
    floor: int = 0


def same(replicas: Mapping[str, Held]) -> bool:
    """Whether all replicas responded and store the same record."""
    return len(set(replicas.values())) == 1 and all(held.state != "unreachable" for held in replicas.values())


class PromiseChecker:
    def __init__(self) -> None:
        self.violations: list[BrokenPromise] = []
        self.late = 0
        self.reads = 0
        self.checked = 0
        self._keys: dict[str, _History] = {}
        self._writes = 0

    # --- recording

    def begin(self, key: str, value: bytes | None, now: float) -> KeyWrite:
        """Records a put, or a delete if `value` is None, that is about to be sent. Values must be unique."""
        history = self._keys.setdefault(key, _History())
        self._writes += 1
        write = KeyWrite(self._writes, key, None if value is None else _digest(value), now)
        if write.digest is not None:
            assert write.digest not in history.by_digest, "values are unique"
            history.by_digest[write.digest] = write
        history.writes.append(write)
        return write

    def settle(self, write: KeyWrite, outcome: WriteOutcome, now: float, version: int = 0) -> None:
        """Records a write's outcome. `version` is an acknowledged put's version, or 0 if the client did not receive
        it."""
        write.outcome = outcome
        write.version = version
        write.ended_s = now
        if outcome is not WriteOutcome.OK:
            return
        history = self._keys[write.key]
        if version:
            if version <= history.floor:
                self.found(PromiseKind.ORDER, write.key, f"{write} is not above version {history.floor:x}", now)
            history.floor = max(history.floor, version)
        history.anchor = write

    def read(self, key: str, value: bytes | None, version: int, now: float) -> None:
        """Checks a QUORUM read by the key's writer, which had no other call in flight."""
        self.reads += 1
        self._judge(key, value, version, now, PromiseKind.STALE)

    def final(self, key: str, value: bytes | None, version: int, replicas: Mapping[str, Held], now: float) -> None:
        """Checks a QUORUM read at rest. `replicas` is the state of the replicas just before the read."""
        self.checked += 1
        if not same(replicas):
            told = ", ".join(f"{name} {held.state} {held.version:x}" for name, held in sorted(replicas.items()))
            self.found(PromiseKind.UNEQUAL, key, told or "no replica is known", now)
        history = self._keys[key]
        anchor = history.anchor
        floor = history.floor
        self._judge(key, value, version, now, PromiseKind.LOST)
        hidden = value is None and anchor is not None and anchor.digest is not None and history.anchor is not anchor
        if hidden and any(held.state != "absent" and held.version <= floor for held in replicas.values()):
            # The delete of unknown outcome must have hidden the acknowledged put. Its tombstone then is newer, or was
            # reclaimed already.
            self.found(PromiseKind.LOST, key, f"{anchor} is gone, and no delete came after it", now)

    def scanned(self, found: Mapping[str, bytes], read: Mapping[str, bytes | None], now: float) -> None:
        """Compares a scan at rest with the reads of all keys."""
        live = {key: value for key, value in read.items() if value is not None}
        for key in sorted(found.keys() | live.keys()):
            if found.get(key) != live.get(key):
                what = (
                    "is missing"
                    if key not in found
                    else "is unexpected"
                    if key not in live
                    else "has a different value"
                )
                self.found(PromiseKind.SCAN, key, f"{what} in a scan at rest", now)

    def found(self, kind: PromiseKind, subject: str, text: str, now: float) -> None:
        """Records a violation."""
        self.violations.append(BrokenPromise(kind, subject, text, now))

    # --- results

    @property
    def keys(self) -> list[str]:
        """All keys that were written to, sorted."""
        return sorted(self._keys)

    def acknowledged(self) -> int:
        return sum(write.outcome is WriteOutcome.OK for history in self._keys.values() for write in history.writes)

    def tally(self) -> Counter[PromiseKind]:
        return Counter(violation.kind for violation in self.violations)

    # --- checks

    def _judge(self, key: str, value: bytes | None, version: int, now: float, less: PromiseKind) -> None:
        history = self._keys.setdefault(key, _History())
        if value is None:
            self._judge_nothing(key, history, now, less)
            return
        write = history.by_digest.get(_digest(value))
        if write is None:
            self.found(PromiseKind.PHANTOM, key, f"a value of {len(value)} bytes that was never written", now)
        elif write.outcome is WriteOutcome.FAILED:
            self.found(PromiseKind.PHANTOM, key, f"{write} was reported as not written, and is there", now)
        else:
            self._judge_value(key, history, write, version, now, less)

    def _judge_nothing(self, key: str, history: _History, now: float, less: PromiseKind) -> None:
        anchor = history.anchor
        if anchor is None or anchor.digest is None:
            return
        deletes = [write for write in history.writes if write.digest is None and write.may_come]
        if not deletes:
            self.found(less, key, f"nothing is there, after {anchor}", now)
            return
        self.late += deletes[-1].number < anchor.number
        history.anchor = deletes[-1]

    def _judge_value(
        self, key: str, history: _History, write: KeyWrite, version: int, now: float, less: PromiseKind
    ) -> None:
        anchor = history.anchor
        floor = history.floor
        deleted = anchor is not None and anchor.digest is None
        if write is anchor and version == floor:
            return
        if write.may_come and version > floor:
            self.late += anchor is not None and write.number < anchor.number
            history.anchor = write
            history.floor = version
            return
        if write is anchor and version > floor:
            if not write.version:  # Acknowledged without a version, in a partially failed batch.
                write.version = history.floor = version
                return
            self.found(PromiseKind.ORDER, key, f"{write} has become version {version:x}", now)
            return
        after = f"after {anchor}, floor {floor:x}" if anchor is not None else f"floor {floor:x}"
        kind = PromiseKind.RESURRECTED if deleted else less
        self.found(kind, key, f"{write} is there at {version:x} {after}", now)


def _digest(value: bytes) -> bytes:
    return hashlib.blake2b(value, digest_size=16).digest()

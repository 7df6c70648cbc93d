"""The reference model that judges every read, whichever call made it.

Each key is a regular register: a read may return any write that no acknowledged write had replaced when the read began.
Values are unique, so a value identifies its write. A write that failed or was cancelled stays possible forever.
"""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from lab.swarm.stream_model import StreamModel

TRANSIENT = "fresh:transient:"
"""The prefix under which random keys come and go."""


def label(value: bytes) -> bytes:
    """Returns the short name of a value from `World.value`. It includes the length, so a truncated value differs."""
    return b"%s %d" % (value.partition(b".")[0], len(value))


@dataclass(slots=True)
class ModelWrite:
    """One write of one key. `ended` stays infinite until it is acknowledged, and is -inf if it was refused."""

    value: bytes | None
    began: float
    ended: float = math.inf
    expires: bool = False
    by: str = ""

    def __str__(self) -> str:
        return f"<{self.by} {self.value!r} {self.began:.4f}..{self.ended:.4f}{' expiring' if self.expires else ''}>"


_INITIAL = ModelWrite(None, -1.0, -1.0)


@dataclass(slots=True)
class KeyHistory:
    """The writes of one key.

    Attributes:
        values: the writes of values, by label.
        absences: the writes after which the key may be absent: deletes, and puts with a TTL.
        acknowledged_at, latest: for each acknowledgement, its time and the acknowledged write that began last.
    """

    values: dict[bytes, ModelWrite] = field(default_factory=dict)
    absences: list[ModelWrite] = field(default_factory=lambda: [_INITIAL])
    acknowledged_at: list[float] = field(default_factory=lambda: [-math.inf])
    latest: list[ModelWrite] = field(default_factory=lambda: [_INITIAL])

    def floor(self, began: float) -> ModelWrite:
        """Returns the write that a read beginning at this time must see, unless it sees a later or concurrent one."""
        return self.latest[bisect_left(self.acknowledged_at, began) - 1]

    def allows(self, value: bytes | None, began: float) -> bool:
        if value is None:
            floor = self.floor(began)
            return any(write.ended >= floor.began for write in reversed(self.absences))
        write = self.values.get(label(value))
        return write is not None and self._is_visible(write, began)

    def may_exist(self, began: float) -> bool:
        return any(self._is_visible(write, began) for write in self.values.values())

    def _is_visible(self, write: ModelWrite, began: float) -> bool:
        floor = self.floor(began)
        if write.ended == -math.inf:
            return False
        # delete_prefix skips a value that has expired by its coordinator's clock, but may still be live by another.
        return write.ended >= floor.began or (write.expires and floor.by == "delete_prefix")


class World:
    """The keys, the model and the findings that all clients of one run share.

    Args:
        now: returns the true time in seconds.
        find: reports a violation, with the name of its check.
        keys: the number of shared keys.
        span: the largest number of keys in one call.

    Attributes:
        strict: whether every error other than a conflict is a finding, as in a run without faults.
        damaged: whether a disk gets damaged.
        unreplicated: whether the cluster begins with one replica of each key.
        fills_up: whether a disk runs low on space.
        reshapes, grows: whether calls may change the cluster's membership, and whether nodes join it.
        timeout, watchdog_s: the timeout that calls pass to the client, and the time after which one counts as hung.
        transient, lingering: all keys that were ever created under TRANSIENT, in order, and those to be deleted.
        written: the shared keys of the write that began or ended last. Reads favour them, to meet it unfinished.
        increments, increments_tried: acknowledged and attempted increments of the counter.
        jobs_tried, jobs_added, jobs_done: labels of the jobs whose addition began or was acknowledged, and that ran.
        tokens: for each lock, the highest fencing token that was granted.
        streams: the model of each stream that has been used.
    """

    def __init__(self, now: Callable[[], float], find: Callable[[str, str], None], keys: int, span: int) -> None:
        self.find = find
        self.span = span
        self._clock = now
        self._last_time = -math.inf
        self.keys = sorted(f"k:{n % 2}:{n // 2 % 3}:{n // 6:04}" for n in range(keys))
        self.prefixes = ["k:", "k:0", "k:1", *(f"k:{a}:{b}:" for a in range(2) for b in range(3))]
        self.sizes: tuple[int, ...] = (0, 0, 0, 40, 300, 5000)
        self.large_sizes: tuple[int, ...] = (10, 3000, 9000)
        self.strict = self.damaged = self.unreplicated = self.fills_up = self.reshapes = self.grows = False
        self.timeout = 2.0
        self.watchdog_s = 120.0
        self.counts: Counter[str] = Counter()
        self.transient: list[str] = []
        self.lingering: list[str] = []
        self.written: list[str] = []
        self.increments = self.increments_tried = 0
        self.jobs_tried: set[bytes] = set()
        self.jobs_added: set[bytes] = set()
        self.jobs_done: set[bytes] = set()
        self.tokens: Counter[str] = Counter()
        self.streams: dict[str, StreamModel] = {}
        self._histories: defaultdict[str, KeyHistory] = defaultdict(KeyHistory)
        self._values_made = 0

    def now(self) -> float:
        """Returns a strictly increasing time, which also orders events within one instant of virtual time."""
        self._last_time = max(self._clock(), math.nextafter(self._last_time, math.inf))
        return self._last_time

    def value(self, size: int = 0) -> bytes:
        """Returns a value that was never used before, with `size` bytes of padding."""
        self._values_made += 1
        return b"%d." % self._values_made + b"x" * size

    def under(self, prefix: str) -> list[str]:
        keys = self.transient if prefix.startswith(TRANSIENT) else self.keys
        return keys[bisect_left(keys, prefix) : bisect_left(keys, prefix + "~")]

    def add_transient(self, name: str) -> str:
        """Returns a new key under TRANSIENT."""
        insort(self.transient, TRANSIENT + name)
        return TRANSIENT + name

    def begin_write(self, key: str, value: bytes | None, by: str, *, expires: bool = False) -> ModelWrite:
        name = None if value is None else label(value)
        write = ModelWrite(name, self.now(), expires=expires, by=by)
        history = self._histories[key]
        if name is not None:
            history.values[name] = write
        if name is None or expires:
            history.absences.append(write)
        return write

    def acknowledge(self, key: str, write: ModelWrite) -> None:
        history = self._histories[key]
        write.ended = self.now()
        history.acknowledged_at.append(write.ended)
        history.latest.append(max(history.latest[-1], write, key=lambda each: each.began))

    def check_read(self, by: str, found: Mapping[str, bytes | None], keys: Iterable[str], began: float) -> None:
        """Checks what a read that began at this time returned for `keys`. Keys missing from `found` were absent."""
        for key in keys:
            value = found.get(key)
            history = self._histories[key]
            if not history.allows(value, began):
                got = None if value is None else history.values.get(label(value)) or repr(label(value))
                when = f"{began:.4f}..{self.now():.4f}"
                self.find("model", f"{by} at {when} returned {got} for {key}, after {history.floor(began)}")
                return

    def check_exists(self, by: str, found: Iterable[str], keys: Iterable[str], began: float) -> None:
        """Checks a read that returned only which of `keys` exist."""
        present = set(found)
        self.check_read(by, {}, (key for key in keys if key not in present), began)

    def check_count(self, by: str, found: int, prefix: str, began: float) -> None:
        """Checks that some listing that began at this time could have had this many keys."""
        histories = [self._histories[key] for key in self.under(prefix)]
        least = sum(not history.allows(None, began) for history in histories)
        most = sum(history.may_exist(began) for history in histories)
        if not least <= found <= most:
            self.find("model", f"{by} at {began:.4f}..{self.now():.4f} must be {least} to {most}; got {found}")

    def check_listing(self, by: str, keys: list[str], prefix: str, limit: float, *, reverse: bool) -> list[str]:
        """Checks the order and bounds of a listing, and returns the keys that it covers."""
        known = self.under(prefix)
        if keys != sorted(set(keys), reverse=reverse) or len(keys) > limit or not set(keys) <= set(known):
            self.find("model", f"{by} listed {keys[:20]}")
        if len(keys) < limit:
            return known
        return [key for key in known if (key >= keys[-1] if reverse else key <= keys[-1])]

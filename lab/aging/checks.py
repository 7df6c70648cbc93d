"""What the aging test measures, and its two checks. A sample maps the name of each measure to its value."""

from __future__ import annotations

import re
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean

from agi.core.dht.protocol.registers.consensus import is_register, state_of
from agi.core.dht.testing.disk import SimDisk

Sample = Mapping[str, float]

BOUNDED = {
    "_EvictionOrder.keys": 32_768,  # the keys of ChosenValues._records
    "ChosenValues._records": 32_768, "ChosenValues._states": 128 * 1024, "KnownCommits._finished": 16_384,
    "CleanupIndex.cells": 65_536, "CleanupIndex._unlisted": 65_536, "LockManager._seen": 3 * 1024,
    "LockManager.freed": 1024, "LockWaitQueues._since": 3 * 4096, "NodeStats._slots": 361 * 24,
    "RecentValues._known": 3 * 1024, "RequestTable._batches": 3 * 65_536, "UpdateReply.results": 65_536,
    "OpResult.error": 4 * 65_536, "PutReply.versions": 65_536, "Column._code_of": 4096,
    "JobManager.opened_lanes": 1024, "KnownVersions._entries": 3 * 16_384, "RecentMap._new": 2 * 20_000,
    "QueueHead.added": 4 * 64,  # of the four queues that every generation uses
}  # fmt: skip
"""The containers that take longer than a run to fill, each with the number of entries that its limit allows."""
SAMPLES = 48
RISE = 0.15
RISE_LEAST = 2
"""A measure rises if it grows by this share, and by this amount, in each of the last two quarters of a run. One that
grows in proportion to time gains 67 % per quarter."""
LEFT_MAX = 2
"""The most records of one kind that a store may keep, for names that the load uses in every generation."""
_SIMULATED = re.compile(r"\.testing\.|transport\.memory")


def entries(root: object, owner: str) -> dict[str, float]:
    """Counts the entries of all containers that are reachable through the store's own objects, by attribute."""
    found: dict[str, float] = defaultdict(float)
    seen = {id(root)}
    queue = deque([(root, owner)])
    while queue:
        item, place = queue.popleft()
        kind = type(item)
        if isinstance(item, dict | list | set | deque | tuple):
            found[f"memory of {place}"] += len(item)
            children = [(child, place) for child in (item.values() if isinstance(item, dict) else item)]
        elif kind.__module__.startswith("agi.") and not _SIMULATED.search(kind.__module__):
            slots = [name for each in kind.__mro__ for name in getattr(each, "__slots__", ())]
            names = [*getattr(item, "__dict__", ()), *slots]
            children = [(getattr(item, name, None), f"{owner} {kind.__name__}.{name}") for name in names]
        else:
            continue
        for child, where in children:
            if not isinstance(child, bytes | str | int | float | None) and id(child) not in seen:
                seen.add(id(child))
                queue.append((child, where))
    return found


def stored(disk: SimDisk, now_ms: int, *, with_ttl: bool = False) -> dict[str, float]:
    """Counts a disk's records and kilobytes by kind of key. Values that await their TTL count only `with_ttl`."""
    image = disk.contents()
    found: dict[str, float] = defaultdict(float)
    for key, record in image.records.items():
        state = state_of(record)
        if with_ttl or state.expires_ms <= now_ms:
            what = "deleted" if state.value is None else "expired" if 0 < state.expires_ms <= now_ms else "live"
            name = re.sub(r"[0-9a-f]{8,}|[0-9]+", "#", key.decode(errors="replace"))
            kind = f"{name} ({what}{' register' * is_register(record)})"
            found[f"records {kind}"] += 1
            found[f"KB {kind}"] += len(record) / 1000
    found.update({f"metadata bytes {name}": len(value) for name, value in image.meta.items()})
    found["records of promises"] = len(image.promises)
    found["records of hints"] = len(image.hints)
    return found


def rising(samples: Sequence[Sample]) -> Iterator[str]:
    """The `level` check: yields a finding for each measure that keeps rising."""
    size = len(samples) // 4
    quarters = [samples[len(samples) - (4 - at) * size :][:size] for at in range(4)]
    for name in sorted({name for sample in samples for name in sample}):
        _, second, third, last = means = [fmean(each.get(name, 0) for each in quarter) for quarter in quarters]
        grows = min(third - second, last - third) > max(RISE * second, RISE_LEAST)
        # Garbage comes and goes in cycles of uneven length, which moves its mean but not its troughs.
        stays = min(each.get(name, 0) for each in quarters[-1]) > second
        if grows and stays and last > BOUNDED.get(name.rpartition(" ")[2], 0):
            yield f"level: {name}: " + " -> ".join(f"{mean:,.0f}" for mean in means)


def left_over(sample: Sample) -> Iterator[str]:
    """The `empty` check: yields a finding for each kind of record that remains."""
    for name, count in sorted(sample.items()):
        if name.startswith("records") and count > LEFT_MAX:
            yield f"empty: {count:,.0f} {name}"

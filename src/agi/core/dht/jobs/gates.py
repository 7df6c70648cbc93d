"""What is stored for a job that has dependencies (J10 to J13). client/jobs/dependencies.py changes it."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import accumulate, compress, groupby, islice
from typing import NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from agi.core.dht.errors import UNREADABLE, AccessDenied, InvalidRequest
from agi.core.dht.jobs.digests import digest_of_list
from agi.core.dht.jobs.records import JobRecord, job_id_for_key, job_id_of, record_of
from agi.core.dht.queues.keys import QueueKeys, entry_after
from agi.core.dht.queues.store import QueueStore
from agi.core.dht.runtime.decoders import msgpack_decoder
from agi.core.dht.types import KEY_BYTES_MAX

PAGE = 256
"""How many gates, edges or records one request covers."""
FIRST_GATES = 8
GATE_READ_BYTES = 8 << 20
DEPENDENCY_OVERHEAD = 20
DIGEST_OVERHEAD = 10
"""The most bytes that a dependency takes in a gate, besides the name of its queue, and those of its digest."""

Records: TypeAlias = dict[bytes, JobRecord | None]
"""The records of jobs by their entry ids. None stands for one that is absent, or belongs to a later submission."""


class Dependency(NamedTuple):
    """A job of any queue."""

    queue: str
    job: bytes

    @property
    def record_key(self) -> str:
        return QueueKeys(self.queue).record(self.job.hex())

    @property
    def edge_prefix(self) -> str:
        return QueueKeys(self.queue).edges_of(self.job.hex())


class Gate(msgspec.Struct, array_like=True, frozen=True):
    """A job's body and dependencies. It never changes, and exists for as long as the job holds their results.

    Attributes:
        digests: those that the dependencies must have (J18), if any is known.
        tolerated: how many of the first dependencies may have any outcome (J21).
        added: how many of the last dependencies the job has added by postponing itself (J19).
        are_found: a byte for each of those, which is 0 for a child that the job has submitted itself.
        seen: the number and the digest of the inputs that the job had used when it postponed itself (J21).
        watched: further jobs that must confirm the job's withheld result, and that it has found earlier (J17).
        after_keys: the keys of some dependencies, by which an error names one that is missing.
        run: that of the job's history, if it has waited in a `gather` or an `ask` (J23).
        gathered: the children that it awaits there. They may have any outcome, and are no inputs.
        asks: whether it has open questions.
    """

    after: list[Dependency]
    body: bytes
    delay_s: float
    digests: list[bytes] = []
    tolerated: int = 0
    added: int = 0
    are_found: bytes = b""
    seen: tuple[int, bytes] | None = None
    watched: list[Dependency] = []
    after_keys: tuple[str, ...] = ()
    run: bytes = b""
    gathered: list[Dependency] = []
    asks: bool = False

    @property
    def awaited(self) -> list[Dependency]:
        """The jobs that it holds and waits for."""
        return self.after + self.watched + self.gathered if self.watched or self.gathered else self.after

    @property
    def inputs(self) -> list[tuple[Dependency, bytes]]:
        """Each dependency with its digest, which is empty if any will do."""
        return list(zip(self.after, self.digests or [b""] * len(self.after), strict=False))

    @property
    def cancelled_with(self) -> list[tuple[Dependency, bytes]]:
        """The jobs that a cancellation with `dependencies=True` extends to, as in `inputs` (J20)."""
        return self.inputs + any_digest(self.gathered)

    @property
    def submitted_after(self) -> list[Dependency]:
        return self.after[: len(self.after) - self.added]

    @property
    def submitted_inputs(self) -> list[tuple[Dependency, bytes]]:
        return self.inputs[: len(self.after) - self.added]

    @property
    def found(self) -> list[Dependency]:
        """The added dependencies that count as the job's inputs."""
        return [*compress(self.after[len(self.after) - self.added :], self.are_found)]

    @property
    def children(self) -> list[Dependency]:
        found = set(self.found)
        return [job for job in self.after[len(self.after) - self.added :] if job not in found]

    def starting_over(self) -> Gate:
        """Returns the gate as it was submitted, which watches the jobs that were found since."""
        count = len(self.after) - self.added
        submitted = Gate(self.after[:count], self.body, self.delay_s, self.digests[:count], min(self.tolerated, count))
        return replace(submitted, watched=self.found, after_keys=self.after_keys)

    def key_of(self, job: Dependency) -> str:
        return next((key for key in self.after_keys if job_id_for_key(key) == job.job.hex()), "")

    def first_unusable(self, records: Mapping[Dependency, JobRecord | None]) -> tuple[Dependency, bytes] | None:
        """Returns the first of the `inputs` that keeps the job from running, given that all have an outcome."""
        for place, (job, digest) in enumerate(self.inputs):
            record = records[job]
            if record is None or record.differs_from(digest) or (record.is_unsuccessful and place >= self.tolerated):
                return job, digest
        return None

    def encode(self) -> bytes:
        is_plain = not (self.digests or self.tolerated or self.added or self.watched or self.after_keys or self.run)
        return msgspec.msgpack.encode((self.after, self.body, self.delay_s) if is_plain else self)


def any_digest(jobs: Iterable[Dependency]) -> list[tuple[Dependency, bytes]]:
    return [(job, b"") for job in jobs]


def keys_that_fit(keys: Iterable[str]) -> tuple[str, ...]:
    """Returns the first keys, as many as fit into the room that the limit on a job's size leaves in its gate."""
    distinct = dict.fromkeys(keys)
    sizes = accumulate(len(key.encode()) + 3 for key in distinct)
    return tuple(compress(distinct, (size <= 4 * KEY_BYTES_MAX for size in sizes)))


def failures_among(after: Sequence[Dependency], records: Mapping[Dependency, JobRecord | None]) -> bytes:
    """Returns the digest of the dependencies that have failed or are cancelled, which is empty if there are none."""
    return digest_of_list([job for job in after if (record := records[job]) is not None and record.is_unsuccessful])


_decode = msgpack_decoder(Gate)


def gate_of(value: bytes) -> Gate:
    """Decodes a gate. Raises InvalidRequest if the value is not one."""
    try:
        return _decode(value)
    except UNREADABLE:
        raise InvalidRequest("a job's key contains a value that is not a list of dependencies") from None


def has_ended(record: JobRecord | None) -> bool:
    """Returns whether a job needs its dependencies no longer. A dead-lettered one still does."""
    return record is None or record.expires


def is_open(record: JobRecord | None) -> bool:
    """Returns whether a job's gate awaits a step: the job is blocked, or has yet to release its dependencies."""
    return record is None or record.expires or record.is_gated


async def records_of(store: QueueStore, keys: QueueKeys, entries: Collection[bytes]) -> Records:
    names = {entry: keys.record(job_id_of(entry)) for entry in entries}
    found = await store.get([*dict.fromkeys(names.values())]) if names else {}
    records: Records = dict.fromkeys(entries)
    for entry, name in names.items():
        if (value := found[name]) is not None and (record := record_of(value)).entry == entry:
            records[entry] = record
    return records


async def read_dependencies(store: QueueStore, jobs: Iterable[Dependency]) -> dict[Dependency, JobRecord | None]:
    """Returns the current record of each job."""
    records: dict[Dependency, JobRecord | None] = {}
    left = iter(dict.fromkeys(jobs))
    while page := {job.record_key: job for job in islice(left, PAGE)}:
        found = await store.get(list(page))
        records |= {job: None if (value := found[key]) is None else record_of(value) for key, job in page.items()}
    return records


async def read_permitted(store: QueueStore, jobs: Iterable[Dependency]) -> dict[Dependency, JobRecord | None]:
    """Like `read_dependencies`, but omits the jobs of queues that the caller's role may not read."""
    records: dict[Dependency, JobRecord | None] = {}
    for _, group in groupby(sorted(jobs), lambda job: job.queue):
        with suppress(AccessDenied):
            records |= await read_dependencies(store, group)
    return records


async def read_gates(
    store: QueueStore, keys: QueueKeys, entries: Sequence[bytes]
) -> AsyncGenerator[dict[bytes, Gate], None]:
    """Yields the gates that exist, in groups that grow while the gates are small. A gate contains a job's body."""
    start = 0
    count = FIRST_GATES
    while names := {keys.gate(entry): entry for entry in entries[start : start + count]}:
        found = {names[key]: value for key, value in (await store.get(list(names))).items() if value is not None}
        start += count
        largest = max(map(len, found.values()), default=1)
        count = max(1, GATE_READ_BYTES // largest)
        yield {entry: gate_of(found[entry]) for entry in names.values() if entry in found}


async def find_gate(store: QueueStore, keys: QueueKeys, entry: bytes) -> bytes | None:
    """Returns the encoded gate of a job, which moves to another key when the job fails or is cancelled."""
    for key in (keys.gate(entry), keys.closed_gate(entry)):
        if (value := (await store.get([key]))[key]) is not None:
            return value
    return None


def gate_pages(store: QueueStore, keys: QueueKeys, limit: int = PAGE) -> AsyncIterator[list[bytes]]:
    """Yields the entries that have gates, without reading the gates."""
    return entry_pages(store, keys.gates, limit)


async def entry_pages(store: QueueStore, prefix: str, limit: int = PAGE, first: str = "") -> AsyncIterator[list[bytes]]:
    """Yields the entry ids that follow a prefix in the stored keys, from the job with the id `first`."""
    start = prefix + first
    while page := await store.first_keys(start, f"{prefix}~", limit):
        yield [entry for key in page if (entry := entry_after(prefix, key))]
        start = page[-1] + "\0"


async def count_failed(store: QueueStore, keys: QueueKeys, most: int, reads_max: float) -> int:
    """Returns the number of jobs that their dependencies have made fail, up to `most`. Cancelled jobs have closed gates
    too, so it stops after about `reads_max` gates."""
    failed: set[bytes] = set()
    reads = 0
    for prefix in (keys.closed_gates, keys.failed_marks):
        async for entries in entry_pages(store, prefix):
            records = (await records_of(store, keys, entries)).values()
            failed.update(record.entry for record in records if record is not None and record.state == "failed")
            reads += len(entries)
            if len(failed) >= most or reads >= reads_max:
                break
    return min(len(failed), most)


async def mark_if_failed(store: QueueStore, keys: QueueKeys, record: JobRecord | None) -> None:
    """Lets `count_failed` find a job without its closed gate. A full store accepts the mark."""
    if record is not None and record.state == "failed":
        await store.put_if_room({keys.failed_marks + record.entry.hex(): b""}, record.own_keep_s)


async def has_open_gates(store: QueueStore, keys: QueueKeys) -> bool:
    async for entries in gate_pages(store, keys, PAGE // 8):  # The first few usually decide.
        if any(map(is_open, (await records_of(store, keys, entries)).values())):
            return True
    return False

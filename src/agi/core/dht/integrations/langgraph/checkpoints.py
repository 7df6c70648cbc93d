"""The storage layout of LangGraph checkpoints.

Keys under the prefix, with colons and long names escaped:

    THREAD:h:NAMESPACE                     the head: the id of the newest checkpoint
    THREAD:s:NAMESPACE:ID                  a step: a checkpoint without its channel values
    THREAD:v:NAMESPACE:CHANNEL:VERSION     a channel value, shared by later steps until it changes
    THREAD:w:NAMESPACE:ID                  the checkpoint's pending writes (integrations/langgraph/writes.py)
    THREAD:w:NAMESPACE:ID:HASH             a large pending write, or a page of them
    THREAD:e, THREAD:l, THREAD:r           the lease of a thread with a TTL (integrations/langgraph/leases.py)

Steps and values are immutable. One batch stores them, and a conditional write then advances the head. A copy made in
key order therefore contains everything that its heads reference.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing
from typing import NamedTuple, TypeAlias

import msgspec

from agi.core.dht.errors import InvalidRequest, StorageCorrupt
from agi.core.dht.integrations.keyspace import OwnKeys
from agi.core.dht.integrations.langgraph.leases import (
    LEASE_KEY_SUFFIXES,
    Lease,
    Leases,
    has_lapsed,
    read_lease_and_entry,
)
from agi.core.dht.integrations.langgraph.writes import PAGE_LINK_CHANNEL, Typed, Write, WriteLists, opened, typed
from agi.core.dht.parts.escaping import part
from agi.core.dht.parts.large import MARK
from agi.core.dht.runtime.decoders import msgpack_decoder
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.types import SCAN_LIMIT_MAX, Entry

Version: TypeAlias = str | int | float

BATCH_SIZE = 16
"""How many checkpoints are read per request when listing them."""
PAGE = 128
FIRST_SCAN_ANCESTORS = 64
"""How many ancestors the first scan for the history of delta channels reads. Later scans read more."""
PARENTS_MAX = 1000
"""How many ancestors of a checkpoint with missing channel values are checked, to tell a deleted thread from data
loss."""
EXPIRING_THREADS_MAX = 10_000
"""How many loaded threads with a TTL are remembered by a saver that has no TTL. Beyond that, the saver checks for a TTL
at every save."""
READS_MAX = 4
"""How many times reading a checkpoint is attempted if its keys are missing, as they are during a concurrent delete."""


class StepPlace(NamedTuple):
    """The thread, namespace and id that identify a checkpoint."""

    thread: str
    namespace: str
    id: str


class CheckpointStep(msgspec.Struct, array_like=True, frozen=True):
    """A checkpoint without its channel values. `held` maps each non-empty channel to its version, and `lease` is
    the id of the thread's lease, if it has a TTL."""

    thread: str
    namespace: str
    checkpoint: Typed
    metadata: Typed
    parent: str | None
    held: dict[str, Version]
    lease: str = ""


class Found(NamedTuple):
    """A checkpoint together with its channel values and pending writes."""

    place: StepPlace
    step: CheckpointStep
    values: dict[str, Typed]
    writes: list[tuple[Write, Typed]]


class History(NamedTuple):
    """The data for rebuilding delta channels: each channel's last stored value, and the later writes by checkpoint,
    oldest first."""

    seeds: dict[str, Typed]
    writes: list[tuple[StepPlace, list[tuple[Write, Typed]]]]


class Copy(NamedTuple):
    """A serialized checkpoint of another saver. `checkpoint` lacks the channel values."""

    place: StepPlace
    parent: str | None
    checkpoint: Typed
    metadata: Typed
    versions: Mapping[str, Version]
    values: dict[str, Typed]
    writes: list[Write]


_encode = msgspec.msgpack.Encoder().encode
_step = msgpack_decoder(CheckpointStep)


class Steps:
    """Reads and writes the checkpoints of one saver."""

    def __init__(self, keys: OwnKeys) -> None:
        self._keys = keys
        self._writes = WriteLists(keys)
        self._leases = Leases(keys, _delete_outside_lease)
        self._expiring: set[str] | None = set()
        """If this saver has no TTL, the threads with a TTL that it has loaded, or None if there were too many. Saving
        to such a thread removes its TTL."""

    # --- key names

    def _thread(self, thread: str) -> str:
        return f"{part(thread)}:"

    def _head(self, thread: str, namespace: str) -> str:
        return f"{self._thread(thread)}h:{part(namespace)}"

    def _step(self, place: StepPlace) -> str:
        return f"{self._thread(place.thread)}s:{part(place.namespace)}:{place.id}"

    def _value(self, thread: str, namespace: str, channel: str, version: Version) -> str:
        return f"{self._thread(thread)}v:{part(namespace)}:{part(channel)}:{version}"

    def _value_names(self, step: CheckpointStep) -> dict[str, str]:
        """Maps each channel of a checkpoint to the key under which its value is stored."""
        return {
            channel: self._value(step.thread, step.namespace, channel, version)
            for channel, version in step.held.items()
        }

    def _kind(self, name: str) -> str:
        return (*name.split(":", 2), "")[1]

    def _writes_name(self, step: str) -> str:
        """Returns the key of a checkpoint's pending writes, given the key of the checkpoint."""
        thread, _, rest = step.split(":", 2)
        return f"{thread}:w:{rest}"

    # --- writing

    async def put(
        self,
        place: StepPlace,
        step: CheckpointStep,
        values: Mapping[str, Typed],
        all_values: Callable[[], Mapping[str, Typed]],
        needs_parent: bool,
    ) -> None:
        """Stores a checkpoint and the channel values that changed in it.

        Args:
            all_values: returns all channel values, for when the earlier ones may have expired.
            needs_parent: the checkpoint has delta channels that are rebuilt from its ancestors.
        """
        floor = ""
        if self._keys.ttl_seconds:
            lease, has_parent = await self._lease_for(place, step.parent, needs_parent)
            step = msgspec.structs.replace(step, lease=lease.id)
            floor = lease.floor
            values = values if has_parent else all_values()
        else:
            expiring = self._expiring
            if expiring is None or place.thread in expiring:
                await self._leases.persist(self._thread(place.thread))
                if expiring is not None:
                    expiring.discard(place.thread)
        await self._keys.put_many(self._items(place, step, values))
        await self._advance(self._head(place.thread, place.namespace), place.id.encode(), floor.encode())

    async def put_copies(
        self, copies: Sequence[tuple[StepPlace, CheckpointStep, Mapping[str, Typed], Sequence[Write]]]
    ) -> None:
        """Stores checkpoints with their new channel values and pending writes, without moving any head."""
        items: dict[str, bytes] = {}
        leases = {thread: await self._copy_lease(thread) for thread in {place.thread for place, *_ in copies}}
        for place, step, values, _ in copies:
            items |= self._items(place, msgspec.structs.replace(step, lease=leases[place.thread].id), values)
        await self._keys.put_many(items)
        await all_of(self.put_writes(place, writes) for place, _, _, writes in copies if writes)

    async def publish(self, place: StepPlace) -> None:
        """Makes a stored checkpoint the head of its thread and namespace, unless the head is newer."""
        floor = (await self._copy_lease(place.thread)).floor
        await self._advance(self._head(place.thread, place.namespace), place.id.encode(), floor.encode())

    def _items(self, place: StepPlace, step: CheckpointStep, values: Mapping[str, Typed]) -> dict[str, bytes]:
        items = {
            self._value(place.thread, place.namespace, channel, step.held[channel]): _encode(value)
            for channel, value in values.items()
        }
        return {**items, self._step(place): _encode(step)}

    async def _advance(self, head: str, checkpoint: bytes, floor: bytes) -> None:
        """Sets the key `head`, which holds the id of the newest checkpoint, to `checkpoint` unless it has a newer id.
        An id at or below the lease's `floor` belongs to an expired thread, and is always replaced."""

        def moved(old: bytes | None) -> bytes:
            return max(old, checkpoint) if old and old > floor else checkpoint

        await self._keys.update(head, moved)

    async def put_writes(self, place: StepPlace, writes: Iterable[Write]) -> None:
        await self._writes.add(self._writes_name(self._step(place)), writes)

    # --- expiry

    async def _lease_for(self, place: StepPlace, parent: str | None, needs_parent: bool) -> tuple[Lease, bool]:
        """Returns the thread's lease under which to store a checkpoint, and whether the channel values of the
        checkpoint's parent are certainly stored. Raises InvalidRequest if the checkpoint needs a parent that has
        expired."""
        thread = self._thread(place.thread)
        markers, entry = await read_lease_and_entry(self._keys, thread, self._step(place._replace(id=parent or "")))
        written_under = None if entry is None or parent is None else _step(entry.value).lease
        lease = markers.lease or markers.intact
        has_parent = lease is not None and written_under is not None and lease.covers(parent or "", written_under)
        adopts = lease is None and written_under == ""
        has_history = has_parent or adopts or (markers.lease and entry is None)
        if needs_parent and parent is not None and not has_history:
            raise InvalidRequest(
                f"thread {place.thread!r} expired or was deleted during the run, with the history of its delta "
                "channels; no checkpoint was written"
            )
        # A subgraph's first checkpoint has no parent, although its run may continue the thread.
        starts_subgraph = parent is None and place.namespace
        if lease is not None and (markers.lease or has_parent or starts_subgraph):
            await self._leases.keep(thread, lease, markers)
            return lease, has_parent
        floor = "" if adopts else max(await self._ids(place.thread), default="")
        if floor and lease is None and await self.find(place.thread, "", None):
            floor = ""
            adopts = True
        return await self._leases.start(thread, floor, adopts=adopts), False

    async def _copy_lease(self, thread: str) -> Lease:
        """Returns the lease under which to store the checkpoints that are copied to a thread. If the saver has no TTL,
        the whole thread becomes permanent, like the copies."""
        if not self._keys.ttl_seconds:
            if await self._keys.exists(f"{self._thread(thread)}e"):
                await self._leases.persist(self._thread(thread))
            return Lease("")
        return (await self._lease_for(StepPlace(thread, "", ""), None, False))[0]

    async def _unexpired_predicate(self, thread: str) -> Callable[[str, str], bool]:
        """Returns a predicate that takes the ids of a checkpoint and its lease, and returns False if the checkpoint has
        expired. Call this after reading the checkpoint: if the lease still exists now, all of the thread's keys existed
        then."""
        markers, head = await read_lease_and_entry(self._keys, self._thread(thread), self._head(thread, ""))
        if markers.lease is not None:
            return markers.lease.covers
        lapsed = has_lapsed(head, min(self._keys.now_ms()))
        return lambda _, written_under: not written_under and not lapsed

    async def _unexpired_steps(self, steps: Mapping[str, CheckpointStep]) -> set[str]:
        """Returns the names of those steps that have not expired."""
        threads = [*{step.thread for step in steps.values() if step.lease or self._keys.ttl_seconds}]
        shows = dict(zip(threads, await all_of(map(self._unexpired_predicate, threads)), strict=True))
        return {
            name
            for name, step in steps.items()
            if step.thread not in shows or shows[step.thread](_id(name), step.lease)
        }

    # --- reading

    async def ids(self, thread: str) -> set[str]:
        """Returns the ids of a thread's checkpoints in all namespaces."""
        return {
            _id(name) async for steps in self._steps_by_namespace(thread) for name in await self._unexpired_steps(steps)
        }

    async def _ids(self, thread: str) -> set[str]:
        """Like `ids`, but includes expired checkpoints."""
        return {_id(name) async for name in self._keys.iterate_keys(f"{self._thread(thread)}s:")}

    async def find(self, thread: str, namespace: str, checkpoint: str | None) -> Found | None:
        """Returns a checkpoint, by default the newest. Raises StorageCorrupt."""
        place = StepPlace(thread, namespace, checkpoint or "")
        for _ in range(READS_MAX):
            if checkpoint is None:
                newest = await self._keys.get(self._head(thread, namespace))
                if newest is None:
                    return None
                place = place._replace(id=newest.decode())
            steps = await self._read([self._step(place)])
            if found := await self._load_values(steps):
                if found[0].step.lease and not self._keys.ttl_seconds and self._expiring is not None:
                    self._expiring.add(thread)
                    if len(self._expiring) > EXPIRING_THREADS_MAX:
                        self._expiring = None
                return found[0]
            if not steps and checkpoint is not None:
                return None
            if steps and not await self._unexpired_steps({name: step for name, (step, _) in steps.items()}):
                return None
        if not steps:
            markers, head = await read_lease_and_entry(self._keys, self._thread(thread), self._head(thread, namespace))
            if head is None or (head.expires_ms and markers.lease is None):  # The head has outlived its step.
                return None
        if await self._was_deleted(place, steps):
            if self._keys.ttl_seconds or any(step.lease for step, _ in steps.values()):
                return None  # The missing values may have expired, so the rest must not be shown.
            return next(iter(await self._load_values(steps, allow_missing=True)), None)
        raise StorageCorrupt(
            f"values of checkpoint {place.id} of thread {thread!r} are missing: if it was being pruned or deleted, "
            "repeat that call; otherwise delete the thread"
        )

    async def _was_deleted(self, place: StepPlace, steps: Mapping[str, tuple[CheckpointStep, list[Write]]]) -> bool:
        """Returns whether a checkpoint's data is missing because its thread was deleted, and not because of data loss.
        An agent that keeps running after the delete writes checkpoints whose ancestors no longer exist."""
        if not steps:
            return not [name async for name in self._keys.iterate_keys(self._step(place._replace(id="")))]
        [(step, _)] = steps.values()
        for _ in range(PARENTS_MAX):
            if step.parent is None:
                return False
            value = await self._keys.get(self._step(place._replace(id=step.parent)))
            if value is None:
                return True
            step = _step(value)
        return False

    async def history(self, place: StepPlace, channels: Collection[str]) -> History:
        """Returns the history of delta channels before a checkpoint, by default the newest. Raises InvalidRequest if
        the thread has expired since the checkpoint was loaded."""
        if not place.id:
            place = place._replace(id=(await self._keys.get(self._head(place.thread, place.namespace)) or b"").decode())
        under = self._step(place._replace(id=""))
        target: CheckpointStep | None = None
        missing = frozenset(channels)
        seeds = dict[str, str]()
        wanted: dict[str, frozenset[str]] = {}
        known: dict[str, bytes] = {}
        id: str | None = place.id
        count = FIRST_SCAN_ANCESTORS
        while id and missing and id not in wanted:
            if under + id not in known:  # Ancestors are usually the preceding keys, so one scan reads many.
                pages = self._keys.iterate_stored(under, end=f"{under}{id}\0", page_size=count, reverse=True)
                known = await _first_entries(pages)
                count = min(SCAN_LIMIT_MAX, 4 * count)
            value = known.get(under + id)
            value = await self._keys.get(under + id) if value and value.startswith(MARK) else value
            if value is None:
                break
            step = _step(value)
            if target is None:
                target = step
            else:
                wanted[id] = missing
                if not missing.isdisjoint(step.held):
                    seeds |= {channel: name for channel, name in self._value_names(step).items() if channel in missing}
                    missing = missing.difference(step.held)
            id = step.parent
        writes: list[tuple[StepPlace, list[tuple[Write, Typed]]]] = []
        ids = [*reversed(wanted)]
        under = self._writes_name(under)
        for first in range(0, len(ids), SCAN_LIMIT_MAX):
            stored = await self._keys.get_many([under + id for id in ids[first : first + SCAN_LIMIT_MAX]])
            lists = {
                name: [
                    each
                    for each in opened(value)
                    if each.channel in wanted[_id(name)] or each.channel == PAGE_LINK_CHANNEL
                ]
                for name, value in stored.items()
                if value
            }
            for name, some in (await self._writes.load(lists)).items():
                if some := [each for each in some if each[0].channel in wanted[_id(name)]]:
                    writes.append((StepPlace(place.thread, place.namespace, _id(name)), some))
        stored = await self._keys.get_many(seeds.values())
        if target is not None and not await self._unexpired_steps({self._step(place): target}):
            raise InvalidRequest(f"thread {place.thread!r} expired or was deleted while it was being loaded")
        return History({channel: typed(value) for channel, name in seeds.items() if (value := stored[name])}, writes)

    async def iterate(
        self,
        thread: str | None,
        namespace: str | None,
        checkpoint: str | None,
        before: str | None,
        limit: int | None,
        wanted: Callable[[CheckpointStep], bool],
    ) -> AsyncIterator[Found]:
        """Yields the matching checkpoints, newest first."""
        left = limit
        async for names in _batches(
            self._names(thread, namespace, checkpoint, before), min(BATCH_SIZE, limit or BATCH_SIZE)
        ):
            steps = {name: each for name, each in (await self._read(names)).items() if wanted(each[0])}
            for found in await self._load_values(steps):
                if left is not None:
                    if left <= 0:
                        return
                    left -= 1
                yield found
            if left == 0:
                return

    async def _names(
        self, thread: str | None, namespace: str | None, checkpoint: str | None, before: str | None
    ) -> AsyncIterator[str]:
        """Yields the key names of the matching checkpoints, newest first."""
        if thread is not None and namespace is not None:
            first = self._step(StepPlace(thread, namespace, ""))
            if checkpoint is not None:
                names = [first + checkpoint]
            else:
                start, end = (first, first + before) if before else (None, None)
                under = "" if before else first
                async for name in self._keys.iterate_keys(under, start=start, end=end, page_size=PAGE, reverse=True):
                    yield name
                return
        else:
            under = "" if thread is None else f"{self._thread(thread)}s:"
            names = [name async for name in self._keys.iterate_keys(under) if self._kind(name) == "s"]
        for name in sorted(names, key=_id, reverse=True):
            if checkpoint is not None and _id(name) != checkpoint:
                continue
            if before is None or _id(name) < before:
                yield name

    async def _read(self, names: Iterable[str]) -> dict[str, tuple[CheckpointStep, list[Write]]]:
        """Returns those of the named checkpoints that exist, without channel values but with their pending writes, by
        key name."""
        both = {name: self._writes_name(name) for name in names}
        stored = await self._keys.get_many([*both, *both.values()])
        steps = {name: _step(value) for name in both if (value := stored[name]) is not None}
        found = {}
        for name, step in steps.items():
            if self._is_own(name, step):
                writes = stored[both[name]]
                found[name] = step, opened(writes) if writes else []
        return found

    async def _load_values(
        self, steps: Mapping[str, tuple[CheckpointStep, list[Write]]], allow_missing: bool = False
    ) -> list[Found]:
        """Loads the channel values and pending writes of these checkpoints, and skips expired ones. A checkpoint with
        missing values is being deleted or was left by a crashed writer, and is skipped unless `allow_missing`."""
        values = {name: self._value_names(step) for name, (step, _) in steps.items()}
        wanted = {value for each in values.values() for value in each.values()}
        stored = {key: typed(value) for key, value in (await self._keys.get_many(wanted)).items() if value}
        written = await self._writes.load({self._writes_name(name): writes for name, (_, writes) in steps.items()})
        unexpired = await self._unexpired_steps({name: step for name, (step, _) in steps.items()})
        return [
            Found(
                StepPlace(step.thread, step.namespace, _id(name)),
                step,
                {channel: stored[value] for channel, value in values[name].items() if value in stored},
                written[self._writes_name(name)],
            )
            for name, (step, _) in steps.items()
            if name in unexpired and (allow_missing or stored.keys() >= {*values[name].values()})
        ]

    # --- deleting and copying

    async def delete_thread(self, thread: str) -> None:
        await self._keys.delete_prefix(self._thread(thread))  # Deletes in key order, so the lease and heads go first.

    async def copy_thread(self, source: str, target: str) -> None:
        """Copies all checkpoints of a LangGraph thread to another thread. The pointers to the newest checkpoints are
        written last, so that they never reference missing data."""
        old = self._thread(source)
        new = self._thread(target)
        heads = {}
        shows = await self._unexpired_predicate(source)
        lease: Lease | None = None
        copied: dict[str, str] = {}
        async for page in self._keys.iterate_stored(old):
            stored = {entry.key: entry.value for entry in page if self._kind(entry.key) not in LEASE_KEY_SUFFIXES}
            for name, value in [*stored.items()]:
                if value.startswith(MARK):
                    stored[name] = value = await self._keys.get(name) or b""
                if self._kind(name) == "h":
                    heads[name] = stored.pop(name)
                elif self._kind(name) == "s" and value:
                    step = _step(value)
                    if not shows(_id(name), step.lease):
                        del stored[name]
                        continue
                    lease = lease or await self._copy_lease(target)
                    stored[name] = _encode(msgspec.structs.replace(step, thread=target, lease=lease.id))
                    copied[name] = step.lease
            if copied:  # Steps come before their values.
                await self._keys.put_many({new + name[len(old) :]: value for name, value in stored.items() if value})
        shows = await self._unexpired_predicate(source)
        if not all(shows(_id(name), written_under) for name, written_under in copied.items()):
            ids = {*map(_id, copied)}
            await self.drop(target, lambda steps: steps.keys() & ids)
            raise InvalidRequest(f"thread {source!r} expired or was deleted while it was being copied")
        for name, newest in heads.items():
            if lease and f"{old}s{name[len(old) + 1 :]}:{newest.decode()}" in copied:
                await self._advance(new + name[len(old) :], newest, lease.floor.encode())

    async def drop(self, thread: str | None, chosen: Callable[[Mapping[str, CheckpointStep]], Iterable[str]]) -> None:
        """Deletes selected checkpoints of one thread, or of all threads if `thread` is None. `chosen` receives the
        checkpoints of one thread and namespace by id, and returns the ids to delete."""
        async for steps in self._steps_by_namespace(thread):
            await self.drop_among(steps, {*chosen({_id(name): step for name, step in steps.items()})})

    async def prune(self, thread: str, chosen: Callable[[Mapping[str, CheckpointStep]], Iterable[str]]) -> None:
        """Like `drop`, but `chosen` receives only the checkpoints up to the head, the newest one that was saved
        completely. Later ones are still being saved, or their writer has died."""
        async for steps in self._steps_by_namespace(thread):
            head = (await self._keys.get(self._head(thread, next(iter(steps.values())).namespace)) or b"").decode()
            saved = {_id(name): step for name, step in steps.items() if _id(name) <= head}
            last = head if head in saved else await self._newest_complete(saved)  # The head has moved since the scan.
            if last is not None:
                await self.drop_among(steps, {*chosen({id: step for id, step in saved.items() if id <= last})})

    async def _newest_complete(self, steps: Mapping[str, CheckpointStep]) -> str | None:
        """Given checkpoints by id, returns the id of the newest whose channel values are all stored."""
        for id in sorted(steps, reverse=True):
            if all(await all_of(map(self._keys.exists, self._value_names(steps[id]).values()))):
                return id
        return None

    def _steps_by_namespace(self, thread: str | None) -> AsyncIterator[dict[str, CheckpointStep]]:
        return self.steps_under("" if thread is None else f"{self._thread(thread)}s:")

    async def steps_under(self, under: str) -> AsyncIterator[dict[str, CheckpointStep]]:
        """Yields the steps of each thread and namespace, by name."""
        steps: dict[str, CheckpointStep] = {}
        last = ""
        async for names in _batches((n async for n in self._keys.iterate_keys(under) if self._kind(n) == "s"), PAGE):
            stored = await self._keys.get_many(names)
            for name in names:
                value = stored[name]
                if value is None:
                    continue
                step = _step(value)
                if not self._is_own(name, step):
                    continue
                group = name.rpartition(":")[0]
                if group != last and steps:
                    yield steps
                    steps = {}
                steps[name] = step
                last = group
        if steps:
            yield steps

    def _is_own(self, name: str, step: CheckpointStep) -> bool:
        """Returns whether a stored checkpoint belongs to this saver, rather than to one whose prefix starts with this
        saver's."""
        return self._step(StepPlace(step.thread, step.namespace, _id(name))) == name

    async def drop_among(self, steps: Mapping[str, CheckpointStep], gone: set[str]) -> None:
        """Deletes the checkpoints whose ids are in `gone`, and the channel values that no remaining checkpoint
        references. `steps` are all checkpoints of one thread and namespace."""
        if not gone:
            return
        some = next(iter(steps.values()))
        head = self._head(some.thread, some.namespace)
        if (await self._keys.get(head) or b"").decode() in gone:
            newest = await self._newest_complete({_id(name): steps[name] for name in steps if _id(name) not in gone})

            def moved(old: bytes | None) -> bytes | None:
                if old is None or old.decode() not in gone:
                    return old
                return None if newest is None else newest.encode()

            await self._keys.update(head, moved)
        unused = set[str]()
        needed = set[str]()
        for name, step in steps.items():
            (unused if _id(name) in gone else needed).update(self._value_names(step).values())
        unused -= needed
        # These deletes scan the values, a page at a time, because deleting a large value needs its manifest.
        values = f"{self._thread(some.thread)}v:{part(some.namespace)}:"
        checkpoints = self._step(StepPlace(some.thread, some.namespace, ""))
        writes = self._writes_name(checkpoints)
        await self._keys.delete_prefix(values, only=unused.__contains__)
        await self._keys.delete_prefix(writes, only=lambda name: name[len(writes) :].partition(":")[0] in gone)
        # The checkpoints go last, because a repeated call needs them to find the rest.
        await self._keys.delete_prefix(checkpoints, only=lambda name: name in steps and _id(name) in gone)


async def _delete_outside_lease(keys: OwnKeys, thread: str, lease: Lease) -> None:
    """Deletes the checkpoints under the prefix `thread` that do not belong to `lease`.

    An expired thread with the same id has left them behind.
    """
    steps = Steps(keys)
    async for some in steps.steps_under(f"{thread}s:"):
        gone = {_id(name) for name, step in some.items() if not lease.covers(_id(name), step.lease)}
        await steps.drop_among(some, gone)


async def _first_entries(pages: AsyncGenerator[list[Entry], None]) -> dict[str, bytes]:
    """Returns the values of the first page that has any, by name."""
    async with aclosing(pages):
        async for page in pages:
            if page:
                return {entry.key: entry.value for entry in page}
    return {}


def _id(step: str) -> str:
    return step.rpartition(":")[2]


async def _batches(names: AsyncIterator[str], size: int) -> AsyncIterator[list[str]]:
    some: list[str] = []
    async for name in names:
        some.append(name)
        if len(some) == size:
            yield some
            some = []
    if some:
        yield some

"""The storage layout of LangGraph checkpoints.

Keys under the prefix, with colons and long names escaped:

    THREAD:h:NAMESPACE                     the head: the id of the newest checkpoint
    THREAD:s:NAMESPACE:ID                  a step: a checkpoint without its channel values
    THREAD:v:NAMESPACE:CHANNEL:VERSION     a channel value, shared by later steps until it changes
    THREAD:w:NAMESPACE:ID                  the checkpoint's pending writes (integrations/langgraph/writes.py)
    THREAD:w:NAMESPACE:ID:HASH             a large pending write
    THREAD:l                               marks that the thread's TTL was renewed recently

Steps and values are immutable. One batch stores them, and a conditional write then advances the head. A copy made in
key order therefore contains everything that its heads reference.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from itertools import groupby, islice
from typing import NamedTuple, TypeAlias

import msgspec

from agi.core.dht.errors import StorageCorrupt
from agi.core.dht.integrations.keyspace import OwnKeys
from agi.core.dht.integrations.langgraph.writes import Typed, Write, WriteLists, opened
from agi.core.dht.parts.escaping import part

Version: TypeAlias = str | int | float

BATCH_SIZE = 16
"""How many checkpoints are read per request when listing them."""
PAGE = 128
PARENTS_MAX = 1000
"""How many ancestors of a checkpoint with missing channel values are checked, to tell a deleted thread from data
loss."""
RENEWED_AFTER = 0.5
"""The fraction of a LangGraph thread's TTL after which a new checkpoint renews the TTL of all its keys. The keys' TTL
is longer by the same fraction, so that they never expire early."""
READS_MAX = 4
"""How many times reading a checkpoint is attempted if its keys are missing, as they are during a concurrent delete."""


class StepPlace(NamedTuple):
    """The thread, namespace and id that identify a checkpoint."""

    thread: str
    namespace: str
    id: str


class CheckpointStep(msgspec.Struct, array_like=True, frozen=True):
    """A checkpoint without its channel values. `held` maps each non-empty channel to its version."""

    thread: str
    namespace: str
    checkpoint: Typed
    metadata: Typed
    parent: str | None
    held: dict[str, Version]


class Found(NamedTuple):
    """A checkpoint together with its channel values and pending writes."""

    place: StepPlace
    step: CheckpointStep
    values: dict[str, Typed]
    writes: list[tuple[Write, Typed]]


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
_typed = msgspec.msgpack.Decoder(Typed).decode
_step = msgspec.msgpack.Decoder(CheckpointStep).decode


class Steps:
    """Reads and writes the checkpoints of one saver."""

    def __init__(self, keys: OwnKeys) -> None:
        self._keys = keys
        self._writes = WriteLists(keys)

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

    async def put(self, place: StepPlace, step: CheckpointStep, values: Mapping[str, Typed]) -> None:
        """Stores a checkpoint and the channel values that changed in it."""
        await self._renew_ttl(place.thread)
        await self._keys.put_many(self._items(place, step, values))
        await self.publish(place)

    async def put_copies(
        self, copies: Sequence[tuple[StepPlace, CheckpointStep, Mapping[str, Typed], Sequence[Write]]]
    ) -> None:
        """Stores checkpoints with their new channel values and pending writes, without moving any head."""
        items: dict[str, bytes] = {}
        for place, step, values, _ in copies:
            items |= self._items(place, step, values)
        await self._keys.put_many(items)
        await asyncio.gather(*(self.put_writes(place, writes) for place, _, _, writes in copies if writes))

    async def publish(self, place: StepPlace) -> None:
        """Makes a stored checkpoint the head of its thread and namespace, unless the head is newer."""
        await self._advance(self._head(place.thread, place.namespace), place.id.encode())

    def _items(self, place: StepPlace, step: CheckpointStep, values: Mapping[str, Typed]) -> dict[str, bytes]:
        items = {
            self._value(place.thread, place.namespace, channel, step.held[channel]): _encode(value)
            for channel, value in values.items()
        }
        return {**items, self._step(place): _encode(step)}

    async def _renew_ttl(self, thread: str) -> None:
        """Renews the TTL of all keys of a LangGraph thread, unless that was done recently. The newest checkpoint may
        still reference the thread's oldest channel values."""
        if not self._keys.ttl_seconds:
            return
        mark = f"{self._thread(thread)}l"
        if await self._keys.get(mark) is None:
            await self._keys.renew(self._thread(thread))
            await self._keys.put_many({mark: b""}, self._keys.ttl_seconds * RENEWED_AFTER / (1 + RENEWED_AFTER))

    async def _advance(self, head: str, checkpoint: bytes) -> None:
        def moved(old: bytes | None) -> bytes:
            return max(old or b"", checkpoint)

        await self._keys.update(head, moved)

    async def put_writes(self, place: StepPlace, writes: Iterable[Write]) -> None:
        await self._writes.add(self._writes_name(self._step(place)), writes)

    # --- reading

    async def ids(self, thread: str) -> set[str]:
        """Returns the ids of a thread's checkpoints in all namespaces."""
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
                return found[0]
            if not steps and checkpoint is not None:
                return None
        if await self._was_deleted(place, steps):
            return next(iter(await self._load_values(steps, allow_missing=True)), None)
        raise StorageCorrupt(f"values of checkpoint {place.id} of thread {thread!r} are missing: delete the thread")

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
            if (checkpoint is None or _id(name) == checkpoint) and (before is None or _id(name) < before):
                yield name

    async def _read(self, names: Iterable[str]) -> dict[str, tuple[CheckpointStep, list[Write]]]:
        """Returns those of the named checkpoints that exist, without channel values but with their pending writes, by
        key name."""
        both = {name: self._writes_name(name) for name in names}
        held = await self._keys.get_many([*both, *both.values()])
        steps = {name: _step(value) for name in both if (value := held[name]) is not None}
        return {
            name: (step, opened(writes) if (writes := held[both[name]]) else [])
            for name, step in steps.items()
            if self._step(StepPlace(step.thread, step.namespace, _id(name))) == name  # Skip other prefixes.
        }

    async def _load_values(
        self, steps: Mapping[str, tuple[CheckpointStep, list[Write]]], allow_missing: bool = False
    ) -> list[Found]:
        """Loads the channel values and pending writes of these checkpoints. A checkpoint with missing values is being
        deleted or was left by a crashed writer, and is skipped unless `allow_missing` is set."""
        values = {name: self._value_names(step) for name, (step, _) in steps.items()}
        large = [
            f"{self._writes_name(name)}:{each.hash}"
            for name, (_, writes) in steps.items()
            for each in writes
            if each.hash
        ]
        wanted = {value for each in values.values() for value in each.values()}
        held = {key: _typed(value) for key, value in (await self._keys.get_many([*wanted, *large])).items() if value}
        found = []
        for name, (step, writes) in steps.items():
            if allow_missing or held.keys() >= {*values[name].values()}:
                written = [(each, each.value or held.get(f"{self._writes_name(name)}:{each.hash}")) for each in writes]
                found.append(
                    Found(
                        StepPlace(step.thread, step.namespace, _id(name)),
                        step,
                        {channel: held[value] for channel, value in values[name].items() if value in held},
                        [(write, value) for write, value in written if value is not None],
                    )
                )
        return found

    # --- deleting and copying

    async def delete_thread(self, thread: str) -> None:
        await self._keys.delete_prefix(self._thread(thread))  # Deletes in key order, so the heads go first.

    async def copy_thread(self, source: str, target: str) -> None:
        """Copies all checkpoints of a LangGraph thread to another thread. The pointers to the newest checkpoints are
        written last, so that they never reference missing data."""
        old, new, heads = self._thread(source), self._thread(target), {}
        async for names in _batches(self._keys.iterate_keys(old), BATCH_SIZE):
            held = {
                new + name[len(old) :]: value for name, value in (await self._keys.get_many(names)).items() if value
            }
            for name in [*held]:
                if self._kind(name) == "l":
                    del held[name]  # The copy has its own renewal schedule.
                elif self._kind(name) == "h":
                    heads[name] = held.pop(name)
                elif self._kind(name) == "s":
                    held[name] = _encode(msgspec.structs.replace(_step(held[name]), thread=target))
            await self._keys.put_many(held)
        for name, newest in heads.items():
            await self._advance(name, newest)

    async def drop(self, thread: str | None, chosen: Callable[[Mapping[str, CheckpointStep]], Iterable[str]]) -> None:
        """Deletes selected checkpoints of one thread, or of all threads if `thread` is None. `chosen` receives the
        checkpoints of one thread and namespace by id, and returns the ids to delete."""
        under = "" if thread is None else f"{self._thread(thread)}s:"
        names = [name async for name in self._keys.iterate_keys(under) if self._kind(name) == "s"]
        for _, group in groupby(names, lambda name: name.rpartition(":")[0]):
            steps: dict[str, tuple[CheckpointStep, list[Write]]] = {}
            while some := [*islice(group, BATCH_SIZE)]:
                steps |= await self._read(some)
            gone = {*chosen({_id(name): step for name, (step, _) in steps.items()})}
            if gone:
                await self._drop(steps, gone)

    async def _drop(self, steps: Mapping[str, tuple[CheckpointStep, list[Write]]], gone: set[str]) -> None:
        """Deletes the checkpoints whose ids are in `gone`, and the channel values that no remaining checkpoint
        references. `steps` are all checkpoints of one thread and namespace."""
        some = next(iter(steps.values()))[0]
        newest = max((_id(name) for name in steps if _id(name) not in gone), default="").encode() or None

        def moved(head: bytes | None) -> bytes | None:
            return newest if head is not None and head.decode() in gone else head

        await self._keys.update(self._head(some.thread, some.namespace), moved)
        names, needed = set(), set()
        for name, (step, writes) in steps.items():
            if _id(name) in gone:
                written = self._writes_name(name)
                names |= {name, written, *self._value_names(step).values()}
                names |= {f"{written}:{write.hash}" for write in writes if write.hash}
            else:
                needed |= {*self._value_names(step).values()}
        await self._keys.delete_many(names - needed)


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

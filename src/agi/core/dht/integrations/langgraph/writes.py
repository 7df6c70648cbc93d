"""Pending writes: the task outputs since a checkpoint, from which LangGraph resumes an unfinished step.

All writes of a step are stored in one list under one key. A step may have thousands of concurrent tasks, so writes that
arrive while this process is updating the list are batched into the next update.

A long list is moved to an immutable page, and starts again with a link to that page. The pages thus form a linked list,
and the cost of an update does not depend on the number of writes.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import Iterable, Mapping
from typing import TypeAlias
from weakref import WeakValueDictionary

import msgspec

from agi.core.dht.integrations.keyspace import OwnKeys
from agi.core.dht.runtime.decoders import msgpack_decoder

Typed: TypeAlias = tuple[str, bytes]
"""The output of a LangGraph serializer: a type name and the bytes."""

LIST_BYTES = 64 * 1024
"""The size limit of the key that holds a checkpoint's pending writes. Beyond it, values larger than TINY_BYTES are
stored under their own keys."""
TINY_BYTES = 256
FIRST_PAGE_WRITES = 1000
PAGE_WRITES = 64
"""A list is moved to a page when it has more writes than this. Most steps never need a first page."""
PAGE_LINK_CHANNEL = "agi.dht.writes"
"""The channel name of a link to a page, and also the page's type name."""


class Write(msgspec.Struct, array_like=True, frozen=True):
    """One output of a LangGraph task, saved before the next checkpoint so that a resumed run need not repeat the task.
    If the value is stored under a separate key, `value` is None and `hash` identifies that key."""

    task: str
    index: int
    channel: str
    path: str
    value: Typed | None
    hash: str = ""


_encode = msgspec.msgpack.Encoder().encode
opened = msgpack_decoder(list[Write])
typed = msgpack_decoder(Typed)


class _ListFull(Exception):
    """Signals that a checkpoint's list of pending writes has no room for these values, so they must be stored under
    their own keys."""


class WriteLists:
    """Appends task outputs (pending writes) to the list stored for each checkpoint, combining concurrent appends into
    one write."""

    def __init__(self, keys: OwnKeys) -> None:
        self._keys = keys
        self._next: dict[tuple[int, str], tuple[list[Write], asyncio.Task[None]]] = {}
        """The next update of each list, with the writes that it will add. Keyed by process id too, because a forked
        process runs its own updates."""
        self._locks: WeakValueDictionary[tuple[int, str], asyncio.Lock] = WeakValueDictionary()

    async def add(self, key: str, writes: Iterable[Write]) -> None:
        """Adds a task's outputs to the list of pending writes stored at `key`. If the task is retried, its original
        outputs are kept, except that errors and interrupts (which have negative indexes) are replaced."""
        name = os.getpid(), key
        if name not in self._next or self._next[name][1].done():  # Closing the client cancels the task.
            added: list[Write] = []
            self._next[name] = added, asyncio.create_task(self._change(name, added))
        added, change = self._next[name]
        added += writes
        await asyncio.shield(change)

    async def _change(self, name: tuple[int, str], new: list[Write]) -> None:
        async with self._locks.setdefault(name, asyncio.Lock()):
            del self._next[name]
            key = name[1]
            for first in range(0, len(new), FIRST_PAGE_WRITES):
                some = new[first : first + FIRST_PAGE_WRITES]
                try:
                    await self._merge(key, some)
                except _ListFull:
                    await self._merge(key, await self._offload_large(key, some))

    async def _merge(self, key: str, new: list[Write]) -> None:
        is_long = False

        def merged(old: bytes | None) -> bytes:
            nonlocal is_long
            writes = _deduplicated([*opened(old), *new] if old else new)
            value = _encode(writes)
            if len(value) > LIST_BYTES and any(map(_is_large, new)):
                raise _ListFull
            is_long = len(writes) > (PAGE_WRITES if _is_paged(writes) else FIRST_PAGE_WRITES)
            return value

        value = await self._keys.update(key, merged)
        if is_long and value is not None:
            await self._move_to_page(key, value)

    async def _move_to_page(self, key: str, value: bytes) -> None:
        """Shortens a list of writes: stores `value`, an earlier state of the list, under a key of its own (a page), and
        replaces those writes in the list with a link to the page."""
        page = _encode((PAGE_LINK_CHANNEL, value))
        moved = opened(value)
        link = Write(PAGE_LINK_CHANNEL, 0, PAGE_LINK_CHANNEL, "", None, hashlib.sha256(page).hexdigest())
        await self._keys.put_many({f"{key}:{link.hash}": page})

        def linked(old: bytes | None) -> bytes | None:
            writes = opened(old) if old else []
            return _encode([link, *writes[len(moved) :]]) if writes[: len(moved)] == moved else old

        await self._keys.update(key, linked)

    async def load(self, lists: Mapping[str, list[Write]]) -> dict[str, list[tuple[Write, Typed]]]:
        """Returns the writes of these stored lists with their values, by key. Omits writes that are being deleted."""
        stored: dict[str, bytes | None] = {}
        whole = {**lists}
        for key, writes in lists.items():
            if _is_paged(writes):  # One scan instead of a round trip for each page.
                stored |= {entry.key: entry.value async for entry in self._keys.iterate_entries(f"{key}:")}
                pages = [writes]
                while _is_paged(pages[-1]):
                    page = stored.get(f"{key}:{pages[-1][0].hash}")
                    if not page:
                        break
                    pages.append(opened(typed(page)[1]))
                whole[key] = _deduplicated(
                    each for page in reversed(pages) for each in page if each.channel != PAGE_LINK_CHANNEL
                )
        large = {f"{key}:{each.hash}" for key, writes in whole.items() for each in writes if each.hash}
        stored |= await self._keys.get_many(sorted(large - stored.keys()))

        def value_of(key: str, write: Write) -> Typed | None:
            value = stored[f"{key}:{write.hash}"]
            return typed(value) if value else None

        return {
            key: [(each, value) for each in writes if (value := each.value or value_of(key, each))]
            for key, writes in whole.items()
        }

    async def _offload_large(self, key: str, writes: list[Write]) -> list[Write]:
        """Stores large values under their own keys, and returns the entries for the list."""
        items = {}
        left = []
        for write in writes:
            if _is_large(write):
                value = _encode(write.value)
                write = msgspec.structs.replace(write, value=None, hash=hashlib.sha256(value).hexdigest())
                items[f"{key}:{write.hash}"] = value
            left.append(write)
        await self._keys.put_many(items)
        return left


def _is_large(write: Write) -> bool:
    return write.value is not None and len(write.value[1]) > TINY_BYTES


def _is_paged(writes: list[Write]) -> bool:
    return bool(writes) and writes[0].channel == PAGE_LINK_CHANNEL


def _deduplicated(writes: Iterable[Write]) -> list[Write]:
    """Keeps the first of the writes with the same task and index, or the last if the index is negative."""
    stored: dict[tuple[str, int], Write] = {}
    for each in writes:
        if each.index < 0 or (each.task, each.index) not in stored:
            stored[each.task, each.index] = each
    return [*stored.values()]

"""Pending writes: the task outputs since a checkpoint, from which LangGraph resumes an unfinished step.

All writes of a step are stored in one list under one key. A step may have thousands of concurrent tasks, so writes that
arrive while this process is updating the list are batched into the next update.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import Iterable
from typing import TypeAlias
from weakref import WeakValueDictionary

import msgspec

from agi.core.dht.integrations.keyspace import OwnKeys

Typed: TypeAlias = tuple[str, bytes]
"""The output of a LangGraph serializer: a type name and the bytes."""

LIST_BYTES = 64 * 1024
"""The size limit of the key that holds a checkpoint's pending writes. Beyond it, values larger than TINY_BYTES are
stored under their own keys."""
TINY_BYTES = 256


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
opened = msgspec.msgpack.Decoder(list[Write]).decode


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
            try:
                await self._merge(key, new)
            except _ListFull:
                await self._merge(key, await self._offload_large(key, new))

    async def _merge(self, key: str, new: list[Write]) -> None:
        def merged(old: bytes | None) -> bytes:
            held = {(each.task, each.index): each for each in opened(old)} if old else {}
            for each in new:
                if each.index < 0 or (each.task, each.index) not in held:
                    held[each.task, each.index] = each
            value = _encode([*held.values()])
            if len(value) > LIST_BYTES and any(map(_is_large, new)):
                raise _ListFull
            return value

        await self._keys.update(key, merged)

    async def _offload_large(self, key: str, writes: list[Write]) -> list[Write]:
        """Stores large values under their own keys, and returns the entries for the list."""
        items, left = {}, []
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

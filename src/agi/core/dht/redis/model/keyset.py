"""The keys loaded for one atomic operation, and the registry of multi-key commands.

A single-key command is a function of its item (redis/model/item.py), and a multi-key command is a function of
`LoadedKeys`. It requests all of its keys before it modifies any. If some are not loaded, it raises `KeysMissing` and is
re-run once they are.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from functools import partial
from itertools import chain
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeVar

from agi.core.dht.errors import AccessDenied, StorageCorrupt
from agi.core.dht.parts.redis_trees import TREE_ID_BYTES
from agi.core.dht.redis.model.budget import WorkBudget
from agi.core.dht.redis.model.chunked_list import ChunksMissing, PinnedChunks
from agi.core.dht.redis.model.item import ONE_KEY, Item, Run
from agi.core.dht.redis.model.large_collections import LargeCollection
from agi.core.dht.redis.model.values import STRING_TYPES, name_of, sequences_in
from agi.core.dht.redis.resp.replies import RedisError, memory_of

T = TypeVar("T")
Load: TypeAlias = Callable[[list[str]], Awaitable[None]]
"""A function that reads the named keys from the cluster and adds them to those loaded for an atomic operation."""

ReadChunks: TypeAlias = Callable[[str, list[bytes]], Awaitable[None]]
"""A function that loads the chunks or tree nodes of a value into the cache, given its key and their ids
(redis/model/chunked_list.py)."""

MEMORY_BYTES_MAX = 256 << 20
"""An operation stops once its replies and copies take this much memory. A single one may be of any size."""


class TransactionTooLarge(RedisError):
    """The operation exceeds the size limits of a transaction. Nothing was written."""

    def __init__(self, limit: str, actual: int) -> None:
        self.reason = f"a transaction may {limit} (got {actual})"
        super().__init__(f"ERR {self.reason}, so nothing was written")


class KeysMissing(Exception):  # control flow, not an error
    """Raised when a command needs keys that have not been read yet. The caller loads the keys in `names` and re-runs
    the command."""

    def __init__(self, names: list[str]) -> None:
        super().__init__()
        self.names = names


class KeyRange(Protocol):
    """A range of keys that a transaction has listed (redis/engine/listings.py)."""

    prefix: str
    names: list[str]
    has_changed: bool
    is_flush: bool

    async def is_current(self, written: Mapping[str, bool], may_grow: bool) -> bool: ...


async def _refuse(names: list[str]) -> None:
    raise KeysMissing(names)


class LoadedKeys:
    """In-memory copies of the keys that a multi-key command, MULTI block or script works on. More can be added only if
    `load` is given.

    Attributes:
        now: the current time in milliseconds.
        prefix: the key prefix of the selected Redis database.
        items: the value and expiry of each loaded key, by its name in the cluster.
        publishes: the PUBLISH commands to run after the commit.
        used: the keys that commands have accessed. The outcome does not depend on the other loaded keys.
        listings: the key ranges that commands have listed, or None outside a transaction.
        is_multi: whether the commands are those of a MULTI block.
        has_script: whether a script has run, which may use keys that it did not declare.
        in_thread: whether commands run in a thread, so that a long one delays neither other clients nor its
            transaction's heartbeats.
        budget: the work that commands may still do on the event loop.
        memory: the bytes of the replies and copies that commands have made.
    """

    __slots__ = (
        "_latest",
        "budget",
        "has_script",
        "in_thread",
        "is_multi",
        "items",
        "listings",
        "load",
        "memory",
        "now",
        "prefix",
        "publishes",
        "read",
        "used",
    )

    def __init__(
        self, now: int, prefix: str, items: dict[str, Item], load: Load = _refuse, read: ReadChunks | None = None
    ) -> None:
        self.now = now
        self.prefix = prefix
        self.items = items
        self.load = load
        self.read = read
        self.publishes: list[list[bytes]] = []
        self.used: set[str] = set()
        self.listings: list[KeyRange] | None = None
        self.has_script = self.in_thread = self.is_multi = False
        self.budget = WorkBudget()
        self.memory = 0
        self._latest: list[str] = []
        """The keys of the latest command."""

    async def need(self, names: Collection[str], guessed: Iterable[str] = ()) -> None:
        """Ensures that these keys are loaded, and the `guessed` ones too if they can be read. Raises KeysMissing, or
        the errors of `load`."""
        if more := [name for name in guessed if name not in self.items]:
            with contextlib.suppress(AccessDenied, StorageCorrupt, RedisError):
                await self.need(dict.fromkeys([*names, *more]))
        if missing := [name for name in names if name not in self.items]:
            await self.load(missing)

    async def need_chunks(self, ids: list[bytes]) -> None:
        """Loads the chunks or tree nodes with these ids, which belong to the loaded keys. Raises ChunkGone,
        DHTError."""
        assert self.read is not None
        by_tree: dict[bytes, list[bytes]] = {}
        for each in ids:
            by_tree.setdefault(each[:TREE_ID_BYTES], []).append(each)
        left = set(ids)
        for name in chain(self._latest, self.items):  # Try the latest command's keys first, as there may be thousands.
            value = self.items[name].value
            if isinstance(value, LargeCollection):
                head = value.tree.head
                home = head.home or name
                own = by_tree.pop(head.id, [])
            else:
                home = name
                own = [run.id for runs in sequences_in(value) for run in runs]
            if own := [each for each in dict.fromkeys(own) if each in left]:
                await self.read(home, own)
                left.difference_update(own)
                if not left:
                    return

    def check_memory(self, pending: int = 0) -> None:
        """Raises TransactionTooLarge if no more replies or copies may be made. `pending` are the bytes of those that
        the running command has made so far."""
        if (size := self.memory + pending) > MEMORY_BYTES_MAX:
            raise TransactionTooLarge(f"hold at most {MEMORY_BYTES_MAX} bytes of replies and copies", size)

    def bounded(self, results: Iterable[T]) -> list[T]:
        """Collects the lazily computed parts of one command's result. Raises TransactionTooLarge."""
        found: list[T] = []
        size = 0
        for each in results:
            if found:
                size += memory_of(found[-1])
                self.check_memory(size)
            found.append(each)
        return found

    @property
    def changed(self) -> dict[str, Item]:
        return {name: item for name, item in self.items.items() if item.changed}

    def of(self, *keys: bytes, prefix: str | None = None) -> list[Item]:
        """Returns the loaded value and expiry of each of these Redis keys. Raises KeysMissing if any is not loaded yet,
        and RedisError."""
        names = [name_of(key, self.prefix if prefix is None else prefix) for key in keys]
        if missing := [name for name in names if name not in self.items]:
            raise KeysMissing(missing)
        self.used.update(names)
        self._latest = names
        return [self.items[name] for name in names]


class MultiKeyCommand(NamedTuple):
    """A multi-key command.

    Attributes:
        arity: the number of arguments including the command name. A negative number is a minimum.
        places: the positions of the first and last key in the request, and the step between keys. 0 means no keys, and
            a negative last position counts from the end.
    """

    arity: int
    places: tuple[int, int, int]
    writes: bool
    run: Run


MULTI_KEY: dict[str, MultiKeyCommand] = {}


def multi_key_command(
    arity: int, first: int = 0, last: int = 0, step: int = 0, *, names: str = "", writes: bool = True
) -> Callable[[Run], Run]:
    """Registers a multi-key command under `names`, or by default under the function's name."""

    def add(run: Run) -> Run:
        for name in names.split() or [run.__name__.rstrip("_").upper()]:
            MULTI_KEY[name] = MultiKeyCommand(arity, (first, last, step), writes, run)
        return run

    return add


def perform(loaded: LoadedKeys, title: str, request: list[bytes]) -> Any:
    """Runs a command on the loaded keys. Raises KeysMissing, RedisError."""
    loaded.check_memory()
    command = ONE_KEY.get(title)
    if command is None:
        return MULTI_KEY[title].run(loaded, *request[1:])
    (item,) = loaded.of(request[1])
    if title not in _PADDING_COMMANDS:
        return command.run(item, loaded.now, *request[2:])
    before = _string_size(item)
    reply = command.run(item, loaded.now, *request[2:])
    loaded.memory += _string_size(item) - before
    return reply


_PADDING_COMMANDS = frozenset(("SETRANGE", "SETBIT", "BITFIELD"))
"""The commands that can make a string far longer than their arguments."""


def _string_size(item: Item) -> int:
    return len(item.value) if isinstance(item.value, STRING_TYPES) else 0


async def perform_with(loaded: LoadedKeys, title: str, request: list[bytes]) -> Any:
    """Runs a command, loading any missing keys and chunks on demand. Raises RedisError, OverBudget, and
    the errors of `load`."""
    with PinnedChunks() as pinned:
        while True:
            try:
                if loaded.in_thread:
                    return await asyncio.to_thread(perform, loaded, title, request)
                return loaded.budget.run(partial(perform, loaded, title, request), len(request))
            except KeysMissing as missing:
                await loaded.need(missing.names)
            except ChunksMissing as pieces:
                pinned.add(pieces.ids)
                await loaded.need_chunks(pieces.ids)

"""A simulated store whose records and tables can be damaged, with the behaviour that RocksDB's store has then."""

from __future__ import annotations

import enum
import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from agi.core.dht.errors import StorageCorrupt
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.protocol.replication.hints import pack_hint, unpack_hint
from agi.core.dht.storage.base import HintPage, Listing, Page, RecordBatch
from agi.core.dht.storage.tables import Pace, RewriteHooks, TableFiles
from agi.core.dht.testing.disk import SimDisk, SimStore


class Flaw(enum.Enum):
    ROTTEN = enum.auto()
    """The value fails its checksum. Listings still show the header, and bulk reads return the wrong bytes."""
    LOST = enum.auto()
    """Only the key is left."""


@dataclass(slots=True)
class BadBlock:
    """An unreadable range of tokens in a table. Unless `is_indexed`, the key index has lost its keys too."""

    first: int
    last: int
    keys: set[bytes]
    is_indexed: bool


@dataclass(slots=True)
class Damage:
    """The damage on one disk. It outlives the node's processes.

    Attributes:
        blocks: the bad block of each damaged table.
        noted: the errors of the damaged tables that a store has met.
        cached: damaged records that the running process still has in memory.
    """

    disk: SimDisk
    records: dict[bytes, Flaw] = field(default_factory=dict)
    blocks: dict[str, BadBlock] = field(default_factory=dict)
    noted: dict[str, str] = field(default_factory=dict)
    cached: set[bytes] = field(default_factory=set)

    def __bool__(self) -> bool:
        return bool(self.records or self.blocks)

    def store(self) -> DamagedStore:
        self.cached.clear()
        return DamagedStore(self)

    def spread(self, rng: random.Random) -> None:
        """Damages a few more durable records, or a block of adjacent ones."""
        stored = [(int.from_bytes(token), key) for token, key in self.disk.contents().tokens if self.disk.durable(key)]
        if not stored:
            return
        if rng.random() < 0.3:
            run = stored[rng.randrange(len(stored)) :][: rng.choice((1, 4, 16))]
            block = BadBlock(run[0][0], run[-1][0], {key for _, key in run}, rng.random() < 0.4)
            self.blocks[f"{rng.getrandbits(32):08x}.sst"] = block
            return
        for _, key in rng.sample(stored, min(len(stored), rng.choice((1, 3, 10)))):
            if key not in self.records and rng.random() < 0.2:
                self.cached.add(key)
            self.records.setdefault(key, rng.choice(list(Flaw)))


class DamagedStore(SimStore, TableFiles):
    def __init__(self, damage: Damage) -> None:
        super().__init__(damage.disk)
        self._damage = damage
        self.tables = self
        self.damaged = damage.noted

    def _token_of(self, key: bytes) -> int:
        return int.from_bytes(self._disk._token(key))

    def _meet(self, table: str) -> StorageCorrupt:
        error = StorageCorrupt(f"a block of {table} fails its checksum")
        if table not in self.damaged:
            self.damaged[table] = error.message
            self.on_damage()
        return error

    def _check(self, keys: Iterable[bytes], *readable: Flaw) -> None:
        for key in keys:
            for table, block in self._damage.blocks.items():
                if key in block.keys:
                    raise self._meet(table)
            if self._damage.records.get(key) not in (None, *readable):
                raise StorageCorrupt(f"the record of key {key!r} is damaged")

    def _checked(self, page: Page, first: int, last: int, after: bytes | None, *readable: Flaw) -> Page:
        """Returns a page of a token range, unless reading it has met damage."""
        first = first if after is None else self._token_of(after)
        last = last if page.complete else self._token_of(page.items[-1][0])
        for table, block in self._damage.blocks.items():
            if block.first <= last and first <= block.last:
                raise self._meet(table)
        self._check((key for key, _ in page.items), *readable)
        return page

    def read(self, keys: Sequence[bytes]) -> list[bytes | None]:
        self._check(key for key in keys if key not in self._damage.cached)
        return super().read(keys)

    def headers(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return self.read(keys)

    def _write(self, batch: RecordBatch) -> None:
        damage = self._damage
        on_purge = self._disk.on_purge
        if not damage.records.keys().isdisjoint(batch.purges):  # No watermark has to allow giving up such a record.
            self._disk.on_purge = None
        try:
            super()._write(batch)
        finally:
            self._disk.on_purge = on_purge
        for key in (*batch.records, *batch.purges):
            damage.records.pop(key, None)
            damage.cached.discard(key)
            for block in damage.blocks.values():
                block.keys.discard(key)

    async def scan(self, start: bytes, end: bytes | None, limit: int, bytes_max: int, *, reverse: bool = False) -> Page:
        page = await super().scan(start, end, limit, bytes_max, reverse=reverse)
        self._check(key for key, _ in page.items)
        return page

    async def scan_tokens(self, first: int, last: int, limit: int, after: bytes | None = None) -> Page:
        return self._checked(await super().scan_tokens(first, last, limit, after), first, last, after)

    def _raw(self, first: int, last: int, limit: int, after: bytes | None, *readable: Flaw) -> Page:
        return self._checked(self._token_chunk(first, last, self._chunk(limit), after), first, last, after, *readable)

    async def list_tokens(self, first: int, last: int, limit: int, after: bytes | None = None) -> Listing:
        page = self._raw(first, last, limit, after, Flaw.ROTTEN)
        return Listing([(key, record[:HEADER], len(record)) for key, record in page.items], page.complete)

    async def keys_by_token(self, first: int, last: int, limit: int, after: bytes | None = None) -> list[bytes]:
        return [key for key, _ in self._raw(first, last, limit, after, *Flaw).items]

    async def read_tokens(
        self, first: int, last: int, limit: int, after: bytes | None, bytes_max: int, *, values: bool
    ) -> Page:
        page = self._raw(first, last, limit, after, Flaw.ROTTEN)
        rotten = self._damage.records
        return Page([(key, record + b"?" * (key in rotten)) for key, record in page.items], page.complete)

    async def load_hints(self, start: bytes, limit: int) -> HintPage:
        """Pages through the hints in their stored form, in which those of damaged keys are damaged too."""
        stored = self._image().hints
        page = HintPage([], [], b"")
        names = sorted(name for name in stored if name >= start)
        for name in names[:limit]:
            hint = stored[name]
            try:
                page.hints.append(unpack_hint(name, pack_hint(hint) + b"?" * (hint.key in self._damage.records)))
            except StorageCorrupt:
                page.damaged.append(name)
        return HintPage(page.hints, page.damaged, min(names[limit:], default=b""))

    # --- TableFiles

    async def verify_indexes(self, pace: Pace) -> None:
        for table, block in self._damage.blocks.items():
            if not block.is_indexed:
                self._meet(table)
        await pace(0)

    async def recheck(self, pace: Pace) -> None:
        await pace(0)
        for table in self.damaged.keys() - self._damage.blocks.keys():
            del self.damaged[table]

    async def rewrite(self, hooks: RewriteHooks) -> None:
        for table in list(self.damaged):
            await hooks.pace(0)
            block = self._damage.blocks.get(table)
            if block is not None:
                known = block.keys
                if not block.is_indexed:
                    known = {key async for keys in hooks.keys_elsewhere(block.first, block.last) for key in keys}
                self._damage.records |= dict.fromkeys(sorted(block.keys), Flaw.LOST)
                self._damage.cached -= block.keys
                self._damage.blocks.pop(table, None)
                self.on_reopened()
                for key in sorted(block.keys & known):
                    hooks.on_lost(self._token_of(key))
            del self.damaged[table]

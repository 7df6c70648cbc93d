"""Garbage-collects orphaned parts. A multi-key value consists of a manifest and the keys that it references, such as
chunks, called its parts (parts/). A part is orphaned if no manifest references it.

A writer may crash between writing a part and its manifest, or between deleting a manifest and its parts. Each node
scans the parts for which it is the first live replica, and deletes a part that two sweeps, one interval apart, both
find unreferenced. The interval is measured locally, so clock skew cannot shorten it. Only the time for which the node
was down is taken from the wall clock.

A part may be rewritten and referenced under the same key just then. It then has a new version, so the delete is
conditional on the version that both sweeps saw.

A quorum read misses a manifest that only a node which is now down has accepted, and that write may still win when the
node returns. Before anything is deleted, its manifest is therefore read again in a consensus round, which supersedes
such a write.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import secrets
import struct
from collections.abc import Iterable
from functools import partial
from itertools import groupby

import msgspec
import structlog
import xxhash

from agi.core.dht.coordinator.consensus import decided
from agi.core.dht.coordinator.coordinator import read_records, replied
from agi.core.dht.errors import UNREADABLE, DHTError, StorageCorrupt, VersionConflict
from agi.core.dht.node.components import NodeComponents
from agi.core.dht.node.garbage.chunk_gc import ChunkCollector
from agi.core.dht.node.garbage.sweep import TIMEOUT_S, OrphanCandidates, ReadKeys, Sweep
from agi.core.dht.parts import OWN, Parts, declared, is_part
from agi.core.dht.parts.claims import named_by_claimants
from agi.core.dht.parts.large import MARK, ChunkNames, key_in_owner_record, owner_record_of
from agi.core.dht.protocol.access import prefix_end
from agi.core.dht.protocol.formats.record import HEADER, hlc_of
from agi.core.dht.protocol.registers.consensus import IF_VERSION, NAME_BYTES, READ_NAME, READ_VALUE, REMOVE
from agi.core.dht.protocol.wire.messages import Get, Op, Scan, ScanReply
from agi.core.dht.replica.chores import Chore
from agi.core.dht.runtime.decoders import msgpack_decoder
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.types import Consistency

_log = structlog.get_logger("agi.core.dht.node.garbage.orphan_gc")

PAGE_KEYS = 1000
READ_KEYS = 16
"""Values read per request. Each can be 8 MiB."""
CONCURRENT_DELETES = 64
"""Parts that are deleted concurrently."""
RETRY_INTERVAL_DIVISOR = 10
"""After a garbage collection pass fails, the next one starts after the usual interval divided by this number."""


_CONTEXT = b"\xfeorphans"
"""The associated data of the encrypted state. No key or hint begins with this byte."""
_ENTRY = struct.Struct(">8sq")
"""A part: the hash of its key and version, and when it was first found unreferenced."""


class _Saved(msgspec.Struct, array_like=True):
    """A collector's state, with the readings of its own clock and of the wall clock when it was saved."""

    now_ms: int
    wall_ms: int
    kind: int
    start: bytes
    known: bytes
    found: bytes


class OrphanCollector(Sweep):
    """Finds and deletes the chunks and other parts of multi-key values that no manifest references any more.

    Args:
        interval_s: the time between sweeps.

    Attributes:
        deleted: the number of parts deleted so far.
    """

    def __init__(self, node: NodeComponents, rng: random.Random, interval_s: float) -> None:
        super().__init__(node, _ENTRY)
        self.deleted = 0
        self._rng = rng
        self._interval_s = interval_s
        self._kind = 0
        """The index of the layout that the current sweep has reached."""
        self._large_value: dict[str, set[str]] = {}
        """The parts of the last value that spans several pages, by its key, so that a sweep walks its tree once."""
        self._offset_ms = 0
        self._loaded = self._changed = False

    def start(self) -> None:
        """Finds and deletes unreferenced chunks of multi-key values once per interval."""
        first_s = self._interval_s * self._rng.random()  # Jitter, because nodes usually start together.
        self._node.chores.add(
            Chore(
                "parts",
                self._run,
                self._interval_s,
                self._interval_s / RETRY_INTERVAL_DIVISOR,
                0,
                initial_delay_s=first_s,
            )
        )
        ChunkCollector(self._node, partial(self._read, dead=True), self._decide, self._delete).start()

    async def _run(self) -> None:
        before = self.deleted
        try:
            if not self._loaded:
                await self._load()
            self._changed = True
            await self.sweep()
        except (DHTError, TimeoutError) as error:
            _log.warning("look_for_forgotten_parts_failed", error=str(error) or "timed out")
            raise
        except Exception as error:  # A third-party `Parts` declaration must not crash the node.
            _log.exception("look_for_forgotten_parts_failed")
            raise DHTError(f"cannot look for orphaned parts: {error!r}") from error
        finally:
            if self.deleted > before:
                _log.info("forgotten_parts_deleted", count=self.deleted - before)
        await self.save()

    def _now_ms(self) -> int:
        """Returns the time by which the age of orphans is measured. This clock continues across restarts."""
        return int(self._node.clock.boottime() * 1000) + self._offset_ms

    async def _load(self) -> None:
        store = self._node.store
        try:
            if packed := await self._node.ledger.orphans.load():
                packed = packed if store.cipher is None else store.cipher.decrypt(_CONTEXT, packed)
                saved = msgpack_decoder(_Saved)(packed)
                known = OrphanCandidates(_ENTRY, saved.known)
                found = OrphanCandidates(_ENTRY, saved.found)
                self._known = known  # Only now, so that nothing is adopted if either is unreadable.
                self._found = found
                self._kind = saved.kind
                self._at = saved.start
                self._offset_ms += saved.now_ms + max(0, self._node.clock.wall_ms() - saved.wall_ms) - self._now_ms()
        except (StorageCorrupt, struct.error, *UNREADABLE) as error:  # The candidates are found again.
            _log.info("orphans_not_loaded", error=str(error))
        self._loaded = True

    async def save(self) -> None:
        """Persists the known orphans and the sweep's position, if they have changed since the last save.
        Never raises."""
        if not self._changed:
            return
        node = self._node
        cipher = self._node.store.cipher
        saved = _Saved(
            now_ms=self._now_ms(),
            wall_ms=node.clock.wall_ms(),
            kind=self._kind,
            start=self._at,
            known=self._known.packed,
            found=self._found.packed,
        )
        packed = msgspec.msgpack.encode(saved)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await node.ledger.orphans.store(packed if cipher is None else cipher.encrypt(_CONTEXT, packed))
            self._changed = False
        except (DHTError, TimeoutError) as error:
            _log.info("orphans_not_saved", error=str(error) or "timed out")

    async def sweep(self) -> None:
        """Deletes the chunks and other parts of multi-key values that their value's main record (its manifest) has not
        referenced for a full interval. It continues an interrupted sweep.

        Each kind of multi-key value is described by a `Parts` object. A failure in one kind is raised only after the
        other kinds have been processed: DHTError, TimeoutError, or whatever a `Parts` callback raises.
        """
        failure: Exception | None = None
        kinds = await asyncio.to_thread(declared)  # The first call imports packages.
        while (index := self._kind) < len(kinds):
            parts = kinds[index]
            try:
                if unread := await self._scan(parts.prefix.encode(), PAGE_KEYS, partial(self._check_page, parts)):
                    raise unread
            except Exception as error:  # noqa: BLE001  # raised below
                failure = failure or error
            self._large_value = {}
            self._kind = index + 1
            self._at = b""
        self._kind = 0
        if failure is not None:  # Keep the candidates that this sweep did not reach.
            self._known.add_missing(self._found.packed)
            self._found = self._known
        self._finish()
        if failure is not None:
            raise failure

    def _begin_page(self) -> None:
        self._node.ready_coordinator()

    async def _check_page(self, parts: Parts, keys: list[bytes]) -> None:
        orphans = sorted(await self._find_orphans(parts, list(filter(self._node.leads, keys)), is_final=False))
        certain: set[bytes] | None = None
        for first in range(0, len(orphans), CONCURRENT_DELETES):
            some = orphans[first : first + CONCURRENT_DELETES]
            if due := await self._due(some):
                if certain is None:  # Once per page, because it may walk a large tree.
                    certain = set(await self._find_orphans(parts, orphans[first:], is_final=True))
                await all_of(self._delete(key, version) for key, version in due.items() if key in certain)
            self._at = some[-1] + b"\0"

    async def _due(self, orphans: list[bytes]) -> dict[bytes, int]:
        """Returns, by key, the versions of the orphans that have been unreferenced for a full interval and may be
        deleted. Remembers the others for a later sweep."""
        versions: dict[bytes, int] = {}
        for first in range(0, len(orphans), READ_KEYS):
            records = await self._read([key.decode() for key in orphans[first : first + READ_KEYS]])
            versions |= {
                key.encode(): hlc_of(record)
                for key, record in records.items()
                if record is not None and is_part(key, record[HEADER:])
            }
        now_ms = self._now_ms()
        due = {}
        for key, version in versions.items():
            name = xxhash.xxh3_64_digest(version.to_bytes(8) + key)
            noted = self._known.get(name)
            if noted and now_ms - noted[0] >= int(self._interval_s * 1000):
                due[key] = version
            elif self._found.get(name) is None:
                self._found.put(name, noted[0] if noted else now_ms)
        return due

    async def _find_orphans(self, parts: Parts, keys: list[bytes], *, is_final: bool) -> list[bytes]:
        """Returns those of `keys` (parts of multi-key values, such as chunks) that their value's manifest does not
        reference.

        The records of writes in progress (`Parts.kept_by`) are read before the manifests, so a part's writer either
        still has its record or has already stored the manifest. Unless the check `is_final`, it may be outdated.
        """
        read_heads: ReadKeys = self._decide if is_final else self._read
        heads: dict[str, list[str]] = {}
        owners = await self._owner_keys(list(map(bytes.decode, keys)))
        for part in map(bytes.decode, keys):
            if (head := owners.get(part) or parts.head(part)) is not None:
                heads.setdefault(head, []).append(part)

        if parts.kept_by is not None:
            keepers = {part: parts.kept_by(part) for named in heads.values() for part in named}
            there = {key for key, record in (await self._read(list(keepers.values()))).items() if record is not None}
            heads = {head: [part for part in named if keepers[part] not in there] for head, named in heads.items()}

        found: list[bytes] = []
        names = [head for head, named in heads.items() if named]
        for first in range(0, len(names), READ_KEYS):
            began = self._node.clock.monotonic()
            for head, record in (await read_heads(names[first : first + READ_KEYS])).items():
                if record is not None and record.startswith(MARK, HEADER) and parts in declared()[len(OWN) :]:
                    continue  # An application's manifest may itself be chunked, which hides what it references.

                named = () if record is None else parts.named(head, record[HEADER:])
                if not is_final and head in self._large_value:
                    named = self._large_value[head]
                elif not isinstance(named, ChunkNames):
                    named = set(named)
                    if not await self._add_descendants(parts, named):
                        continue
                    if len(named) > PAGE_KEYS:
                        self._large_value = {head: named}
                candidates = [part for part in heads[head] if part not in named]
                found += await self._unclaimed(parts, candidates, read_heads)

            await asyncio.sleep(self._node.clock.monotonic() - began)  # Leave half of the time for requests.
        return found

    async def _owner_keys(self, parts: list[str]) -> dict[str, str]:
        """Maps parts to their value's key, for values whose key is too long to fit into the parts' keys and is stored
        in an owner record instead (parts/large.py). An owner record is itself left out while its chunks remain, because
        they could not be collected without it."""
        names = {part: name for part in parts if (name := owner_record_of(part)) is not None}
        records = await self._read(list(names.values()))
        owners = {}
        for part, name in names.items():
            record = records[name]
            key = None if record is None else key_in_owner_record(name, record[HEADER:])
            if key is None:
                continue
            if part != name or not await self._has_chunks(name.encode()):
                owners[part] = key
        return owners

    async def _has_chunks(self, owner_record: bytes) -> bool:
        start = owner_record.removesuffix(b"key")  # The numbers of chunks sort before that.
        while start:
            request = Scan(
                id=0,
                consistency=Consistency.QUORUM,
                timeout_ms=int(TIMEOUT_S * 1000),
                start=start,
                end=owner_record,
                limit=PAGE_KEYS,
                keys_only=True,
            )
            page: ScanReply = await replied(self._node.ready_coordinator().scan, request, "forgotten parts")
            if page.keys:
                return True
            start = page.next
        return False

    async def _unclaimed(self, parts: Parts, candidates: list[str], read_heads: ReadKeys) -> list[bytes]:
        """Returns the candidates that no renamed manifest references either."""
        if parts.claims is None:
            return [part.encode() for part in candidates]

        async def named_by(key: str) -> Iterable[str]:
            record = (await read_heads([key]))[key]
            return () if record is None else parts.named(key, record[HEADER:])

        found: list[bytes] = []
        for prefix, some in groupby(candidates, parts.claims):
            named = await named_by_claimants(partial(self._list_claims, prefix.encode()), named_by)
            if named is not None and await self._add_descendants(parts, named):
                found += [part.encode() for part in some if part not in named]
        return found

    async def _list_claims(self, prefix: bytes) -> dict[str, str]:
        claims: dict[str, str] = {}
        start = prefix
        while start:
            request = Scan(
                id=0,
                consistency=Consistency.QUORUM,
                timeout_ms=int(TIMEOUT_S * 1000),
                start=start,
                end=prefix_end(prefix),
                limit=PAGE_KEYS,
            )
            page: ScanReply = await replied(self._node.ready_coordinator().scan, request, "forgotten parts")
            for key, record in zip(page.keys, page.records, strict=True):
                claims[key.decode()] = record[HEADER:].decode()
            start = page.next
        return claims

    async def _add_descendants(self, parts: Parts, named: set[str]) -> bool:
        """Adds the parts that these parts reference, recursively. Returns False if an inner part is missing, because
        it is then unknown which parts are in use."""
        if parts.is_inner is None:
            return True
        level = list(named)
        while inner := await self._read(list(filter(parts.is_inner, level))):
            if None in inner.values():
                return False
            level = [name for part, record in inner.items() if record for name in parts.named(part, record[HEADER:])]
            named.update(level)
        return True

    async def _read(self, names: list[str], *, dead: bool = False) -> dict[str, bytes | None]:
        """Reads the records of these keys at QUORUM. With `dead`, a deleted or expired key has a tombstone."""
        found: dict[str, bytes | None] = {}
        names = list(dict.fromkeys(names))
        for first in range(0, len(names), READ_KEYS):
            some = names[first : first + READ_KEYS]
            request = Get(0, Consistency.QUORUM, int(TIMEOUT_S * 1000), [name.encode() for name in some], dead=dead)
            await self._node.store.prefetcher.fetch(request.keys, values=True)
            records = await read_records(self._node.ready_coordinator().get, request, "forgotten parts")
            found.update(zip(some, records, strict=True))
        return found

    async def _decide(self, names: list[str]) -> dict[str, bytes | None]:
        """Reads the records of these keys in consensus rounds, after which no unfinished write can take effect."""
        operate = self._node.ready_coordinator().proposer.operate
        results = await all_of(operate(Op(READ_NAME, name.encode(), READ_VALUE), TIMEOUT_S) for name in names)
        return {name: decided(result).record for name, result in zip(names, results, strict=True)}

    async def _delete(self, key: bytes, version: int) -> None:
        """Deletes an orphaned key, unless it has been rewritten since it had this version."""
        op = Op(secrets.token_bytes(NAME_BYTES), key, REMOVE, IF_VERSION, version=version)
        with contextlib.suppress(VersionConflict):
            decided(await self._node.ready_coordinator().proposer.operate(op, TIMEOUT_S))
            self.deleted += 1

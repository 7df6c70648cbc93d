"""Tracks the tables that have a bad block, and replaces them (H5).

Compactions are paused while a table is damaged, because RocksDB rejects all writes once a compaction has failed. A file
in the data directory lists those tables, so that the next start does not compact them either.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import re
import shutil
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import msgspec
import structlog

from agi.core.dht.errors import UNREADABLE, StorageCorrupt, StorageError
from agi.core.dht.runtime.tasks import in_thread
from agi.core.dht.storage.retire import SNAPSHOTS
from agi.core.dht.storage.rocksdb.checkpoints import TEMPORARY, CheckpointDirectory
from agi.core.dht.storage.rocksdb.count import RecordCount
from agi.core.dht.storage.rocksdb.engine import DAMAGED, KEYS, RECORDS, Engine
from agi.core.dht.storage.rocksdb.failures import as_storage_error
from agi.core.dht.storage.rocksdb.manifest import manifest_of, remove_tables
from agi.core.dht.storage.rocksdb.options import MIB
from agi.core.dht.storage.rocksdb.supervisor import EngineSupervisor
from agi.core.dht.storage.rocksdb.table_rewrite import END, REWRITABLE, TableRewrite, chunks
from agi.core.dht.storage.tables import Pace, RewriteHooks, TableFiles

_log = structlog.get_logger("agi.core.dht.storage.rocksdb.damaged_tables")

REOPEN_TIMEOUT_S = 60.0
COMPACTION_TIMEOUT_S = 60.0
COMPACTION_POLL_S = 0.05
_TABLE = re.compile(r"\d+\.sst")


def _checkpoint_path(parent: Path) -> Path:
    """Deletes the checkpoints of earlier rewrites, and returns a free path for the next. On Windows, a checkpoint
    remains for as long as one of its files is open. Raises OSError."""
    parent.mkdir(exist_ok=True)
    for earlier in parent.glob(f"rewrite*{TEMPORARY}"):
        shutil.rmtree(earlier, ignore_errors=True)
    paths = (parent / f"rewrite{number or ''}{TEMPORARY}" for number in itertools.count())
    return next(path for path in paths if not path.exists())


class RocksDBTables(TableFiles):
    """The tables of a RocksDB store."""

    def __init__(
        self, supervisor: EngineSupervisor, checkpoints: CheckpointDirectory, token_of: Callable[[bytes], bytes]
    ) -> None:
        self.damaged = {}
        self._supervisor = supervisor
        self._directory = supervisor.directory
        self._checkpoints = checkpoints
        self._token_of = token_of
        self._redundant: tuple[str, dict[str, int]] | None = None
        """A column family, and the levels of its tables that the next opening removes."""

    def load(self, engine: Engine, count: RecordCount) -> None:
        """Loads the list of damaged tables after the store has opened. A rewrite of the key index restarts `count`."""
        self._count = count
        self._reopened = asyncio.Event()
        self.damaged = {}
        self._redundant = None
        if engine.compactions_paused:
            with contextlib.suppress(OSError, *UNREADABLE):  # The damage is then found again.
                self.damaged = msgspec.json.decode((self._directory / DAMAGED).read_bytes(), type=dict[str, str])
            self._update(engine)

    def note(self, error: StorageError) -> bool:
        """Notes the table that an error reports as damaged. Returns whether there is one."""
        if not isinstance(error, StorageCorrupt):
            return False
        found = _TABLE.search(error.message)
        if found is None:
            return False
        table = found[0]
        if table not in self.damaged:
            _log.error("table_damaged", table=table, error=error.message)
            self.damaged[table] = error.message
            with contextlib.suppress(StorageError):
                self._update(self._supervisor.readable_engine())
            self.on_damage()
        return True

    @contextlib.contextmanager
    def noting(self) -> Iterator[None]:
        try:
            yield
        except StorageCorrupt as error:
            self.note(error)
            raise

    def _update(self, engine: Engine) -> None:
        """Forgets tables that are gone, saves the list, and pauses or resumes compactions."""
        live = _key_ranges(engine)
        self.damaged = {name: error for name, error in self.damaged.items() if name in live}
        if engine.read_only:
            return
        with contextlib.suppress(OSError):
            if self.damaged:
                (self._directory / DAMAGED).write_bytes(msgspec.json.encode(self.damaged))
            else:
                (self._directory / DAMAGED).unlink(missing_ok=True)
        engine.pause_compactions(bool(self.damaged))

    def _damaged_levels(self, family: str) -> dict[str, int]:
        """Returns the level of each damaged table of a column family."""
        engine = self._supervisor.readable_engine()
        tables = engine.tables(family) if family in engine.family_names else {}
        return {name: level for name, level in tables.items() if name in self.damaged}

    async def verify_indexes(self, pace: Pace) -> None:
        for family in self._supervisor.readable_engine().family_names:
            if family != RECORDS:
                await self._is_intact(family, b"", END, pace)

    async def recheck(self, pace: Pace) -> None:
        for family in self._supervisor.readable_engine().family_names:
            for name in self._damaged_levels(family):
                live = _key_ranges(self._supervisor.readable_engine())  # A compaction may have ended meanwhile.
                bounds = live.get(name)
                if bounds is None or await self._is_intact(family, *bounds, pace):
                    self.damaged.pop(name, None)
                    self._update(self._supervisor.readable_engine())

    async def _is_intact(self, family: str, start: bytes, end: bytes, pace: Pace) -> bool:
        try:
            async for _ in chunks(lambda: self._supervisor.readable_engine().family(family), start, end, pace):
                pass
        except StorageCorrupt as error:
            self.note(error)
            return False
        return True

    async def rewrite(self, hooks: RewriteHooks) -> None:
        while family := await self._next_family():
            known = {*self.damaged}
            try:
                await self._replace(family, self._damaged_levels(family), hooks)
            except StorageCorrupt as error:
                self.note(error)
                if self.damaged.keys() <= known:  # Otherwise the next attempt takes the new table into account.
                    raise
            if family != RECORDS:  # The scrub has stopped at the first bad block.
                await self._is_intact(family, b"", END, hooks.pace)
        self._update(self._supervisor.readable_engine())
        if self.damaged:
            raise StorageCorrupt(next(iter(self.damaged.values())))

    async def _next_family(self) -> str:
        """Returns the next column family to rewrite, or "", once the compactions from before the pause have ended. No
        table changes its level after that, so the MANIFEST is valid even if the node crashes right after its edit."""
        async with asyncio.timeout(COMPACTION_TIMEOUT_S), self._supervisor.keep_open:
            while self.damaged and self._is_compacting():  # noqa: ASYNC110  # RocksDB has no event for this
                await asyncio.sleep(COMPACTION_POLL_S)
        for family in REWRITABLE:
            if self._damaged_levels(family):
                return family
        return ""

    def _is_compacting(self) -> bool:
        return self._supervisor.readable_engine().compacting

    async def _replace(self, family: str, levels: dict[str, int], hooks: RewriteHooks) -> None:
        opened = self._supervisor.readable_engine()

        def engine() -> Engine:
            if self._supervisor.readable_engine() is not opened:  # Reopening may have lost earlier writes.
                raise StorageError("the store was reopened while a damaged table was being rewritten")
            return opened

        path = None
        ranges = _key_ranges(opened)
        try:
            path = await in_thread(partial(_checkpoint_path, self._directory / SNAPSHOTS))
            await self._checkpoints.copy_to(path)
            remove_tables(manifest_of(path), family, levels)
            with contextlib.closing(Engine(path, MIB, read_only=True)) as without:
                rewrite = TableRewrite(
                    name=family,
                    engine=engine,
                    without=without.family(family),
                    write=self._supervisor.write,
                    token_of=self._token_of,
                    note=self.note,
                    hooks=hooks,
                )
                await rewrite.run(sorted(ranges[name] for name in levels))
            async with self._supervisor.keep_open:
                await in_thread(engine().flush)
        except Exception as error:
            raise as_storage_error(error, "cannot rewrite a damaged table") from error
        finally:
            if path is not None:
                shutil.rmtree(path, ignore_errors=True)
        self._redundant = family, levels
        self._reopened.clear()
        self._supervisor.reopen_to_repair("the store is removing a damaged table")
        async with asyncio.timeout(REOPEN_TIMEOUT_S):
            await self._reopened.wait()
        if not self.damaged.keys().isdisjoint(levels):
            raise StorageError(f"cannot remove the damaged tables {', '.join(levels)}")
        _log.warning("tables_rewritten", tables=list(levels))
        if family == KEYS:
            self._count.restart()

    def reopen(self, open_engine: Callable[[], Engine]) -> Engine:
        """Opens the closed database, without the tables that have become redundant. Raises StorageError, OSError."""
        engine = None
        redundant = self._redundant
        self._redundant = None
        self._reopened.set()
        if redundant is not None:
            manifest = manifest_of(self._directory)
            size = manifest.stat().st_size
            try:
                remove_tables(manifest, *redundant)
                engine = open_engine()
            except (StorageError, OSError) as error:
                _log.warning("tables_not_removed", error=str(error))
                with contextlib.suppress(FileNotFoundError):  # RocksDB has already replaced it.
                    os.truncate(manifest, size)
        if engine is None:
            engine = open_engine()
        if self.damaged or engine.compactions_paused:
            self._update(engine)
        return engine


def _key_ranges(engine: Engine) -> dict[str, tuple[bytes, bytes]]:
    """Returns the first key of each table, and the key after its last."""
    return {Path(each["name"]).name: (each["start_key"], each["end_key"] + b"\0") for each in engine.db.live_files()}

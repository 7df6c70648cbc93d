"""Runs the background tasks of a RocksDB store."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

from agi.core.dht.errors import StorageError, StorageFull
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.storage.rocksdb.compaction import Compactor
from agi.core.dht.storage.rocksdb.count import RecordCount
from agi.core.dht.storage.rocksdb.interfaces import EngineObserver
from agi.core.dht.storage.rocksdb.read_ahead import ReadAhead
from agi.core.dht.storage.rocksdb.reserve_keeper import ReserveKeeper
from agi.core.dht.storage.rocksdb.supervisor import EngineSupervisor
from agi.core.dht.storage.rocksdb.value_gc import ValueFileCollector

if TYPE_CHECKING:
    from agi.core.dht.storage.encryption import RecordCipher


class Maintenance(EngineObserver):
    """The background work of one store. Its workers exist from `prepare` on, and are replaced at each opening."""

    collector: ValueFileCollector
    compactor: Compactor
    keeper: ReserveKeeper

    def __init__(
        self, supervisor: EngineSupervisor, count: RecordCount, ahead: ReadAhead, cipher: RecordCipher | None
    ) -> None:
        self._supervisor = supervisor
        self._count = count
        self._ahead = ahead
        self._cipher = cipher
        self._tasks: list[asyncio.Task[None]] = []

    def prepare(self) -> None:
        """Creates the workers for a store that has just opened. Writes need them even before they are started."""
        self._tasks = []
        self.collector = ValueFileCollector(self._supervisor, self._cipher)
        self.compactor = Compactor(self._supervisor, self._count.now)
        self.keeper = ReserveKeeper(self._supervisor, self._count.now, self.compactor, self.collector)

    def start(self) -> None:
        self.start_task("collect", self.collector.run())
        self.start_task("merge", self.compactor.run())
        self.start_task("reserve", self.keeper.run())
        self.start_task("read ahead", self._ahead.run())

    def start_task(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        """Runs `work` until `stop`."""
        task = asyncio.create_task(work, name=f"{name} {self._supervisor.directory.name}")
        self._tasks.append(task)

    async def stop(self) -> None:
        await cancel_all(self._tasks)

    def on_refusal(self, failure: StorageError) -> None:
        self.compactor.unsettle()
        if isinstance(failure, StorageFull):
            self.collector.wake()

    async def tidy(self) -> None:
        if not self.collector.has_run:  # Its timer is slower than the compactor's, so it may never have fired.
            await self.collector.collect_some()
            await self.compactor.check_now()
            await self.keeper.check()

    async def compact(self) -> None:
        await self.collector.collect_all()
        await self.compactor.compact_all()

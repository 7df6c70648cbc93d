"""The interfaces between the supervisor (storage/rocksdb/supervisor.py) and those components that it cannot import, or
that cannot import it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from agi.core.dht.errors import StorageError
from agi.core.dht.storage.rocksdb.engine import Engine
from agi.core.dht.storage.rocksdb.value_files import ValueFiles


class EngineSource(Protocol):
    """The supervisor, as far as reads need it."""

    @property
    def value_files(self) -> ValueFiles: ...

    def readable_engine(self) -> Engine: ...


class SyncOwner(EngineSource, Protocol):
    """The supervisor, as far as syncs need it."""

    engine: Engine | None

    @property
    def is_writable(self) -> bool: ...

    def note_failed_sync(self, failure: StorageError, is_full: bool) -> None: ...


class DamageTracker(Protocol):
    """The list of damaged tables (storage/rocksdb/damaged_tables.py)."""

    def note(self, error: StorageError) -> bool: ...

    def reopen(self, open_engine: Callable[[], Engine]) -> Engine: ...


class SavedCount(Protocol):
    """The record count (storage/rocksdb/count.py), which is the last thing that a closing store writes."""

    async def stop(self) -> None: ...

    def save(self, engine: Engine) -> None: ...


class EngineObserver:
    """A component that takes part in the supervisor's transitions."""

    def on_refusal(self, failure: StorageError) -> None:
        """Called when a failure has made the store refuse writes."""

    def on_closing(self) -> None:
        """Called before the database closes, possibly in another thread. Other threads must stop using it."""

    def on_reopened(self, engine: Engine) -> None:
        """Called before a reopened database takes writes again. Reopening fails if this raises."""

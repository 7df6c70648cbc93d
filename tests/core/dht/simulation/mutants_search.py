"""Vector search mutants. Each breaks one of the rules M1 to M13 (design/protocol.md), and a test catches it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import Any
from unittest import mock

from agi.core.dht.client.api.search import Collection
from agi.core.dht.coordinator import search
from agi.core.dht.search import definitions, index
from agi.core.dht.search.dense import DenseVectors
from agi.core.dht.search.manager import Indexes, ManagedIndex
from agi.core.dht.testing.scenario import Profile
from agi.core.dht.types import Consistency

Plant = Callable[[], AbstractContextManager[Any]]


def written_in_two_steps() -> AbstractContextManager[Any]:
    """M1: text and vector are one value. Here the new text comes first, with the old vector."""
    put = Collection.put

    async def twice(self: Collection, key: str, vector: Any, value: bytes = b"", **given: Any) -> int:
        held = await self.get(key, timeout=given["timeout"])
        if held is not None:
            await put(self, key, held.vectors[0], value, **given)
        return await put(self, key, vector, value, **given)

    return mock.patch.object(Collection, "put", twice)


def read_from_one() -> AbstractContextManager[Any]:
    """M2: the coordinator reads candidates from a quorum. Here one replica is enough."""
    real = search._SearchRun._records

    async def records(self: Any, keys: Any) -> Any:
        with mock.patch.object(self, "_level", Consistency.ONE):
            return await real(self, keys)

    return mock.patch.object(search._SearchRun, "_records", records)


def indexed_later() -> AbstractContextManager[Any]:
    """M3: a merge changes the index before it is acknowledged. Here it does so a little later."""
    real = Indexes.changed

    def changed(self: Indexes, records: Any) -> None:
        asyncio.get_running_loop().call_later(0.05, real, self, records)

    return mock.patch.object(Indexes, "changed", changed)


def floor_ignored() -> AbstractContextManager[Any]:
    """M4: a hit counts if no floor is above it. Here every hit counts."""
    real = search._SearchRun._proposed

    async def proposed(self: Any, limit: int) -> Any:
        return (await real(self, limit))[0], search.LAST

    return mock.patch.object(search._SearchRun, "_proposed", proposed)


def ready_too_early() -> AbstractContextManager[Any]:
    """M5: a node refuses searches until it has scanned its store. Here it answers as soon as it has an index."""
    return mock.patch.object(
        ManagedIndex, "ready", property(lambda self: self.index is not None, lambda self, value: None)
    )


def unsynced_passed() -> AbstractContextManager[Any]:
    """M6: a new index has the writes that wait for their sync. Here it has only what the store shows."""
    real = Indexes._read_all

    async def read_all(self: Indexes, name: Any, kept: Any) -> None:
        with mock.patch.object(self._replica, "unsettled", lambda: ()):
            await real(self, name, kept)

    return mock.patch.object(Indexes, "_read_all", read_all)


def never_corrected() -> AbstractContextManager[Any]:
    """M7: entries that are not in the store are removed from the index. Here they stay."""
    planted = ExitStack()
    planted.enter_context(mock.patch.object(Indexes, "doubt", lambda *_: None))
    planted.enter_context(mock.patch.object(index.Index, "differing", lambda *_: []))
    return planted


def broken_vectors_taken() -> AbstractContextManager[Any]:
    """M8: a vector with NaN is left out."""
    return mock.patch.object(index, "is_comparable", lambda vectors: True)


def failing_writes() -> AbstractContextManager[Any]:
    """M9: no error of an index fails a write. Here it does."""

    def take(self: Indexes, name: Any, kept: Any, records: Any) -> None:
        kept.index.take(records)

    return mock.patch.object(Indexes, "_take", take)


def any_model() -> AbstractContextManager[Any]:
    """M10: all clients use the first client's model. Here any model is accepted."""
    return mock.patch.object(definitions, "are_compatible", lambda *_: True)


def ties_cut_anywhere() -> AbstractContextManager[Any]:
    """M12: ties are ordered by key. Here a node cuts them in the order of its rows."""
    real = DenseVectors._rank

    def rank(self: DenseVectors, query: Any, rows: Any, limit: int) -> Any:
        return tuple(each[:limit] for each in real(self, query, rows, limit))

    return mock.patch.object(DenseVectors, "_rank", rank)


def lease_not_awaited() -> AbstractContextManager[Any]:
    """M13: a drop waits until every lease on the definition has ended. Here it deletes the items at once."""
    return mock.patch("agi.core.dht.client.api.search.lease.LEASE_MARGIN", 0)


SEARCH_MUTANTS: dict[str, tuple[Plant, int, Profile | None]] = {
    "written-in-two-steps": (written_in_two_steps, 1, None),
    "read-from-one": (read_from_one, 1, None),
    "indexed-later": (indexed_later, 1, None),
    "floor-ignored": (floor_ignored, 3, None),
    "broken-vectors-taken": (broken_vectors_taken, 1, None),
    "failing-writes": (failing_writes, 4, None),
    "any-model": (any_model, 2, None),
}
"""Each bug, with the first seed to try: it catches the bug, unless later changes have moved the faults. None lets the
seed draw the kind of faults."""

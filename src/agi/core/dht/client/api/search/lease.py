"""The lease under which a client relies on a collection's definition, so that no write outlives a drop (M13)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from math import inf
from typing import Any

import msgspec

from agi.core.dht.client.api.base import KeyValueClient, core_of
from agi.core.dht.client.batching.write_lease import writing_under_lease
from agi.core.dht.errors import BatchError, DHTError, InvalidRequest, NotFound, OutcomeUnknown, VersionConflict
from agi.core.dht.protocol.formats.vectors import Definition, definition_key, definition_of
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.search.definitions import check_current
from agi.core.dht.types import Consistency

LEASE_S = 0.25
"""How long a client relies on a collection's definition before it reads it again (M13)."""
LEASE_MARGIN = 1.2
"""A drop waits this many leases, because clocks run at slightly different rates."""
CONCURRENT_UPDATES = 64


class CollectionLease:
    """What one client knows of a collection's definition.

    Attributes:
        expected: what `verify` checks. It has the model that the client named, even if the collection records none.
        confirmed_at: the monotonic time at which the last read of the definition began, or infinity if none is stored.
    """

    def __init__(self, client: KeyValueClient, prefix: str, definition: Definition) -> None:
        self._client = client
        self._core = core_of(client)
        self.prefix = prefix
        self.definition = self.expected = definition
        self.confirmed_at = -inf

    @property
    def until(self) -> float:
        """The monotonic time until which writes are safe: one lease period after the current lease ends. That is safe
        because a drop waits for two periods before a new collection under the prefix can have items."""
        return self.confirmed_at + LEASE_S + LEASE_S

    async def renew(self, timeout: float) -> None:
        await self.verify(timeout)

    async def learn_language(self, timeout: float | None) -> None:
        """Reads the definition again if it had no language, because another client may have added one since."""
        if not self.definition.language and self.confirmed_at < inf:
            await self._read_definition(timeout)

    async def verify(self, timeout: float | None = None, level: Consistency | None = None) -> None:
        """Checks that a collection has not been dropped, unless its lease is still valid (M13). Raises NotFound,
        InvalidRequest, Unavailable."""
        if self._core.clock.monotonic() >= self.confirmed_at + LEASE_S:
            await self._read_definition(timeout, level)

    async def _read_definition(self, timeout: float | None, level: Consistency | None = None) -> None:
        began = self._core.clock.monotonic()
        client = self._client
        key = definition_key(self.prefix)
        stored = await client.get(key, consistency=level, timeout=timeout)
        try:
            check_current(self.prefix, stored, self.expected)
        except (NotFound, InvalidRequest):  # A read at ONE may be stale.
            stored = await client.get(key, consistency=Consistency.QUORUM, timeout=timeout)
            check_current(self.prefix, stored, self.expected)
        if stored:
            language = definition_of(stored).language
            if language != self.definition.language:
                self.definition = msgspec.structs.replace(self.definition, language=language)
        self.confirmed_at = began

    async def write_items(
        self,
        items: Mapping[str, bytes],
        put: Callable[[], Awaitable[dict[str, int]]],
        timeout: float | None = None,
    ) -> dict[str, int]:
        """Stores items by calling `put`, and returns their versions. If the collection is dropped meanwhile, the items
        neither remain nor overwrite those of its successor (M13), and this raises NotFound or InvalidRequest."""
        try:
            with writing_under_lease(self, self._core):
                versions = await put()
        except BatchError as error:
            await self._confirm_partial_write(items, error, timeout)
            raise
        await self.confirm(versions, timeout)
        return versions

    async def confirm(self, versions: Mapping[str, int], timeout: float | None = None) -> None:
        """Checks after a write that the collection still exists, because the write may have outlasted its lease (M13).
        If it was dropped, deletes the items and raises NotFound or InvalidRequest. Only these versions are deleted,
        because a new collection under the prefix may already have equal values."""

        async def withdraw(key: str) -> None:
            with suppress(VersionConflict):
                await self._client.delete(key, if_version=versions[key], timeout=timeout)

        if (dropped := await self._error_if_dropped(timeout)) is not None:
            with _errors_as_outcome_unknown():
                await for_each([*versions], withdraw)
            raise dropped

    async def _confirm_partial_write(
        self, items: Mapping[str, bytes], error: BatchError, timeout: float | None
    ) -> None:
        """Like `confirm`, for a batch that has failed and so returned no versions. It reads the versions before
        `confirm` checks the definition, so they cannot belong to a later collection."""
        if len(error.failed) == len(items):
            if all(isinstance(each, NotFound | InvalidRequest) for each in error.failed.values()):
                await self.confirm({}, timeout)
        elif await self._error_if_dropped(timeout) is not None:
            with _errors_as_outcome_unknown():
                found = await self._client.get_entries(items, consistency=Consistency.QUORUM, timeout=timeout)
            versions = {key: entry.version for key, entry in found.items() if entry and entry.value == items[key]}
            await self.confirm(versions, timeout)

    async def _error_if_dropped(self, timeout: float | None) -> DHTError | None:
        """Returns the error that `verify` raises if the collection was dropped, and otherwise None."""
        with suppress(DHTError):  # The write has succeeded, and another error would say otherwise.
            try:
                await self.verify(timeout)
            except (NotFound, InvalidRequest) as error:
                return error
        return None


async def outlast_leases() -> None:
    """Waits until every lease that has begun by now has ended."""
    await asyncio.sleep(LEASE_S * LEASE_MARGIN)


@contextmanager
def _errors_as_outcome_unknown() -> Iterator[None]:
    try:
        yield
    except DHTError as error:
        raise OutcomeUnknown(f"the collection was dropped during the write, and items may remain: {error}") from error


async def for_each(keys: Sequence[str], call: Callable[[str], Coroutine[Any, Any, object]]) -> None:
    for first in range(0, len(keys), CONCURRENT_UPDATES):
        await all_of(map(call, keys[first : first + CONCURRENT_UPDATES]))

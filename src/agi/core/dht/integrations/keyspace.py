"""The key namespace of an integration, and reads and writes within it.

An integration addresses its keys by name, relative to its prefix. A prefix of the form `WORD:`, whose only colon is at
the end, is used as is, because no such prefix can be a prefix of another. Any other prefix is followed by a tag, which
is its hash:

    prefix="user:"      user:notes:a
    prefix="user1"      user1~eff89d018b2a:notes:a
    prefix="user:1:"    user:1:~645bbf302823:notes:a

Each key therefore identifies its owner, and no integration mistakes another's keys for its own.

Versions before 0.7.0 had no tags. A prefix that holds their data stays untagged, so that the data stays
readable. The first new application to use a prefix checks for such legacy keys, and records the result in a marker:
HELD or FREE. Keys that a new integration stored under an overlapping prefix do not count as legacy keys, because that
prefix's marker was written first.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from agi.core.dht.client import DHTClient
from agi.core.dht.client.extension import BatchKind, LargeValues, PartsStore, ScanCursor, core_of, stored_values
from agi.core.dht.errors import (
    AccessDenied,
    BatchError,
    DHTError,
    InvalidValue,
    OutcomeUnknown,
    VersionConflict,
)
from agi.core.dht.parts import is_inner, parts_below, parts_of
from agi.core.dht.parts.escaping import part
from agi.core.dht.parts.large import MARK, is_collectable
from agi.core.dht.parts.prefix_tags import tagged, tagged_prefix_of
from agi.core.dht.parts.reserved import RESERVED_PREFIXES, is_internal
from agi.core.dht.runtime.retry import is_retryable, retry_until_known
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.types import SCAN_LIMIT_MAX, VALUE_BYTES_MAX, Consistency, Entry

T = TypeVar("T")

RETRY_FOR_S = 30.0
"""How long calls are retried during node failures. It covers nodes that restart after 15 s."""
NOTES = "journal::"
"""The key prefix of the markers that record whether an integration's prefix holds data from before 0.7.0.

A role for a prefix covers that prefix's marker (protocol/access.py). Cluster dumps omit the markers, which are derived
again after a dump is loaded.
"""
HELD = b"held"
FREE = b"free"
STARTS_MAX = 10_000
"""How many integration prefixes are cached per client, each with the full key prefix that it resolves to."""
KEYS_PER_CALL = 4096
"""The maximum number of keys per client call. Nodes would reject much larger calls as overload."""
CONCURRENT_RENEWALS = 128
"""How many keys are renewed concurrently. Each touch is a consensus round that rewrites the value."""

_starts: WeakKeyDictionary[DHTClient, dict[str, str]] = WeakKeyDictionary()


def owner(key: str) -> str | None:
    """Returns the integration prefix under which a key was stored, including its hash suffix (`PREFIX~HASH:`), or None
    if the key has no such suffix. For this module's own bookkeeping keys, returns their prefix, NOTES."""
    if key.startswith(NOTES):
        return NOTES
    return tagged_prefix_of(key)


def is_word(prefix: str) -> bool:
    return len(prefix) > 1 and prefix.find(":") == len(prefix) - 1


class OwnKeys:
    """The keys of one integration.

    The methods mirror those of `DHTClient`, but take names relative to the prefix. Values may have any size, and calls
    are retried during node failures, so writes must be idempotent.

    Args:
        client: returns the client. It is called for every operation, because a forked process has a different client.
        prefix: the integration's prefix. With None, names are full keys.
        retry_for_s: how long calls are retried.

    Attributes:
        ttl_seconds: the default TTL of writes.
        needs_quorum: whether calls use QUORUM if the client's default level is ONE.
    """

    def __init__(self, client: Callable[[], DHTClient], prefix: str | None, retry_for_s: float = RETRY_FOR_S) -> None:
        self._client = client
        self._prefix = prefix or ""
        self._retry_for_s = retry_for_s
        self.known_start = "" if prefix is None else None
        self.ttl_seconds: float | None = None
        self.needs_quorum = True

    def level(self, kind: BatchKind) -> Consistency | None:
        return core_of(self._client()).strong_level(kind) if self.needs_quorum else None

    async def start(self) -> str:
        """Returns the string that all of this integration's keys start with: its prefix, plus a hash suffix if the
        prefix could overlap with another."""
        if self.known_start is None:
            self.known_start = await self._resolve_prefix()
        return self.known_start

    def now_ms(self) -> tuple[int, int]:
        """Returns a low and a high estimate of the time by the nodes' clocks, which decide when keys expire. The low
        one may lag after the nodes' clocks have jumped forward, and the high one is too high if this machine's clock is
        ahead."""
        time = core_of(self._client()).time
        return time.expiry_ms(), time.latest_expiry_ms()

    def elapsed_s(self) -> float:
        """Returns the time on a clock for measuring durations, which keeps running while the machine is suspended."""
        return core_of(self._client()).clock.boottime()

    def bound_to_client(self) -> OwnKeys:
        """Returns a copy that is bound to the current client, instead of looking it up for every operation."""
        keys = copy.copy(self)
        client = self._client()
        keys._client = lambda: client  # noqa: SLF001  # The same class.
        return keys

    def start_background_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Starts a background task that the client's `close` waits for."""
        tasks = core_of(self._client()).upkeep
        task = asyncio.create_task(work)
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        return task

    # --- reading

    async def get(self, name: str) -> bytes | None:
        key = await self.start() + name
        return await self.call_with_retries(
            lambda client, timeout: client.get(key, consistency=self.level(BatchKind.GET), timeout=timeout)
        )

    async def exists(self, name: str) -> bool:
        key = await self.start() + name
        return await self.call_with_retries(
            lambda client, timeout: client.exists(key, consistency=self.level(BatchKind.GET), timeout=timeout)
        )

    async def get_many(self, names: Iterable[str]) -> dict[str, bytes | None]:
        start = await self.start()
        keys = [start + name for name in names]
        found = await self._call_in_slices(
            keys,
            lambda client, some, timeout: client.get_many(some, consistency=self.level(BatchKind.GET), timeout=timeout),
        )
        return {key[len(start) :]: value for key, value in found.items()}

    async def get_entries(self, names: Iterable[str]) -> dict[str, Entry | None]:
        start = await self.start()
        keys = [start + name for name in names]
        found = await self._call_in_slices(
            keys,
            lambda client, some, timeout: client.get_entries(
                some, consistency=self.level(BatchKind.GET), timeout=timeout
            ),
        )
        return {key[len(start) :]: entry and self._to_named_entry(entry) for key, entry in found.items()}

    async def iterate_keys(
        self,
        under: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        page_size: int = SCAN_LIMIT_MAX,
        reverse: bool = False,
    ) -> AsyncIterator[str]:
        """Yields the keys that begin with `under`. Both are relative to the integration's prefix."""
        before = await self.start()
        span = ScanCursor.start(
            core_of(self._client()),
            before + under,
            start=None if start is None else before + start,
            end=None if end is None else before + end,
            page_size=page_size,
            reverse=reverse,
            consistency=self.level(BatchKind.GET),
        )
        while not span.over:
            for key in await self.call_with_retries(lambda client, _: span.next_keys(core_of(client))):
                if self.owns_key(key):
                    yield key[len(before) :]

    async def iterate_entries(self, under: str = "", *, page_size: int = SCAN_LIMIT_MAX) -> AsyncIterator[Entry]:
        """Yields the entries whose keys begin with `under`. `under` and each entry's `key` are relative to the
        integration's prefix."""
        span = ScanCursor.start(
            core_of(self._client()),
            await self.start() + under,
            page_size=page_size,
            consistency=self.level(BatchKind.GET),
        )
        while not span.over:
            for entry in await self.call_with_retries(lambda client, _: span.next_entries(core_of(client))):
                if self.owns_key(entry.key):
                    yield self._to_named_entry(entry)

    async def iterate_stored(
        self, under: str, *, end: str | None = None, page_size: int = CONCURRENT_RENEWALS, reverse: bool = False
    ) -> AsyncGenerator[list[Entry], None]:
        """Yields pages of the entries whose names begin with `under`, a few MiB at most. A large value is not read, so
        its entry holds the manifest."""
        start = await self.start()
        last = None if end is None else start + end
        span = ScanCursor.start(
            core_of(self._client()),
            start + under,
            end=last,
            page_size=page_size,
            reverse=reverse,
            consistency=self.level(BatchKind.GET),
        )
        span.wants_manifests = True
        while not span.over:
            page = await self.call_with_retries(lambda client, _: span.next_entries(core_of(client)))
            yield [self._to_named_entry(entry) for entry in page if self.owns_key(entry.key)]

    # --- writing

    async def put_many(self, items: Mapping[str, bytes], ttl_seconds: float | None = None) -> dict[str, int]:
        start = await self.start()
        ttl_seconds = ttl_seconds or self.ttl_seconds
        small: dict[str, bytes] = {}
        large: dict[str, bytes] = {}
        for name, value in items.items():
            kind = large if len(value) > VALUE_BYTES_MAX or value.startswith(MARK) else small
            kind[start + name] = value
        versions = await self._call_in_slices(
            [*small],
            lambda client, some, timeout: client.put_many(
                {key: small[key] for key in some},
                ttl_seconds=ttl_seconds,
                consistency=self.level(BatchKind.PUT),
                timeout=timeout,
            ),
        )
        for key in large:
            versions[key] = await self._put_large(key, large[key], ttl_seconds)
        return {key[len(start) :]: version for key, version in versions.items()}

    async def update(
        self,
        name: str,
        change: Callable[[bytes | None], bytes | None],
        ttl_seconds: float | None = None,
        *,
        keep_ttl: bool = False,
        on_unknown: Callable[[], None] = lambda: None,
    ) -> bytes | None:
        """Applies `change` to a value. `on_unknown` is called after an attempt that may or may not have written."""
        key = await self.start() + name
        ttl_seconds = None if keep_ttl else ttl_seconds or self.ttl_seconds

        async def attempt(client: DHTClient, timeout: float | None) -> bytes | None:
            try:
                return await client.update(key, change, ttl_seconds=ttl_seconds, timeout=timeout, keep_ttl=keep_ttl)
            except OutcomeUnknown:
                on_unknown()
                raise

        return await self.call_with_retries(attempt)

    async def touch(self, name: str, ttl_seconds: float | None) -> None:
        """Resets a value's TTL."""
        key = await self.start() + name
        await self.call_with_retries(lambda client, timeout: client.touch(key, ttl_seconds, timeout=timeout))

    async def touch_unchanged(self, entry: Entry, ttl_seconds: float) -> None:
        """Resets the TTL of an entry that was read, unless it has been written since."""
        key = await self.start() + entry.key
        await self.call_with_retries(
            lambda client, timeout: LargeValues(client).touch_unchanged(key, entry.version, ttl_seconds, timeout)
        )

    async def renew(self, page: Iterable[Entry], until_ms: float) -> None:
        """Resets the TTL of the entries in a page of `iterate_stored`, except those that expire after `until_ms`."""
        names = [entry.key for entry in page if (entry.expires_ms or 0) < until_ms]
        await all_of(self.touch(name, self.ttl_seconds) for name in names)

    async def delete_many(self, names: Iterable[str], *, whole: bool = True) -> dict[str, bool]:
        """Deletes keys, given relative to the integration's prefix, and returns for each whether it existed.

        Args:
            whole: also delete the chunks and other keys that the values reference (parts/).
        """
        start = await self.start()
        keys = [start + name for name in names]
        gone: dict[str, bool] = {}
        for some in _slices(keys):
            stored = await self._call_in_slices(some if whole else [], stored_values)
            parts = [each for key, value in stored.items() for each in _part_keys(key, value)]
            gone |= await self._delete(some)
            await self.delete_parts(parts)
        return {key[len(start) :]: there for key, there in gone.items()}

    async def delete_parts(self, keys: list[str]) -> None:
        """Deletes these parts of a deleted value, and all parts below them."""
        while keys:
            inner = await self._call_in_slices([*filter(is_inner, keys)], stored_values)
            await self._delete(keys)
            keys = [each for key, value in inner.items() for each in _part_keys(key, value)]

    async def delete_prefix(
        self,
        under: str = "",
        is_own: Callable[[str, bytes], bool] = lambda *_: True,
        only: Callable[[str], bool] = lambda _: True,
    ) -> int:
        """Deletes the names that begin with `under`, and returns their number.

        Args:
            is_own: given a name and its value, returns whether they belong to this integration. This is needed for a
                prefix from before 0.7.0, which has no hash suffix and so may also match the keys of an integration with
                a longer prefix.
            only: given a name, returns whether to delete it.
        """
        start = await self.start()
        mixed = start == self._prefix and not is_word(start)

        def chosen(entry: Entry) -> bool:
            if is_internal(entry.key, entry.value):
                return False
            if mixed and not entry.value.startswith(MARK) and not is_own(entry.key[len(start) :], entry.value):
                return False
            return self.owns_key(entry.key) and only(entry.key[len(start) :])

        return await self.call_with_retries(
            lambda client, timeout: PartsStore(client, needs_quorum=True).delete_prefix(start + under, chosen, timeout)
        )

    # --- internals

    async def call_with_retries(self, call: Callable[[DHTClient, float | None], Awaitable[T]]) -> T:
        try:
            return await call(self._client(), None)
        except DHTError as error:
            if not self._retry_for_s or not is_retryable(error):
                raise
            first = error
        return await retry_until_known(lambda timeout: call(self._client(), timeout), self._retry_for_s, earlier=first)

    async def _call_in_slices(
        self, keys: list[str], call: Callable[[DHTClient, list[str], float | None], Awaitable[dict[str, T]]]
    ) -> dict[str, T]:
        """Makes a call for each slice of these keys, and returns the combined results."""

        async def call_for(some: list[str]) -> dict[str, T]:
            return await self.call_with_retries(lambda client, timeout: call(client, some, timeout))

        found: dict[str, T] = {}
        for some in _slices(keys):
            found |= await call_for(some)
        return found

    async def _delete(self, keys: list[str]) -> dict[str, bool]:
        return await self._call_in_slices(
            keys,
            lambda client, some, timeout: client.delete_many(
                some, consistency=self.level(BatchKind.DELETE), timeout=timeout
            ),
        )

    async def _put_large(self, key: str, value: bytes, ttl_seconds: float | None) -> int:
        """Stores a large value. Only its manifest has a TTL, so that renewing it copies nothing. The nodes delete the
        orphaned chunks."""

        def put(client: DHTClient, timeout: float | None) -> Awaitable[int]:
            values = LargeValues(client)
            terms = values.write_terms(key, ttl_seconds, timeout).replace(chunks_without_ttl=is_collectable(key))
            return values.put(key, value, terms)

        return await self.call_with_retries(put)

    def _to_named_entry(self, entry: Entry) -> Entry:
        """Returns a copy of an entry without the integration's prefix in its key."""
        key = entry.key[len(self.known_start or "") :]
        return Entry(key, entry.value, entry.version, entry.expires_ms, entry.created_ms, entry.updated_ms)

    def owns_key(self, key: str) -> bool:
        """Returns whether a key under this prefix is ours, and not that of another integration."""
        return owner(key) in (None, self.known_start)

    # --- prefix resolution

    async def _resolve_prefix(self) -> str:
        prefix = self._prefix
        client = self._client()
        starts = _starts.setdefault(client, {})
        if prefix not in starts:
            stored = False
            try:
                stored = await (
                    self._is_legacy_prefix(client)
                    if is_word(prefix)
                    else self.call_with_retries(lambda client, _: self._is_legacy_prefix(client))
                )
            except DHTError:
                if not is_word(prefix):
                    raise
                return prefix  # A `WORD:` prefix writes the marker only for the benefit of other prefixes.
            if len(starts) >= STARTS_MAX:
                starts.clear()
            starts[prefix] = prefix if stored or is_word(prefix) else tagged(prefix)
        return starts[prefix]

    async def _is_legacy_prefix(self, client: DHTClient) -> bool:
        """Returns whether the prefix holds keys written by versions before 0.7.0, and so must be used without a hash
        suffix. The first call records the answer in the cluster."""
        marker = _marker_key(self._prefix)
        level = core_of(client).strong_level(BatchKind.GET)
        with contextlib.suppress(AccessDenied):
            if (known := await client.get(marker, consistency=level)) is not None:
                return known == HELD
        stored = False
        with contextlib.suppress(AccessDenied):  # Without permission for the marker, every process has to scan.
            stored = await self._has_legacy_keys(client, level)
            try:
                await client.put(marker, HELD if stored else FREE, if_absent=True)
            except VersionConflict:
                return await client.get(marker, consistency=level) == HELD
        return stored

    async def _has_legacy_keys(self, client: DHTClient, level: Consistency) -> bool:
        """Returns whether the prefix holds any key written by a version before 0.7.0, by scanning it."""
        after: str | None = None
        while True:
            key = await anext(client.iterate_keys(self._prefix, start=after, page_size=1, consistency=level), None)
            if key is None:
                return False
            reserved = (each for each in RESERVED_PREFIXES if key.startswith(each) and len(each) > len(self._prefix))
            neighbour = next(reserved, None) or owner(key) or await self._neighbour(client, key)
            if neighbour is None:
                return True
            if len(neighbour) <= len(self._prefix):
                return False  # That prefix contains ours, so it owns the remaining keys too.
            after = neighbour + "\U0010ffff"

    async def _neighbour(self, client: DHTClient, key: str) -> str | None:
        """Returns the prefix of another integration that wrote this key, or None. This is for keys that do not identify
        their owner by a hash suffix, so it looks up which prefixes are registered in the cluster."""
        markers = {_marker_key(key[:end]): key[:end] for end in range(1, len(key) + 1) if key[:end] != self._prefix}
        try:
            found = await client.get_many(markers, consistency=core_of(client).strong_level(BatchKind.GET))
        except BatchError as error:
            if not any(isinstance(each, AccessDenied) for each in error.failed.values()):
                raise
            return None
        for marker, prefix in markers.items():
            longer = len(prefix) > len(self._prefix)
            if found[marker] == HELD and longer:
                return prefix
            if found[marker] == FREE and is_word(prefix):
                return prefix
        return None


def _slices(keys: list[str]) -> Iterator[list[str]]:
    return (keys[first : first + KEYS_PER_CALL] for first in range(0, len(keys), KEYS_PER_CALL))


def _part_keys(key: str, value: bytes | None) -> list[str]:
    """Returns the further keys, such as chunks, to delete along with a value. If the value cannot be decoded, the nodes
    garbage-collect them later."""
    try:
        return [] if value is None else parts_below(key, value) or parts_of(key, value)
    except InvalidValue:
        return []


def _marker_key(prefix: str) -> str:
    return NOTES + part(prefix)

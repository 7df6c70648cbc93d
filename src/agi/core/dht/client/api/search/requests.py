"""Sends a collection's searches and listings to a coordinator that understands them."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import suppress
from functools import partial
from math import inf

from msgspec.structs import replace

from agi.core.dht.client.api.base import KeyValueClient, core_of
from agi.core.dht.client.api.large_values import ValueReader
from agi.core.dht.client.api.scan import ScanCursor, count_rest
from agi.core.dht.client.api.search.definitions import Definitions
from agi.core.dht.client.api.search.lease import CollectionLease
from agi.core.dht.client.batching.state_machine import BatchKind
from agi.core.dht.client.core.failover import request_with_failover
from agi.core.dht.client.core.turns import CallTurn, Kind
from agi.core.dht.errors import AccessDenied, InvalidKey, Unavailable, VersionConflict
from agi.core.dht.parts.large import MARK as MANIFEST
from agi.core.dht.parts.reassembly import read_attempts
from agi.core.dht.protocol.access import prefix_end
from agi.core.dht.protocol.entry import entry_of
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.protocol.formats.vectors import LOADING_S
from agi.core.dht.protocol.wire.search_messages import Nearest, NearestReply
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.search.filters import Filter
from agi.core.dht.search.nested import NestedCollections
from agi.core.dht.types import Consistency, encode_key

NESTED_S = 5.0
"""How long searches rely on the list of nested collections. Only a restore can add one."""


class SearchRequests:
    """The requests of one `Collection` object.

    Attributes:
        nests: the collection is an integration's, which tells its items from those of other integrations itself.
        nested: the collections with longer prefixes, as last read.
    """

    def __init__(self, client: KeyValueClient, lease: CollectionLease) -> None:
        self.nests = False
        self.nested = NestedCollections()
        self._nested_at = -inf
        self._client = client
        self._core = core_of(client)
        self._lease = lease

    def new(self, where: Filter, under: str, limit: int, consistency: Consistency | str | None) -> Nearest:
        level = self._core.level(BatchKind.GET, consistency)
        start = encode_key(full_key(self._lease.prefix, under))
        prefix = encode_key(self._lease.prefix)
        dims = self._lease.definition.dims
        metric = self._lease.definition.metric
        end = prefix_end(start)
        return Nearest(0, level, 0, prefix, dims, metric, start, end, b"", limit, where.packed)

    async def turn(self, timeout: float | None) -> CallTurn:
        return await self._core.turn(Kind.SEARCH, timeout)

    async def pages(self, request: Nearest, timeout: float | None) -> AsyncGenerator[NearestReply]:
        nested = None
        while True:
            with await self.turn(timeout) as turn:
                nested = nested or await self._nested_for(request, turn.timeout)
                page = await self._ask(request, turn.timeout, nested)
            yield page
            if not page.more:
                return
            page.advance(request)

    async def count(self, request: Nearest, timeout: float | None) -> int:
        """Returns the number of items in a listing."""

        async def count_listed(request: Nearest) -> int:
            return sum([len(page.keys) async for page in self.pages(request, timeout)])

        async def count_items(keys: list[bytes]) -> int:
            return await count_listed(replace(request, start=keys[0], end=keys[-1] + b"\0"))

        if request.where:
            return await count_listed(request)
        level = Consistency(request.consistency)
        nested = await self._nested_for(request, timeout)
        await self._lease.verify(timeout, level)
        cursor = ScanCursor.start(self._core, request.start.decode(), consistency=level, timeout=timeout)
        cursor.dims = request.dims
        return sum([await count_rest(self._core, span, count_items) for span in cursor.without(nested.prefixes)])

    async def ask(self, request: Nearest, timeout: float | None) -> NearestReply:
        """Returns the reply to a request, with the whole values of large items, and without the items of other
        collections."""
        return await self._ask(request, timeout, await self._nested_for(request, timeout))

    async def start_loading(self, timeout: float | None) -> None:
        """Makes the nodes load the index, and reads the nested collections. It works even if some nodes are down."""
        request = self.new(Filter(), "", 0, None)

        async def read_nested() -> None:
            with suppress(Unavailable):  # The first search reads them instead.
                await self._nested_for(request, turn.timeout)

        async def load() -> None:
            with suppress(AccessDenied):  # The user may be allowed only to write the items.
                await self._ask(request, turn.timeout, NestedCollections())

        with await self.turn(timeout) as turn:
            await all_of([read_nested(), load()])  # In sequence, their waits for a silent node would add up.

    def forget_nested(self) -> None:
        """Makes the next request read the list of nested collections again."""
        self._nested_at = -inf

    async def _nested_for(self, request: Nearest, timeout: float | None) -> NestedCollections:
        """Returns at least the nested collections that have keys in a request's range."""
        now = self._core.clock.monotonic()
        if now < self._nested_at + NESTED_S:
            return self.nested
        prefix = self._lease.prefix
        definitions = Definitions(self._client, timeout, Consistency(request.consistency))
        try:
            self.nested = NestedCollections(await definitions.nested_collections(prefix, nests=self.nests))
        except AccessDenied:  # This user may read only a part of the collection.
            under = request.start.decode().removeprefix(prefix)
            if not under:
                return NestedCollections()  # The request is denied too, unless it only starts loading the index.
            return NestedCollections(await definitions.nested_collections(prefix, under, nests=self.nests))
        self._nested_at = now
        return self.nested

    async def _ask(self, request: Nearest, timeout: float | None, nested: NestedCollections) -> NearestReply:
        values: dict[tuple[bytes, bytes], bytes] = {}  # By key and manifest, so that a retry reads only changed items.
        for _ in read_attempts("a large item"):
            reply = await nested.ask(request, partial(self._send, timeout=timeout))
            large = {
                position: (key, record[HEADER:])
                for position, (key, record) in enumerate(zip(reply.keys, reply.records, strict=True))
                if record.startswith(MANIFEST, HEADER)
            }
            values = {item: values[item] for item in large.values() if item in values}
            for position, item in large.items():
                if item in values:
                    continue
                matched = entry_of(item[0].decode(), reply.records[position])
                if matched:
                    with suppress(VersionConflict):  # The item has changed since it matched.
                        reader = ValueReader(self._client, matched, timeout, Consistency(request.consistency))
                        values[item] = await reader.read()
            if all(item in values for item in large.values()):
                break
        for position, item in large.items():
            reply.records[position] = reply.records[position][:HEADER] + values.pop(item)
        return reply

    async def _send(self, request: Nearest, timeout: float | None) -> NearestReply:
        """Sends a request to a coordinator."""
        await self._lease.verify(timeout, Consistency(request.consistency))
        session = self._core.live()
        clock = self._core.clock
        request.waits = timeout is None
        until = clock.monotonic() + LOADING_S
        loading = False
        while clock.monotonic() < until:
            try:
                reply = await request_with_failover(
                    session, "search", request, self._core.seconds(timeout), lambda node: node.searches
                )
            except Unavailable as error:
                if not (loading and error.retryable):
                    raise
                loading = False  # A node that is busy loading may miss one deadline.
                continue
            assert isinstance(reply, NearestReply)
            if not (loading := reply.loading):
                return reply
        raise Unavailable(f"the nodes are still indexing {self._lease.prefix!r:.80} after {LOADING_S:g} s")


def full_key(prefix: str, key: str) -> str:
    """Returns an item's key with its collection's prefix. Raises InvalidKey."""
    if not isinstance(key, str):
        raise InvalidKey(f"key must be a str; got {type(key).__name__}")
    return prefix + key

"""The blocking collection."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from agi.core.dht.client.api.search import Collection
from agi.core.dht.client.sync.bridge import ReopenedAfterFork
from agi.core.dht.client.sync.forwarders import CollectionForwarders
from agi.core.dht.protocol.formats.metadata import Field
from agi.core.dht.protocol.formats.vectors import Definition, Vector


class SyncCollection(ReopenedAfterFork[Collection], CollectionForwarders):
    """A set of items under one key prefix that supports vector search. Returned by `SyncDHTClient.collection`."""

    @property
    def prefix(self) -> str:
        """The prefix under which the items are stored."""
        return self._inner.prefix

    @property
    def definition(self) -> Definition:
        """The number of dimensions, the distance metric and the name of the embedding model."""
        return self._inner.definition

    def packed(
        self,
        vector: Vector | Sequence[Vector] | None = None,
        value: bytes = b"",
        fields: Mapping[str, Field] | None = None,
        *,
        text: str | None = None,
    ) -> bytes:
        """Serializes an item, for client methods such as `put(..., if_absent=True)` and `open_writer`."""
        return self._inner.packed(vector, value, fields, text=text)

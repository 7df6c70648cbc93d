"""A bounded deduplication table that keeps a retried write from being applied twice.

A client identifies each write batch by (client id, sequence number), and reuses that id when it retries at the same
coordinator. The table keeps the most recent batches, either as in flight or with their reply. A retry of a batch that
may have been evicted is refused. A retry of a batch that definitely never arrived, because its link broke, runs as a
first attempt. Sequence numbers increase, so a client's highest evicted number distinguishes the two cases.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Generic, TypeVar

T = TypeVar("T")

CLIENTS_MAX = 16_384
"""Maximum number of clients for which the table remembers the last write batch that it evicted, which it needs to
recognise retries. All other clients share one conservative value."""


class RequestTable(Generic[T]):
    """Recent write batches by id, evicted oldest first. `T` is a batch's in-flight state or its reply.

    Args:
        keys_max: maximum total number of keys in the table's batches.
    """

    def __init__(self, keys_max: int) -> None:
        self._keys_max = keys_max
        self._keys = 0
        self._batches: OrderedDict[tuple[str, int], tuple[T, int]] = OrderedDict()
        self._highest_evicted: dict[str, int] = {}
        """For each client, the highest sequence number among its write batches that were evicted from the table."""
        self._highest_evicted_of_others = -1

    def get(self, client: str, sequence: int) -> T | None:
        found = self._batches.get((client, sequence))
        return None if found is None else found[0]

    def never_came(self, client: str, sequence: int) -> bool:
        """Whether the batch has definitely not been seen before. False if it is in the table or may have been
        evicted."""
        if (client, sequence) in self._batches:
            return False
        return sequence > self._highest_evicted.get(client, self._highest_evicted_of_others)

    def add(self, client: str, sequence: int, state: T, keys: int) -> None:
        """Remembers a client's write batch, so that a retry is recognised. Evicts the oldest batches if the table then
        has too many keys in total."""
        batches = self._batches
        batches[client, sequence] = (state, keys)
        self._keys += keys
        while self._keys > self._keys_max and len(batches) > 1:
            (oldest_client, oldest_sequence), (_, oldest_keys) = batches.popitem(last=False)
            self._keys -= oldest_keys
            self._note_evicted(oldest_client, oldest_sequence)

    def _note_evicted(self, client: str, sequence: int) -> None:
        highest = self._highest_evicted
        previous = highest.pop(client, self._highest_evicted_of_others)  # Reinserting moves it to the end.
        highest[client] = max(sequence, previous)
        if len(highest) > CLIENTS_MAX:
            forgotten = highest.pop(next(iter(highest)))
            self._highest_evicted_of_others = max(self._highest_evicted_of_others, forgotten)

    def drop(self, client: str, sequence: int) -> None:
        """Removes a client's write batch from the deduplication table, if it is there."""
        found = self._batches.pop((client, sequence), None)
        if found is not None:
            self._keys -= found[1]

    def update(self, client: str, sequence: int, state: T) -> None:
        """Replaces the in-flight state of a client's write batch with its reply, which retries then get. Does nothing
        if the batch has been evicted."""
        found = self._batches.get((client, sequence))
        if found is not None:
            self._batches[client, sequence] = (state, found[1])

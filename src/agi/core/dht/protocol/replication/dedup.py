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
        self._left: dict[str, int] = {}
        """For each client, the highest sequence number among its write batches that were evicted from the table."""
        self._left_of_others = -1

    def get(self, client: str, sequence: int) -> T | None:
        found = self._batches.get((client, sequence))
        return None if found is None else found[0]

    def never_came(self, client: str, sequence: int) -> bool:
        """Whether the batch has definitely not been seen before. False if it is in the table or may have been
        evicted."""
        return (client, sequence) not in self._batches and sequence > self._left.get(client, self._left_of_others)

    def add(self, client: str, sequence: int, state: T, keys: int) -> None:
        """Remembers a client's write batch, so that a retry is recognised. Evicts the oldest batches if the table then
        has too many keys in total."""
        batches = self._batches
        batches[client, sequence] = (state, keys)
        self._keys += keys
        while self._keys > self._keys_max and len(batches) > 1:
            (name, number), (_, dropped) = batches.popitem(last=False)
            self._keys -= dropped
            self._note_left(name, number)

    def _note_left(self, client: str, sequence: int) -> None:
        left = self._left
        left[client] = max(sequence, left.pop(client, self._left_of_others))  # Reinserting moves it to the end.
        if len(left) > CLIENTS_MAX:
            self._left_of_others = max(self._left_of_others, left.pop(next(iter(left))))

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

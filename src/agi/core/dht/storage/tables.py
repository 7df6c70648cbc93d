"""The interface through which a node repairs damage in a store's table files (H5 in design/protocol.md)."""

from __future__ import annotations

import abc
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import NamedTuple, TypeAlias

Pace: TypeAlias = Callable[[int], Awaitable[None]]
"""Called with the size of each chunk that background work has read. It waits to keep to a rate limit."""


class RewriteHooks(NamedTuple):
    """What a store needs from its node to rewrite tables.

    Attributes:
        on_lost: called with the token of each record that was in a bad block.
        keys_elsewhere: yields the keys that the other replicas have from a first to a last token. It is needed only if
            both the records and the key index are damaged. Raises DHTError kinds, TimeoutError.
    """

    pace: Pace
    on_lost: Callable[[int], None]
    keys_elsewhere: Callable[[int, int], AsyncIterator[list[bytes]]]


class TableFiles(abc.ABC):
    """The table files of one store.

    Attributes:
        damaged: the error of each table that has a bad block, by file name. It survives a restart.
        on_damage: called when the store finds a further damaged table.
    """

    damaged: dict[str, str]
    on_damage: Callable[[], None] = staticmethod(lambda: None)

    @abc.abstractmethod
    async def verify_indexes(self, pace: Pace) -> None:
        """Reads all tables that hold no records, and notes the damaged ones. Raises StorageError kinds."""

    @abc.abstractmethod
    async def recheck(self, pace: Pace) -> None:
        """Reads the damaged tables again, and forgets those that are intact. Raises StorageError kinds."""

    @abc.abstractmethod
    async def rewrite(self, hooks: RewriteHooks) -> None:
        """Replaces the damaged tables with everything that is readable in them.

        A key whose record was in a bad block stays unreadable until it is written again or purged. Raises DHTError
        kinds or TimeoutError if a damaged table remains.
        """

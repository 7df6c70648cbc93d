"""Detects imported multi-key values that reference keys (parts) which are missing, as in some dumps from before version
0.5.0."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from agi.core.dht.cli.transfer.rows import LoadItem
from agi.core.dht.errors import InvalidValue
from agi.core.dht.parts import declared, large, parts_below, parts_of, redis_lists

LOOKUP_BATCH = 32
"""How many keys to fetch per request when checking that the chunks referenced by imported values exist in the
cluster."""


class MissingParts:
    """Tracks the keys that imported values reference (their parts, such as chunks), to find those that were never
    imported."""

    def __init__(self) -> None:
        self._prefixes = tuple(each.prefix for each in declared())
        self._stored: set[str] = set()
        self._referenced: dict[str, str] = {}
        """Maps each referenced key that has not been imported yet, such as a chunk, to the input location of the value
        that references it."""

    def add(self, item: LoadItem) -> None:
        """Records that a key was imported: either a part of a multi-key value, such as a chunk, or a value whose parts
        must be imported too."""
        if item.key.startswith(self._prefixes) and self._referenced.pop(item.key, None) is None:
            self._stored.add(item.key)
        # Older parts of a session or journal that expires may have expired before it.
        if item.ttl_seconds is None or item.value.startswith((redis_lists.MARK, large.MARK)):
            for part in referenced_parts(item):
                if part in self._stored:
                    self._stored.discard(part)
                else:
                    self._referenced[part] = item.source

    def values(self, get_many: Callable[[Iterable[str]], Mapping[str, bytes | None]]) -> dict[str, str]:
        """Returns an error message, by input location, for each imported value that references keys found in neither
        the file nor the cluster."""
        lacking: Counter[str] = Counter()
        names = list(self._referenced)
        for first in range(0, len(names), LOOKUP_BATCH):
            for part, value in get_many(names[first : first + LOOKUP_BATCH]).items():
                lacking[self._referenced[part]] += value is None
        return {
            source: f"{count} of its parts are neither in the file nor in the cluster"
            for source, count in lacking.items()
            if count
        }


def referenced_parts(item: LoadItem) -> list[str]:
    """Returns the further keys, such as chunks, that an imported value references. An unparsable value has none, and is
    stored as is."""
    try:
        return parts_below(item.key, item.value) or parts_of(item.key, item.value)
    except InvalidValue:
        return []

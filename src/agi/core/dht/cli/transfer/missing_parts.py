"""Detects imported multi-key values that reference keys (parts) which are missing, as in some dumps from before version
0.5.0."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace

from agi.core.dht.cli.transfer.rows import LoadItem
from agi.core.dht.errors import InvalidValue
from agi.core.dht.parts import is_part, parts_below, parts_of, parts_outlive_manifest

LOOKUP_BATCH = 32
"""How many keys to fetch per request when checking that the chunks referenced by imported values exist in the
cluster."""


class MissingParts:
    """Holds back the imported values whose parts have not all been imported, so that none replaces an intact value."""

    def __init__(self) -> None:
        self._complete: set[str] = set()
        """The keys of the imported parts that no value has referenced yet, and whose own parts have all been
        imported."""
        self._held: dict[str, tuple[LoadItem, list[str]]] = {}

    def hold_back_if_incomplete(self, item: LoadItem) -> bool:
        """Registers the next imported item. Returns True if it is held back until the end of the import, because some
        of its parts have not been imported."""
        self._held.pop(item.key, None)  # The last row of a key wins.
        parts = referenced_parts(item)
        unseen = [part for part in parts if part not in self._complete]
        self._complete.difference_update(parts)
        if is_part(item.key, item.value):
            if not unseen:
                self._complete.add(item.key)
        elif unseen:
            self._held[item.key] = item, unseen
        return item.key in self._held

    def held(self, get_many: Callable[[Iterable[str]], Mapping[str, bytes | None]]) -> Iterator[LoadItem]:
        """Yields the items that were held back, at the end of the import. Their missing parts are looked up in the
        cluster with `get_many`, and an item has its `error` set if some are not there either.

        If the parts may simply have expired, `error` is set only if the item would overwrite a different value.
        """
        for item, unseen in self._held.values():
            lacking = 0
            while unseen:
                found = get_many(unseen[:LOOKUP_BATCH])
                unseen = unseen[LOOKUP_BATCH:]
                for part, value in found.items():
                    lacking += value is None
                    unseen += [] if value is None else referenced_parts(LoadItem("", part, value))
            if lacking and item.ttl_seconds is not None and not parts_outlive_manifest(item.key, item.value):
                lacking *= get_many([item.key])[item.key] not in (None, item.value)  # They may just have expired.
            yield replace(item, error=describe_missing(lacking)) if lacking else item


def describe_missing(count: int) -> str:
    return f"{count} of its parts {'is' if count == 1 else 'are'} neither in the file nor in the cluster"


def referenced_parts(item: LoadItem) -> list[str]:
    """Returns the further keys, such as chunks, that an imported value references. An unparsable value has none, and is
    stored as is."""
    try:
        return parts_below(item.key, item.value) or parts_of(item.key, item.value)
    except InvalidValue:
        return []

"""HSCAN, SSCAN and ZSCAN. A small collection is returned in a single page."""

from __future__ import annotations

from typing import Any

from agi.core.dht.redis.datatypes.sorted_sets import ranked
from agi.core.dht.redis.model.glob import glob
from agi.core.dht.redis.model.item import Item, command, integer, options
from agi.core.dht.redis.model.large_collections import LargeCollection
from agi.core.dht.redis.model.values import Scores
from agi.core.dht.redis.resp.replies import SYNTAX, RedisError, number_text

PAGE = 100
"""The minimum number of members in a page of a large collection, because each page costs a quorum read."""


def checked_cursor(cursor: bytes) -> int:
    """Parses a scan cursor. Raises RedisError."""
    if not cursor.isdigit() or len(cursor) > 20:
        raise RedisError("ERR invalid cursor")
    return int(cursor)


def _register_scan(name: str, kind: type) -> None:
    def run(item: Item, now: int, cursor: bytes, *words: bytes) -> Any:
        begin = checked_cursor(cursor)
        following = 0
        found = options(words, "NOVALUES" if kind is dict else "", "MATCH COUNT")
        if (count := integer(found.get("COUNT", b"10"))) < 1:
            raise SYNTAX
        test = glob(found.get("MATCH", b"*"))
        value = item.get(kind)
        if isinstance(value, LargeCollection):
            following, value = value.page(begin, max(count, PAGE))
        elif kind is Scores:  # Programs rely on Redis's order for a small sorted set.
            value = {member: score for score, member in ranked(value)}
        members = [member for member in value if test.match(member)]
        if kind is dict and "NOVALUES" not in found:
            members = [word for member in members for word in (member, value[member])]
        elif kind is Scores:
            members = [word for member in members for word in (member, number_text(value[member]))]
        return [b"%d" % following, members]

    command(-3, name=name)(run)


_register_scan("HSCAN", dict)
_register_scan("SSCAN", set)
_register_scan("ZSCAN", Scores)

"""The tags by which a key names the integration that owns it (integrations/keyspace.py)."""

from __future__ import annotations

import re

import xxhash

_TAG = re.compile("~[0-9a-f]{12}:")


def tagged(prefix: str) -> str:
    """Returns the prefix followed by its tag, `~HASH:`. The tag keeps its keys apart from those of overlapping
    prefixes, such as `user1` and `user10`."""
    return f"{prefix}~{xxhash.xxh3_64_hexdigest(prefix.encode())[:12]}:"


def tagged_prefix_of(key: str) -> str | None:
    """Returns the start of a key up to the end of its tag, or None if it has no tag."""
    if "~" in key:
        for found in _TAG.finditer(key):
            if tagged(key[: found.start()]) == key[: found.end()]:
                return key[: found.end()]
    return None

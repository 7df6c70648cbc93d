"""The key prefixes under which the store keeps its own records. A feature that owns a prefix lists and deletes all keys
under it, so its prefix must not overlap one of these."""

from __future__ import annotations

RESERVED_PREFIXES = {
    "journal:": "the chunks of integrations",
    "large:": "the chunks of large values",
    "lock:": "locks",
    "queue:": "job queues",
    "resp:": "the Redis port",
    "vectors:": "the definitions of collections",
}


def reserved_overlap(prefix: str) -> str | None:
    """Describes the reserved prefix that shares keys with this one, or returns None if there is none.

    >>> reserved_overlap("q"), reserved_overlap("queue:docs:"), reserved_overlap("queues:")
    ("'queue:', which is reserved for job queues", "'queue:', which is reserved for job queues", None)
    """
    for reserved, use in RESERVED_PREFIXES.items():
        if reserved.startswith(prefix) or prefix.startswith(reserved):
            return f"{reserved!r}, which is reserved for {use}"
    return None

"""Key layout of a memory reference and its index entries (cognitive/memories.py).

mem:TYPE:KEY                            the reference
mem-by:TYPE:FIELD=VALUE:TIME:KEY        an index entry, sorted newest first
mem-by:TYPE:=:TIME:KEY                  the index entry that every reference has. Only this one may hold an embedding
"""

from __future__ import annotations

import re

from google.protobuf.message import DecodeError

from agi.core.dht.parts import Parts
from agi.core.dht.parts.escaping import part
from agi.core.dht.proto.dht_cognitive_pb2 import MemoryRef

HEAD_PREFIX = "mem:"
ENTRY_PREFIX = "mem-by:"
TIME_MAX = (1 << 48) - 1
"""The largest timestamp, in milliseconds since the Unix epoch. It is about 8,000 years away."""
TIME_DIGITS = 12
_ENTRY = re.compile(r"mem-by:(?P<type>[^:]*):[^:]*=[^:]*:[0-9a-f]{12}:(?P<key>.+)", re.DOTALL)


def entries_under(memory_type: str, field: str, value: str) -> str:
    """Returns the key prefix of the index entries for this field and value."""
    return f"{ENTRY_PREFIX}{part(memory_type)}:{field}={part(value)}:"


def descending(time_ms: int) -> str:
    """Encodes a timestamp so that keys sort newest first."""
    return f"{TIME_MAX - time_ms:0{TIME_DIGITS}x}"


def labels(ref: MemoryRef) -> set[tuple[str, str]]:
    """Returns the (field, value) pairs under which a memory reference is indexed. It always includes the empty pair,
    whose index lists all memories of a type."""
    fields = ("session_id", "task_type", "scenario_id")
    found = {(field, getattr(ref, field)) for field in fields if getattr(ref, field)}
    found |= {("tag", tag) for tag in ref.tags}
    if ref.HasField("success"):
        found.add(("success", str(ref.success)))
    return found | {("", "")}


def entries(ref: MemoryRef) -> list[str]:
    """Returns the keys of a reference's index entries."""
    when = descending(ref.created_ms)
    return [f"{entries_under(ref.memory_type, *label)}{when}:{ref.key}" for label in sorted(labels(ref))]


def _named(key: str, value: bytes) -> list[str]:
    try:
        ref = MemoryRef.FromString(value)
    except DecodeError:  # Another application uses the same prefix. Its values may also parse by chance.
        return []
    return entries(ref) if ref.key and key == f"{HEAD_PREFIX}{part(ref.memory_type)}:{ref.key}" else []


def _head(entry: str) -> str | None:
    found = _ENTRY.fullmatch(entry)
    return found and f"{HEAD_PREFIX}{found['type']}:{found['key']}"


ENTRIES = Parts(prefix=ENTRY_PREFIX, heads=HEAD_PREFIX, named=_named, head=_head)

"""The key prefixes under which the store keeps its own records. Applications may use them too, so a feature that
deletes all keys under its prefix must spare these records."""

from __future__ import annotations

import re

from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.formats.streams import head_of, parse_chunk_key
from agi.core.dht.protocol.formats.vectors import definition_of
from agi.core.dht.protocol.registers.locks import unpack_lock
from agi.core.dht.protocol.registers.rate_limits import bucket_of

RESERVED_PREFIXES = ("journal:", "large:", "lock:", "queue:", "resp:", "vectors:")
"""Those of streams and runs are left out, because `is_internal` recognizes all of their records."""
PROCESS_PREFIXES = ("resp:port:", "resp:scan:")
"""The keys with which Redis ports announce themselves and keep their cursors. A copy of the data must not have them,
or its ports would redirect clients to the original's."""
_INTERNAL_NAME = re.compile(
    r"journal:(?::|[^:]+:[0-9a-f]{15}[0-9a-frx]$)"
    r"|large:(?:piece|work):"
    r"|queue:[^:]*:(?:head$|~|(?:job-[a-z]+|piece|worker|worker-bell):)"
    r"|resp:(?:db[0-9]+|node|piece|port|scan):"
    r"|queue\+part:queue:[^:]+:~state:"
)
_DECODERS = {"lock:": unpack_lock, "vectors:": definition_of, "stream:": head_of, "rate-limit:": bucket_of}
"""Locks, collections, streams and rate limits can have any name, so only their values identify them."""


def is_internal(key: str, value: bytes | None = None) -> bool:
    """Returns whether a record is one of the store's own. Without the value, locks, rate limits, the definitions of
    collections and the head records of streams are not recognized.

    >>> is_internal("queue:mail:head"), is_internal("queue:mail:1"), is_internal("vectors:a", b"text")
    (True, False, False)
    """
    decode = _DECODERS.get(key[: key.find(":") + 1])
    if decode is None or value is None:
        return _INTERNAL_NAME.match(key) is not None or parse_chunk_key(key.encode(errors="replace")) is not None
    try:
        decode(value)
    except DHTError:
        return False
    return True

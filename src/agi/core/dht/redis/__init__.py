r"""Redis compatibility: a port that speaks the Redis protocol, so Redis clients can use a cluster (docs/redis.md).

The port runs as a sidecar process of its node. A Redis string is a plain key with the same name and bytes, so native
clients and Redis clients share it. Native clients can decode a Redis collection with `read`:

>>> read(b"\0agi.dht.redis\1h\x81\xc4\x04name\xc4\x03ann")
{b'name': b'ann'}
"""

from __future__ import annotations

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.redis.model.chunked_list import Sequence
from agi.core.dht.redis.model.large_collections import LargeCollection
from agi.core.dht.redis.model.values import Scores, Stream, Value, load

__all__ = ["Scores", "read"]


def read(value: bytes | None) -> Value:
    """Decodes a Redis value that a native client read.

    A string is returned as bytes, and a hash, list, set or sorted set as a dict, list, set or `Scores`. Raises
    InvalidRequest for a stream, and for the manifest of a collection whose members are in other keys.

    All native reads, including scans, watches and transactions, return a collection as one value, and so does gRPC up
    to 8 MiB.
    """
    found = load(value)
    if isinstance(found, Stream):
        raise InvalidRequest("a stream must be read through the Redis port")
    if isinstance(found, Sequence | LargeCollection):
        raise InvalidRequest(f"this is only the manifest of a collection of {len(found)} members: read it with `get`")
    return found

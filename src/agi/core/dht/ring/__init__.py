"""Key placement: consistent hashing, the joint ring of a membership change, and the agreed topology.

`HashRing` is the public, mutable ring. `Ring` is the immutable one that nodes use.
"""

from agi.core.dht.ring.consistent import (
    HASH_ALGORITHMS,
    TOKENS,
    VNODES_MAX,
    HashRing,
    Partition,
    Ring,
    VirtualNode,
    check_node_hashes,
    points_of,
    token_bytes,
)
from agi.core.dht.types import Node

__all__ = [
    "HASH_ALGORITHMS",
    "TOKENS",
    "VNODES_MAX",
    "HashRing",
    "Node",
    "Partition",
    "Ring",
    "VirtualNode",
    "check_node_hashes",
    "points_of",
    "token_bytes",
]

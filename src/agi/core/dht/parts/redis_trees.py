"""Key layout of a large Redis hash, set or sorted set, which is a B+tree (redis/model/tree.py).

KEY                               the manifest: MARK, a type letter, then an encoded `TreeHead`. KEY can be any key
resp:node:{HOME}:{tree}{name}     a tree node: its n keys, followed by its n values
resp:node:{HOME}:{tree}ff{...}    a claim: the key to which the tree was renamed

A node's name is its level (0 for a leaf), the tree's generation when it was written, and random bytes. The values of an
inner node are references: a child's name, and the number of entries below it.

HOME is the key at which the tree was created. A rename moves only the manifest, starts the next generation, and adds a
claim, through which garbage collection finds the manifest. A claim is named like a node of level 255. If a dump from
before the rename is loaded, two keys share nodes, so a node must not be deleted without checking the claims.

The prefix differs from that of list chunks, which version 0.7 deletes unless a list or stream references them.
"""

from __future__ import annotations

import contextlib
import re
import struct
from collections.abc import Mapping

import msgspec

from agi.core.dht.parts import Parts, Rename
from agi.core.dht.parts.escaping import escaped, unescaped
from agi.core.dht.parts.redis_lists import MARK, with_first_field
from agi.core.dht.protocol.formats.chunked_list import members_of
from agi.core.dht.runtime.decoders import msgpack_decoder

HASH = b"H"
SET = b"S"
SORTED_SET = b"Z"
HEADS = (MARK + HASH, MARK + SET, MARK + SORTED_SET)
NODE_PREFIX = "resp:node:"
TREE_ID_BYTES = 10
NAME_BYTES = 13
COUNT_BYTES = 5
GENERATION = slice(1, 5)
"""The position of the generation in a name."""
CLAIM_LEVEL = 255
RENAMED = 1
COPIED = 2
NODE_ID_BYTES = TREE_ID_BYTES + NAME_BYTES
BY_MEMBER = b"m"
BY_SCORE = b"s"
"""The first byte of an entry's key. A member's key continues with a 4-byte hash of the member, and then the member. A
sorted set has a second entry for each member, whose key continues with the score, and then the member."""
MEMBER_AT = 5
SCORE = struct.Struct(">d")
_NODE = re.compile(rf"{NODE_PREFIX}(?P<key>[^:]*):[0-9a-f]{{{2 * NODE_ID_BYTES}}}", re.DOTALL)


class TreeHead(msgspec.Struct, array_like=True):
    """The manifest of a tree.

    Attributes:
        root: the reference to the root node, or empty if there are no nodes.
        count: the number of entries, including the effect of the buffer.
        size: the total bytes of the collection's members and their values.
        buffer: the changes that are not in the nodes yet. Each key has its value (None if it was deleted), and whether
            the nodes contain the key.
        home: the key under which the nodes are stored, or empty if the tree has never been renamed.
        claim: the name of the claim that the last rename has added.
        pending: RENAMED or COPIED, until the port has stored the claim or copied the nodes. It is stored as 0.
    """

    id: bytes
    root: bytes = b""
    count: int = 0
    size: int = 0
    buffer: dict[bytes, tuple[bytes | None, bool]] = {}
    home: str = ""
    claim: bytes = b""
    pending: int = 0

    @property
    def generation(self) -> int:
        """The number of times that the tree has been renamed."""
        return int.from_bytes(self.claim[GENERATION])

    def prefix(self, key: str) -> str:
        """Returns the key prefix of the nodes and claims, given the key of this manifest."""
        return nodes_under(self.home or key) + self.id.hex()


decode_head = msgpack_decoder(TreeHead)


def head_of(value: bytes) -> TreeHead | None:
    """Returns the head of a tree's manifest, or None for any other value. Raises msgspec.DecodeError."""
    return decode_head(value[len(MARK) + 1 :]) if value.startswith(HEADS) else None


def nodes_under(key: str) -> str:
    """Returns the key prefix of the nodes of the trees that were created at `key`."""
    return f"{NODE_PREFIX}{escaped(key)}:"


def flattened(value: bytes, nodes: Mapping[str, bytes]) -> bytes:
    """Returns a tree's collection as a single value, in the format of a small collection. `nodes` has all its nodes."""
    entries: dict[bytes, bytes | None] = {}
    for name, packed in nodes.items():
        if not _level(name):
            node = members_of(packed)
            entries.update(zip(node[: len(node) // 2], node[len(node) // 2 :], strict=True))
    entries.update((entry, new) for entry, (new, _) in decode_head(value[len(MARK) + 1 :]).buffer.items())
    found = {entry[MEMBER_AT:]: held for entry, held in entries.items() if held is not None and entry[:1] == BY_MEMBER}
    kind = value[len(MARK) : len(MARK) + 1]
    body: object = found
    if kind == SET:
        body = list(found)
    elif kind == SORTED_SET:
        body = {member: SCORE.unpack(score)[0] for member, score in found.items()}
    return MARK + kind.lower() + msgspec.msgpack.encode(body)


def _level(part: str) -> int:
    return int(part[-2 * NAME_BYTES :][:2], 16)


def _is_inner(part: str) -> bool:
    return _NODE.fullmatch(part) is not None and 0 < _level(part) < CLAIM_LEVEL


def _tree_of(part: str) -> str:
    return part[: -2 * NAME_BYTES]


def _claims(part: str) -> str:
    return f"{_tree_of(part)}{CLAIM_LEVEL:x}"


def _named(key: str, value: bytes) -> list[str]:
    if _is_inner(key):
        node = members_of(value)
        return [_tree_of(key) + child[:NAME_BYTES].hex() for child in node[len(node) // 2 :]]
    if (head := head_of(value)) is None:
        return []
    return [head.prefix(key) + name.hex() for name in (head.claim, head.root[:NAME_BYTES]) if name]


def _head(part: str) -> str | None:
    found = _NODE.fullmatch(part)
    return found and unescaped(found["key"])


def _with_new_ids(key: str, value: bytes, rename: Rename) -> tuple[str, bytes]:
    if _head(key) is not None:  # Nodes reference each other without the tree's id.
        prefix, _, name = key.rpartition(":")
        return f"{prefix}:{rename(bytes.fromhex(name)).hex()}", value
    return key, with_first_field(value, rename(decode_head(value[len(MARK) + 1 :]).id))


def _describe_if_unmovable(value: bytes) -> str:
    with contextlib.suppress(msgspec.DecodeError):
        head = head_of(value)
        if head is not None and head.home:  # A copy would share the original's nodes.
            return "a large Redis collection that has been renamed"
    return ""


NODES = Parts(
    prefix=NODE_PREFIX,
    heads="",
    named=_named,
    head=_head,
    is_inner=_is_inner,
    claims=_claims,
    outlive_manifest=True,
    with_new_ids=_with_new_ids,
    sibling_prefix=_tree_of,
    is_movable=True,
    describe_if_unmovable=_describe_if_unmovable,
)

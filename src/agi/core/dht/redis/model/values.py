"""Maps Redis keys and values to store keys and values.

Keys: a key in database 0 has the same name in the store. Store keys are strings, so each byte that is not valid UTF-8
is escaped as a private-use character. Characters of that range in a Redis key are escaped bytewise too, so the mapping
is one-to-one. Databases 1 to 15 have a key prefix. In database 0, a key that starts with a reserved prefix has its
first colon escaped.

Values: a string is stored unchanged, so native clients see the same bytes and counters. A collection is stored as
MessagePack after a magic prefix that strings may not start with. Nothing is ever unpickled.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any, TypeAlias

import msgspec

from agi.core.dht.parts.large import CHUNK_PREFIX, WORK_PREFIX
from agi.core.dht.parts.large import MARK as LARGE
from agi.core.dht.parts.redis_lists import LONG_LIST, MARK, STREAM, SequenceHead
from agi.core.dht.parts.redis_trees import HASH, SET, SORTED_SET, decode_head
from agi.core.dht.protocol.formats.chunked_list import Segment, mark_as_moved
from agi.core.dht.redis.model.chunked_list import Sequence
from agi.core.dht.redis.model.large_collections import LargeCollection, LargeHash, LargeScores, LargeSet
from agi.core.dht.redis.model.tree import BTree
from agi.core.dht.redis.resp.replies import RedisError
from agi.core.dht.runtime.decoders import msgpack_decoder
from agi.core.dht.types import KEY_BYTES_MAX

_FIRST = 0x10FE00
"""The first of the Unicode private-use code points that represent raw bytes in key names: byte `n` becomes `_FIRST +
n`. `_FIRST + 256` represents the empty key."""
_EMPTY = chr(_FIRST + 256)
_SPECIAL = re.compile("[\udc80-\udcff\U0010fe00-\U0010ffff]")
DATABASES = 16
_COLON = chr(_FIRST + ord(":"))
OWN_PREFIXES = (WORK_PREFIX, CHUNK_PREFIX, "resp:")
"""Key prefixes reserved for internal use. Clients of database 0 can neither see nor modify such keys."""


class Scores(dict[bytes, float]):
    """A sorted set: the score of each member."""


class StreamConsumer:
    """A consumer in a consumer group.

    Attributes:
        seen: its last-seen time.
        runs: the segments of its pending (unacknowledged) entries (redis/datatypes/stream_pending.py).
    """

    __slots__ = ("runs", "seen")

    def __init__(self, seen: int, runs: list[Segment] | None = None) -> None:
        self.seen = seen
        self.runs = runs or []


class StreamGroup:
    """A consumer group of a Redis stream. Entry ids are kept as 16 bytes, which sort in id order.

    Attributes:
        last: the id of the last entry delivered to the group.
        read: the number of entries delivered, or -1 if unknown.
    """

    __slots__ = ("consumers", "last", "read")

    def __init__(self, last: bytes, read: int, consumers: dict[bytes, StreamConsumer] | None = None) -> None:
        self.last = last
        self.read = read
        self.consumers = consumers or {}


class Stream:
    """A stream. Each entry is its id followed by the encoded list of its fields and values.

    Attributes:
        last: the id of the newest entry ever added.
        added: the number of entries ever added.
        deleted: the highest deleted id.
    """

    __slots__ = ("added", "deleted", "groups", "last", "runs")

    def __init__(
        self,
        runs: list[Segment],
        last: bytes = bytes(16),
        added: int = 0,
        deleted: bytes = bytes(16),
        groups: dict[bytes, StreamGroup] | None = None,
    ) -> None:
        self.runs = runs
        self.last = last
        self.added = added
        self.deleted = deleted
        self.groups = groups or {}

    @property
    def entries(self) -> Sequence:
        return Sequence(self.runs)

    def __len__(self) -> int:
        return len(self.entries)

    def __bool__(self) -> bool:
        return True


class _StoredGroup(msgspec.Struct, array_like=True):
    """The stored form of a stream's consumer group. `consumers` maps each consumer's name to its last-seen time and to
    how many of the stream's segments hold its unacknowledged entries."""

    name: bytes
    last: bytes
    read: int
    consumers: dict[bytes, tuple[int, int]]


class _LegacyGroup(msgspec.Struct, array_like=True):
    """A stream's consumer group as earlier versions stored it. `pending` maps the id of each unacknowledged entry to
    (consumer, delivery time, delivery count)."""

    last: bytes
    read: int = 0
    pending: dict[bytes, tuple[bytes, int, int]] = {}
    consumers: dict[bytes, int] = {}

    def group(self) -> StreamGroup:
        consumers = {name: StreamConsumer(seen) for name, seen in self.consumers.items()}
        given: dict[bytes, list[bytes]] = {}
        for entry, (name, since, count) in sorted(self.pending.items()):
            given.setdefault(name, []).append(entry + _encode((since, count)))
        for name, members in given.items():
            consumers.setdefault(name, StreamConsumer(0)).runs = Sequence.of(members).runs
        return StreamGroup(self.last, self.read, consumers)


class _StoredStream(msgspec.Struct, array_like=True):
    """The stored form of a Redis stream.

    `runs` lists the segments (consecutive parts) of the stream's entries, followed by those of each consumer's
    unacknowledged entries, so that one list references every chunk.
    """

    runs: list[Segment]
    last: bytes
    added: int
    deleted: bytes
    groups: list[_StoredGroup] | dict[bytes, _LegacyGroup]

    @classmethod
    def of(cls, stream: Stream) -> _StoredStream:
        groups = [
            _StoredGroup(
                name, group.last, group.read, {who: (one.seen, len(one.runs)) for who, one in group.consumers.items()}
            )
            for name, group in stream.groups.items()
        ]
        return cls(
            [run for runs in sequences_in(stream) for run in runs],
            stream.last,
            stream.added,
            stream.deleted,
            groups,
        )

    def stream(self) -> Stream:
        if isinstance(self.groups, dict):
            groups = {name: former.group() for name, former in self.groups.items()}
            return Stream(self.runs, self.last, self.added, self.deleted, groups)
        at = end = len(self.runs) - sum(count for group in self.groups for _, count in group.consumers.values())
        groups = {}
        for stored in self.groups:
            group = groups[stored.name] = StreamGroup(stored.last, stored.read)
            for name, (seen, count) in stored.consumers.items():
                group.consumers[name] = StreamConsumer(seen, self.runs[at : at + count])
                at += count
        return Stream(self.runs[:end], self.last, self.added, self.deleted, groups)


Value: TypeAlias = (
    bytes | bytearray | dict[bytes, bytes] | list[bytes] | Sequence | set[bytes] | Scores | LargeCollection | Stream
) | None
STRING_TYPES = (bytes, bytearray)
LARGE_FORMS: dict[type, type[LargeCollection]] = {dict: LargeHash, set: LargeSet, Scores: LargeScores}
_LARGE_KINDS: dict[bytes, type[LargeCollection]] = {HASH: LargeHash, SET: LargeSet, SORTED_SET: LargeScores}
_KINDS: dict[type, tuple[bytes, str]] = {
    dict: (b"h", "hash"),
    list: (b"l", "list"),
    set: (b"s", "set"),
    Scores: (b"z", "zset"),
    Sequence: (LONG_LIST, "list"),
    Stream: (STREAM, "stream"),
    LargeHash: (HASH, "hash"),
    LargeSet: (SET, "set"),
    LargeScores: (SORTED_SET, "zset"),
}
_encode = msgspec.msgpack.Encoder().encode
_hash = msgspec.msgpack.Decoder(dict[bytes, bytes]).decode
_items = msgspec.msgpack.Decoder(list[bytes]).decode
_long = msgpack_decoder(SequenceHead)
_stream = msgpack_decoder(_StoredStream)
_scores = msgspec.msgpack.Decoder(dict[bytes, float]).decode


def prefix_of(database: int) -> str:
    return f"resp:db{database}:" if database else ""


def is_in_database(name: str, prefix: str) -> bool:
    """Returns whether a store key belongs to the Redis database with this prefix."""
    return name.startswith(prefix) if prefix else not name.startswith(OWN_PREFIXES)


def name_of(key: bytes, prefix: str = "") -> str:
    """Returns the name under which a Redis key is stored in the cluster: the database's `prefix` and the key as text,
    with invalid UTF-8 escaped. Raises RedisError if it is too long."""
    if key and key.isascii():
        text = key.decode()
    elif key:
        text = _SPECIAL.sub(_private, key.decode("utf-8", "surrogateescape"))
    else:
        text = _EMPTY
    if not prefix and text.startswith(OWN_PREFIXES):
        text = text.replace(":", _COLON, 1)
    name = prefix + text
    if len(name) > KEY_BYTES_MAX // 4 and len(name.encode()) > KEY_BYTES_MAX:
        raise RedisError(f"ERR the key is too long: the limit is {KEY_BYTES_MAX} bytes, including the database prefix")
    return name


def _private(found: re.Match[str]) -> str:
    return "".join(chr(_FIRST + byte) for byte in found.group().encode("utf-8", "surrogateescape"))


def store_prefix_for(begin: bytes, prefix: str) -> str:
    """Returns the store key prefix shared by all Redis keys that start with `begin`."""
    text = _SPECIAL.split(begin.decode("utf-8", "surrogateescape"))[0]  # It may end within a character.
    if not prefix and text.startswith(("large:", "resp:")):
        text = text.partition(":")[0]  # The colon is escaped in some of these keys.
    return prefix + text


def key_of(name: str, prefix: str = "") -> bytes:
    """Returns the Redis key that is stored in the cluster under `name`. It is the inverse of `name_of`."""
    text = name[len(prefix) :]
    if text.isascii():
        return text.encode()
    if text == _EMPTY:
        return b""
    return b"".join(
        bytes([ord(char) - _FIRST]) if _FIRST <= ord(char) < _FIRST + 256 else char.encode() for char in text
    )


def kind_of(value: Value) -> str:
    """Returns a value's type name, as reported by TYPE."""
    if value is None:
        return "none"
    return "string" if type(value) in STRING_TYPES else _KINDS[type(value)][1]


def kind_stored(stored: bytes | None) -> str:
    """Returns the Redis type name of a stored value, as reported by TYPE, without decoding the value."""
    if stored is None or not stored.startswith(MARK):
        return "none" if stored is None else "string"
    letter = stored[len(MARK) : len(MARK) + 1]
    return next((name for sign, name in _KINDS.values() if sign == letter), "unknown")


def load(stored: bytes | None) -> Value:
    """Decodes a stored value. Raises RedisError."""
    if stored is None or not stored.startswith(MARK):
        return stored
    kind = stored[len(MARK) : len(MARK) + 1]
    body = stored[len(MARK) + 1 :]
    try:
        if kind == b"h":
            return _hash(body)
        if kind == b"l":
            return _items(body)
        if kind == b"s":
            return set(_items(body))
        if kind == b"z":
            return Scores(_scores(body))
        if kind in _LARGE_KINDS:
            return _LARGE_KINDS[kind](BTree(decode_head(body)))
        if kind == LONG_LIST:
            return Sequence(_long(body).runs)
        if kind == STREAM:
            return _stream(body).stream()
    except msgspec.MsgspecError as error:
        raise RedisError(f"ERR the stored value is corrupt: {error}") from None
    raise RedisError("ERR this value was written by a newer version of the Redis port")


def dump(value: Any, *, is_drained: bool = False) -> bytes:
    """Encodes a value for storage. With `is_drained`, a manifest is marked as one that adds no data. Raises
    RedisError."""
    if type(value) not in STRING_TYPES:
        body = _encode(_stored(value))
        if is_drained and isinstance(value, LargeCollection | Sequence | Stream):
            body = mark_as_moved(body)
        return b"%b%b%b" % (MARK, _KINDS[type(value)][0], body)
    if value.startswith((MARK, LARGE)):
        raise RedisError("ERR a string must not start with a byte prefix that is reserved for internal values")
    return bytes(value)


def small_form(value: Any, members: Collection[bytes] | None = None) -> Any:
    """Returns a large collection as a dict, set or `Scores`, and any other value as it is. With `members`, the result
    may lack all other members. Raises ChunksMissing."""
    if not isinstance(value, LargeCollection):
        return value
    if members is None or len(members) >= len(value):
        items = value.items()
    else:
        items = [item for item in zip(members, value.get_many(members), strict=True) if item[1] is not None]
    if type(value) is LargeSet:
        return {member for member, _ in items}
    return Scores(items) if type(value) is LargeScores else dict(items)


def _stored(value: Any) -> Any:
    if isinstance(value, LargeCollection):
        return value.tree.head
    if type(value) is Stream:
        return _StoredStream.of(value)
    if type(value) is set:
        return list(value)
    if type(value) is Sequence:
        return SequenceHead(value.runs)
    return value


def sequences_in(value: Any) -> list[list[Segment]]:
    """Returns the lists within a value that may be stored in chunks, each as its segments (consecutive parts).

    A long list has one. A stream has one for its entries, then one for each consumer's unacknowledged entries. Other
    values have none.
    """
    if type(value) is Stream:
        consumers = [one.runs for group in value.groups.values() for one in group.consumers.values()]
        return [value.runs, *consumers]
    return [value.runs] if type(value) is Sequence else []

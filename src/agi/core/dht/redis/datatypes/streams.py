"""Stream commands. A stream and its groups are one value (redis/model/values.py), so each command is atomic."""

from __future__ import annotations

import bisect
import sys
from collections.abc import Iterable
from typing import Any

import msgspec

from agi.core.dht.protocol.formats.chunked_list import PIECE, Segment
from agi.core.dht.redis.model.chunked_list import CHUNK_CACHE, Sequence
from agi.core.dht.redis.model.item import Item, command, integer, options
from agi.core.dht.redis.model.keyset import LoadedKeys, multi_key_command
from agi.core.dht.redis.model.values import Stream
from agi.core.dht.redis.resp.replies import NO_LIST, OK, SYNTAX, WRONG_TYPE, RedisError, Streams, error_of, wrong_arity

ID_BYTES = 16
FIRST = bytes(ID_BYTES)
LAST = b"\xff" * ID_BYTES
_BAD_ID = error_of("ERR Invalid stream ID specified as stream command argument")
_NOT_ABOVE = error_of("ERR The ID specified in XADD is equal or smaller than the target stream top item")
packed_fields = msgspec.msgpack.Encoder().encode
fields_of = msgspec.msgpack.Decoder(list[bytes]).decode

# --- ids


def make_id(ms: int, number: int) -> bytes:
    return ms.to_bytes(8) + number.to_bytes(8)


def format_id(entry: bytes) -> bytes:
    """Formats an entry's id for clients, as `ms-sequence`."""
    return b"%d-%d" % (int.from_bytes(entry[:8]), int.from_bytes(entry[8:16]))


def parse_id(word: bytes, number: int = 0) -> bytes:
    """Parses an entry id. `number` is the default if the sequence part is omitted. Raises RedisError."""
    ms, dash, rest = word.partition(b"-")
    parts = (ms, rest) if dash else (ms,)
    if not all(part.isdigit() and len(part) <= 20 and int(part) < 1 << 64 for part in parts):
        raise _BAD_ID
    return make_id(int(ms), int(rest) if dash else number)


def after(entry: bytes) -> bytes:
    return (int.from_bytes(entry[:ID_BYTES]) + 1).to_bytes(ID_BYTES) if entry[:ID_BYTES] != LAST else LAST


def _before(entry: bytes) -> bytes:
    return (int.from_bytes(entry[:ID_BYTES]) - 1).to_bytes(ID_BYTES)


def bound_of(word: bytes, *, ends: bool) -> bytes:
    """Parses the start or end of an id range into an inclusive bound."""
    if word in (b"-", b"+"):
        return FIRST if word == b"-" else LAST
    if word[:1] != b"(":
        return parse_id(word, (1 << 64) - 1 if ends else 0)
    found = parse_id(word[1:], (1 << 64) - 1 if ends else 0)
    if found == (FIRST if ends else LAST):
        raise RedisError(f"ERR invalid {'end' if ends else 'start'} ID for the interval")
    return _before(found) if ends else after(found)


# --- entries


def newest_of(run: Segment) -> bytes:
    """Returns an id that no entry in this segment (a consecutive part of a stream) exceeds, without loading anything.

    If the entries are in the stream's main record, it is the last entry's id. If they are in a separate chunk, it is
    the last id that was written to that chunk.
    """
    return run.id[-ID_BYTES:] if run.level == PIECE else run.members[-1][:ID_BYTES]


def place_of(entries: Sequence, wanted: bytes) -> int:
    """Returns the index of the first entry whose id is at least `wanted`. Raises ChunksMissing."""
    place = 0
    for run in entries.runs:
        if newest_of(run) >= wanted:
            ((members, first),) = CHUNK_CACHE.of([run])
            found = bisect.bisect_left(members, wanted, first, first + run.count) - first
            if found < run.count:
                return place + found
        place += run.count
    return place


def found_in(entries: Sequence, names: Iterable[bytes]) -> dict[bytes, tuple[int, bytes]]:
    """Looks up entries by id. Returns {id: (index, entry)} for those that exist, in order. Raises ChunksMissing."""
    wanted = sorted(set(names))
    found: dict[bytes, tuple[int, bytes]] = {}
    at = before = 0
    for run in entries.runs:
        if at == len(wanted):
            break
        if newest_of(run) >= wanted[at]:
            ((members, first),) = CHUNK_CACHE.of([run])
            begin = first
            end = first + run.count
            while at < len(wanted) and wanted[at] <= members[end - 1][:ID_BYTES]:
                begin = bisect.bisect_left(members, wanted[at], begin, end)
                if members[begin].startswith(wanted[at]):
                    found[wanted[at]] = before + begin - first, members[begin]
                at += 1
        before += run.count
    return found


def take_out(entries: Sequence, names: Iterable[bytes]) -> list[bytes]:
    """Removes the entries with these ids, and returns the ids that existed. Raises ChunksMissing."""
    found = found_in(entries, names)
    entries.remove([place for place, _ in found.values()])
    return list(found)


def between(stream: Stream, first: bytes, last: bytes, most: int = -1, *, backwards: bool = False) -> list[bytes]:
    """Returns the entries in an inclusive id range, limited to `most` unless that is negative."""
    if first > last or not most:
        return []
    entries = stream.entries
    begin = place_of(entries, first) if first > FIRST else 0
    end = len(entries) if last == LAST else place_of(entries, after(last))
    if most > 0:
        begin, end = (max(begin, end - most), end) if backwards else (begin, min(end, begin + most))
    found = entries[begin : max(begin, end)]
    return found[::-1] if backwards else found


def listed(entries: Iterable[bytes]) -> list[Any]:
    return [[format_id(entry), fields_of(entry[ID_BYTES:])] for entry in entries]


def held_stream(item: Item) -> Stream:
    """Returns the key's stream, or an empty stream if the key is absent. Raises WRONG_TYPE."""
    if item.value is None:
        return Stream([])
    if type(item.value) is not Stream:
        raise WRONG_TYPE
    return item.value


def count_of(word: bytes) -> int:
    return max(0, integer(word))


# --- adding and removing


ROUGHLY = 100
"""With approximate trimming (~), Redis removes entries only in multiples of this number."""


class _Trim:
    """The trimming options MAXLEN and MINID of XADD and XTRIM."""

    def __init__(self, words: list[bytes]) -> None:
        """Parses the trimming options at the start of the argument list `words`, and removes them from it. Raises
        RedisError."""
        self.kind = words.pop(0).upper()
        self.most = 0
        self.limit = 100 * ROUGHLY
        self.roughly = bool(words) and words[0] == b"~"
        if words and words[0] in (b"~", b"="):
            words.pop(0)
        if not words:
            raise SYNTAX
        word = words.pop(0)
        if self.kind == b"MAXLEN":
            self.most = integer(word)
            if self.most < 0:
                raise RedisError("ERR The MAXLEN argument must be >= 0.")
        else:
            self.least = parse_id(word)
        if len(words) > 1 and words[0].upper() == b"LIMIT":
            if integer(words[1]) < 0:
                raise RedisError("ERR The LIMIT argument must be >= 0.")
            if not self.roughly:
                raise RedisError("ERR syntax error, LIMIT cannot be used without the special ~ option")
            self.limit = integer(words[1]) or sys.maxsize
            del words[:2]

    def count(self, entries: Sequence, *new: bytes) -> int:
        """Returns how many of the oldest entries to remove once the `new` ids are appended. Raises ChunksMissing."""
        length = len(entries) + len(new)
        if self.kind == b"MAXLEN":
            gone = max(0, length - self.most)
        else:
            gone = place_of(entries, self.least) + sum(name < self.least for name in new)
        if self.roughly and not self.limit >= gone == length:
            return min(gone, self.limit) // ROUGHLY * ROUGHLY
        return gone


@command(-5, writes=True)
def xadd(item: Item, now: int, *given: bytes) -> Any:
    words = list(given)
    makes = True
    trim = None
    while words:
        option = words[0].upper()
        if option == b"NOMKSTREAM":
            makes = False
            del words[0]
        elif option in (b"MAXLEN", b"MINID"):
            if trim is not None:
                raise RedisError("ERR syntax error, MAXLEN and MINID options at the same time are not compatible")
            trim = _Trim(words)
        else:
            break
    if len(words) < 3 or not len(words) % 2:
        raise wrong_arity("xadd")
    word, *fields = words
    stream = held_stream(item)
    if word == b"*":
        name = max(make_id(now, 0), after(stream.last))
    elif word.endswith(b"-*"):
        ms = parse_id(word[:-2])
        name = max(ms, after(stream.last))
        if name[:8] != ms[:8]:
            raise _NOT_ABOVE
    else:
        name = parse_id(word)
        if name == FIRST:
            raise RedisError("ERR The ID specified in XADD must be greater than 0-0")
    if item.value is None and not makes:
        return None
    if stream.last == LAST or name <= stream.last:
        raise _NOT_ABOVE
    end = len(stream)
    gone = 0 if trim is None else trim.count(stream.entries, name)
    stream.entries[end:end] = [name + packed_fields(fields)]
    stream.last = name
    stream.added = stream.added + 1
    if gone:
        stream.entries[:gone] = ()
    item.put(stream)
    return format_id(name)


@command(-4, writes=True)
def xtrim(item: Item, now: int, *given: bytes) -> Any:
    words = list(given)
    if words[0].upper() not in (b"MAXLEN", b"MINID"):
        raise SYNTAX
    trim = _Trim(words)
    if words:
        raise SYNTAX
    stream = held_stream(item)
    if gone := trim.count(stream.entries):
        stream.entries[:gone] = ()
        item.put(stream)
    return gone


@command(-3, writes=True)
def xdel(item: Item, now: int, *words: bytes) -> Any:
    stream = held_stream(item)
    if item.value is None:
        return 0
    found = take_out(stream.entries, map(parse_id, words))
    if found:
        stream.deleted = max(stream.deleted, *found)
        item.put(stream)
    return len(found)


@command(-3, writes=True)
def xsetid(item: Item, now: int, word: bytes, *words: bytes) -> Any:
    found = options(words, "", "ENTRIESADDED MAXDELETEDID")
    name = parse_id(word)
    added = integer(found["ENTRIESADDED"]) if "ENTRIESADDED" in found else None
    deleted = parse_id(found["MAXDELETEDID"]) if "MAXDELETEDID" in found else None
    if added is not None and added < 0:
        raise RedisError("ERR entries_added must be positive")
    smaller = "ERR The ID specified in XSETID is smaller than the"
    if deleted is not None and name < deleted:
        raise RedisError(f"{smaller} provided max_deleted_entry_id")
    if item.value is None:
        raise RedisError("ERR no such key")
    stream = held_stream(item)
    if len(stream) and name < stream.entries[-1:][0][:ID_BYTES]:
        raise RedisError(f"{smaller} target stream top item")
    if added is not None and added < len(stream):
        raise RedisError("ERR The entries_added specified in XSETID is smaller than the target stream length")
    stream.last = name
    stream.added = stream.added if added is None else added
    stream.deleted = stream.deleted if deleted is None or deleted == FIRST else deleted
    item.put(stream)
    return OK


# --- reading


@command(2)
def xlen(item: Item, now: int) -> Any:
    return len(held_stream(item))


def _register_range(name: str, *, backwards: bool) -> None:
    def run(item: Item, now: int, one: bytes, other: bytes, *words: bytes) -> Any:
        first, last = (other, one) if backwards else (one, other)
        begin = bound_of(first, ends=False)
        end = bound_of(last, ends=True)
        found = options(words, "", "COUNT")
        most = count_of(found["COUNT"]) if "COUNT" in found else -1
        stream = held_stream(item)
        if not most and item.value is not None:
            return NO_LIST
        return listed(between(stream, begin, end, most, backwards=backwards))

    command(-4, name=name)(run)


_register_range("XRANGE", backwards=False)
_register_range("XREVRANGE", backwards=True)


class StreamReadArgs:
    """The parsed arguments of XREAD or XREADGROUP. `block` is the timeout in milliseconds, or -1 without BLOCK."""

    def __init__(self, title: str, given: tuple[bytes, ...]) -> None:
        """Parses the arguments of XREAD or XREADGROUP, whichever `title` names. Raises RedisError."""
        words = list(given)
        self.group = b""
        self.consumer = b""
        self.most = -1
        self.block = -1
        self.forgets = False
        named = False
        while words and words[0].upper() != b"STREAMS":
            option = words.pop(0).upper()
            if option == b"COUNT" and words:
                self.most = count_of(words.pop(0)) or -1
            elif option == b"BLOCK" and words:
                self.block = integer(words.pop(0), RedisError("ERR timeout is not an integer or out of range"))
                if self.block < 0:
                    raise RedisError("ERR timeout is negative")
            elif option == b"GROUP" and len(words) > 1 and title == "XREADGROUP":
                self.group = words.pop(0)
                self.consumer = words.pop(0)
                named = True
            elif option == b"NOACK" and title == "XREADGROUP":
                self.forgets = True
            else:
                raise SYNTAX
        rest = words[1:]
        if not words:
            raise SYNTAX
        if not rest or len(rest) % 2:
            raise RedisError(
                f"ERR Unbalanced '{title.lower()}' list of streams: for each stream key an ID or '"
                f"{'>' if title == 'XREADGROUP' else '$'}' must be specified."
            )
        if title == "XREADGROUP" and not named:
            raise RedisError("ERR Missing GROUP option for XREADGROUP")
        half = len(rest) // 2
        self.keys = rest[:half]
        self.ids = rest[half:]
        for word in self.ids:
            if word == b">" and title == "XREAD":
                raise RedisError(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> "
                    "option."
                )
            if word == b"$" and title == "XREADGROUP":
                raise RedisError(
                    "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this "
                    "consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just "
                    "return an empty result set."
                )
            if word not in (b">", b"$"):
                parse_id(word)


def newer(item: Item, word: bytes, most: int) -> list[Any]:
    """Returns the entries after an id, for XREAD."""
    stream = held_stream(item)
    return [] if word == b"$" else listed(between(stream, after(parse_id(word)), LAST, most))


def answered(reading: StreamReadArgs, found: list[Any]) -> Any:
    listed = [[key, entries] for key, entries in zip(reading.keys, found, strict=True) if entries is not NO_LIST]
    return Streams(listed) if listed else NO_LIST


@multi_key_command(-4, writes=False)
def xread(loaded: LoadedKeys, *words: bytes) -> Any:
    reading = StreamReadArgs("XREAD", words)
    items = loaded.of(*reading.keys)
    found = (newer(item, word, reading.most) or NO_LIST for item, word in zip(items, reading.ids, strict=True))
    return answered(reading, loaded.bounded(found))

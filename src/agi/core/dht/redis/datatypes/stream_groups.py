"""Consumer group commands. Groups are stored in the stream's value, so each command is atomic."""

from __future__ import annotations

from itertools import islice, takewhile
from typing import Any

from agi.core.dht.redis.datatypes.stream_pending import PendingEntry, find, give, listed_from, newest, remove
from agi.core.dht.redis.datatypes.stream_pending import count_of as count_of_pending
from agi.core.dht.redis.datatypes.streams import (
    FIRST,
    ID_BYTES,
    LAST,
    ROUGHLY,
    StreamReadArgs,
    after,
    answered,
    between,
    bound_of,
    count_of,
    fields_of,
    format_id,
    found_in,
    held_stream,
    listed,
    parse_id,
)
from agi.core.dht.redis.model.chunked_list import ChunksMissing
from agi.core.dht.redis.model.item import Item, command, integer, options
from agi.core.dht.redis.model.keyset import LoadedKeys, TransactionTooLarge, multi_key_command
from agi.core.dht.redis.model.values import Stream, StreamConsumer, StreamGroup
from agi.core.dht.redis.resp.replies import (
    NO_KEY,
    NO_LIST,
    OK,
    SYNTAX,
    RedisError,
    error_of,
    format_argument,
    unknown_subcommand,
    wrong_arity,
)

_NO_KEY = error_of(
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option "
    "to create an empty stream automatically."
)


@multi_key_command(-7)
def xreadgroup(loaded: LoadedKeys, *words: bytes) -> Any:
    reading = StreamReadArgs("XREADGROUP", words)
    items = loaded.of(*reading.keys)
    for key, item in zip(reading.keys, items, strict=True):
        _group(held_stream(item), reading.group, key, "XREADGROUP")
    if len(items) == 1:
        return answered(reading, [_deliver(items[0], loaded.now, reading, reading.ids[0])])
    before = [(item, _copied(held_stream(item).groups[reading.group]), item.changed) for item in items]
    try:
        places = zip(items, reading.ids, strict=True)
        found = loaded.bounded(_deliver(item, loaded.now, reading, word) for item, word in places)
    except (ChunksMissing, TransactionTooLarge):  # Roll back the changes to all streams.
        for item, group, changed in before:
            held_stream(item).groups[reading.group] = group
            item.changed = changed
        raise
    return answered(reading, found)


def _copied(group: StreamGroup) -> StreamGroup:
    """Copies the parts of a consumer group that a delivery modifies. Pending lists are shared, because a delivery
    replaces them instead of modifying them."""
    consumers = {who: StreamConsumer(one.seen, one.runs) for who, one in group.consumers.items()}
    return StreamGroup(group.last, group.read, consumers)


def _deliver(item: Item, now: int, reading: StreamReadArgs, word: bytes) -> Any:
    """Delivers new entries to a consumer (id `>`), or redelivers its pending entries."""
    stream = held_stream(item)
    group = stream.groups[reading.group]
    if word != b">":
        pending = listed_from(group, after(parse_id(word)), reading.consumer)
        mine = list(islice(pending, reading.most if reading.most > 0 else None))
        found = found_in(stream.entries, [each.name for each in mine])
        _seen(item, stream, group, reading.consumer, now)
        if found:
            give(group, [each._replace(since=now, times=each.times + 1) for each in mine if each.name in found])
            item.put(stream)
        return [[format_id(each.name), _fields(found[each.name]) if each.name in found else None] for each in mine]
    entries = between(stream, after(group.last), LAST, reading.most)
    if not entries:
        return NO_LIST
    read = group.read
    for entry in entries:  # This may raise ChunksMissing, so it must precede all changes.
        name = entry[:ID_BYTES]
        read = read + 1 if read >= 0 and not _has_gap(stream, name) else _added_until(stream, name)
    _seen(item, stream, group, reading.consumer, now)
    if not reading.forgets:
        give(group, [PendingEntry(entry[:ID_BYTES], reading.consumer, now, 1) for entry in entries])
    group.last = entries[-1][:ID_BYTES]
    group.read = read
    item.put(stream)
    return listed(entries)


def _fields(found: tuple[int, bytes]) -> list[bytes]:
    return fields_of(found[1][ID_BYTES:])


def _seen(item: Item, stream: Stream, group: StreamGroup, consumer: bytes, now: int) -> None:
    """Updates a consumer's last-seen time."""
    known = group.consumers.setdefault(consumer, StreamConsumer(0))
    if now - known.seen > SEEN_MS:
        known.seen = now
        item.put(stream)


SEEN_MS = 1000
"""The minimum interval between updates of a consumer's last-seen time, because each update is a write."""


# --- groups


def _group(stream: Stream, name: bytes, key: bytes, title: str) -> StreamGroup:
    found = stream.groups.get(name)
    if found is None:
        where = " in XREADGROUP with GROUP option" if title == "XREADGROUP" else ""
        raise RedisError(
            f"NOGROUP No such key '{format_argument(key)}' or consumer group '{format_argument(name)}'{where}"
        )
    return found


def _has_gap(stream: Stream, since: bytes) -> bool:
    """Returns whether XDEL has left a gap in the stream at or after the id `since`. Always False for an empty
    stream."""
    return len(stream) > 0 and stream.deleted != FIRST and stream.deleted >= since


def _added_until(stream: Stream, name: bytes) -> int:
    """Returns how many entries were ever added up to and including this id, or -1 if unknown."""
    entries = stream.entries
    if not stream.added or name == stream.last:
        return stream.added
    if not len(entries) and name < stream.last:
        return stream.added
    if name > stream.last or (name != FIRST and name < stream.deleted):
        return -1
    first = entries[:1][0][:ID_BYTES]
    if name <= first and (stream.deleted == FIRST or stream.deleted < first):
        return stream.added - len(entries) + (name == first)
    return -1


def _lag(stream: Stream, group: StreamGroup) -> int | None:
    """Returns how many entries the group has yet to read, or None if unknown."""
    if not stream.added:
        return 0
    first = stream.entries[:1]
    is_before_first = first and group.last < first[0][:ID_BYTES]
    is_known = group.read >= 0 and not _has_gap(stream, group.last) and not is_before_first
    read = group.read if is_known else _added_until(stream, group.last)
    return stream.added - read if read >= 0 else None


def _named_group(stream: Stream, name: bytes, key: bytes) -> StreamGroup:
    """Like `_group`, with the error of XGROUP and XINFO. Raises RedisError."""
    if name not in stream.groups:
        raise RedisError(
            f"NOGROUP No such consumer group '{format_argument(name)}' for key name '{format_argument(key)}'"
        )
    return stream.groups[name]


_ARITY = {
    b"CREATE": (4, 7), b"SETID": (4, 6), b"DESTROY": (3, 3), b"CREATECONSUMER": (4, 4), b"DELCONSUMER": (4, 4),
    b"STREAM": (2, 5), b"GROUPS": (2, 2), b"CONSUMERS": (3, 3),
}  # fmt: skip
"""The minimum and maximum number of arguments of each XGROUP and XINFO subcommand, including its name."""


def _checked(title: str, words: tuple[bytes, ...], known: tuple[bytes, ...]) -> bytes:
    """Validates a subcommand and its arity, and returns its name. Raises RedisError."""
    what = words[0].upper()
    if what not in known:
        raise unknown_subcommand(title, words[0])
    least, most = _ARITY[what]
    if not least <= len(words) <= most:
        raise wrong_arity(f"{title}|{what.decode()}")
    return what


def _since(stream: Stream, word: bytes) -> bytes:
    """Parses the id after which a group starts reading."""
    return stream.last if word == b"$" else {b"-": FIRST, b"+": LAST}.get(word) or parse_id(word)


@multi_key_command(-2)
def xgroup(loaded: LoadedKeys, *words: bytes) -> Any:
    what = _checked("XGROUP", words, (b"CREATE", b"SETID", b"DESTROY", b"CREATECONSUMER", b"DELCONSUMER"))
    key, name, *rest = words[1:]
    makes = what == b"CREATE" and any(word.upper() == b"MKSTREAM" for word in rest[1:])
    found = options(tuple(rest[1:]), "MKSTREAM" if what == b"CREATE" else "", "ENTRIESREAD")
    read = integer(found["ENTRIESREAD"]) if "ENTRIESREAD" in found else -1
    if read < -1:
        raise RedisError("ERR value for ENTRIESREAD must be positive or -1")
    (item,) = loaded.of(key)
    if item.value is None and not makes:
        raise _NO_KEY
    stream = held_stream(item)
    if what == b"CREATE":
        last = _since(stream, rest[0])
        if name in stream.groups:
            raise RedisError("BUSYGROUP Consumer Group name already exists")
        stream.groups[name] = StreamGroup(last, read)
        item.put(stream)
        return OK
    if what == b"DESTROY":
        if there := stream.groups.pop(name, None) is not None:
            item.put(stream)
        return int(there)
    group = _named_group(stream, name, key)
    if what == b"SETID":
        group.last = _since(stream, rest[0])
        group.read = read
        item.put(stream)
        return OK
    consumer = rest[0]
    if what == b"CREATECONSUMER":
        if consumer in group.consumers:
            return 0
        group.consumers[consumer] = StreamConsumer(loaded.now)
        item.put(stream)
        return 1
    gone = group.consumers.pop(consumer, None)
    if gone is None:
        return 0
    item.put(stream)
    return count_of_pending(gone)


@command(-4, writes=True)
def xack(item: Item, now: int, name: bytes, *words: bytes) -> Any:
    stream = held_stream(item)
    group = stream.groups.get(name)
    if group is None:
        return 0
    gone = find(group, list(map(parse_id, words)))
    if gone:
        remove(group, gone.values())
        item.put(stream)
    return len(gone)


@multi_key_command(-3, 1, 1, 1, writes=False)
def xpending(loaded: LoadedKeys, key: bytes, name: bytes, *words: bytes) -> Any:
    rest = list(words)
    idle = 0
    if rest and rest[0].upper() == b"IDLE":
        if len(rest) < 5:
            raise SYNTAX
        idle = integer(rest[1])
        del rest[:2]
    if rest and len(rest) not in (3, 4):
        raise SYNTAX
    begin, end, count = rest[:3] or (b"-", b"+", b"0")
    first = bound_of(begin, ends=False)
    last = bound_of(end, ends=True)
    most = count_of(count)
    (item,) = loaded.of(key)
    group = _group(held_stream(item), name, key, "")
    if not rest:
        counts = [(consumer, count_of_pending(one)) for consumer, one in sorted(group.consumers.items()) if one.runs]
        if not counts:
            return [0, None, None, NO_LIST]
        oldest = next(listed_from(group)).name
        listed = [[consumer, b"%d" % count] for consumer, count in counts]
        return [sum(count for _, count in counts), format_id(oldest), format_id(newest(group)), listed]
    pending = listed_from(group, first, *rest[3:])
    found = (
        [format_id(each.name), each.consumer, each.idle_ms(loaded.now), each.times]
        for each in takewhile(lambda each: each.name <= last, pending)
        if each.idle_ms(loaded.now) >= idle
    )
    return list(islice(found, most))


class _Claim:
    """One run of XCLAIM or XAUTOCLAIM. It transfers unacknowledged stream entries to a consumer, if they were last
    delivered at least `idle` milliseconds ago."""

    def __init__(self, item: Item, now: int, group: StreamGroup, consumer: bytes, idle: int) -> None:
        self.stream = held_stream(item)
        self.group = group
        self._item = item
        self._now = now
        self._consumer = consumer
        self._idle = idle
        self.since = now
        self.count = -1
        self.only_ids = False
        self.deleted: list[bytes] = []

    def take(self, wanted: list[PendingEntry]) -> list[Any]:
        """Transfers those of the `wanted` entries that have been idle long enough to the claiming consumer, and returns
        them for the reply. Entries that were deleted from the stream are dropped from the group's pending list."""
        found = found_in(self.stream.entries, [each.name for each in wanted])
        gone = find(self.group, [each.name for each in wanted if each.name not in found])
        given: dict[bytes, PendingEntry] = {}
        taken: list[Any] = []
        for each in wanted:
            before = given.get(each.name, each)
            if each.name in found and before.idle_ms(self._now) >= self._idle:
                times = self.count if self.count >= 0 else before.times + (not self.only_ids)
                given[each.name] = PendingEntry(each.name, self._consumer, self.since, times)
                name = format_id(each.name)
                taken.append(name if self.only_ids else [name, _fields(found[each.name])])
        if given:
            _seen(self._item, self.stream, self.group, self._consumer, self._now)
            give(self.group, sorted(given.values()))
        if given or gone:
            self._item.put(self.stream)
        remove(self.group, gone.values())
        self.deleted = list(gone)
        return taken


@multi_key_command(-6, 1, 1, 1)
def xclaim(loaded: LoadedKeys, key: bytes, name: bytes, consumer: bytes, least: bytes, *words: bytes) -> Any:
    idle = max(0, integer(least, RedisError("ERR Invalid min-idle-time argument for XCLAIM")))
    names: list[bytes] = []
    for word in words:
        try:
            names.append(parse_id(word))
        except RedisError:
            break
    found = options(words[len(names) :], "FORCE JUSTID", "IDLE TIME RETRYCOUNT LASTID")
    (item,) = loaded.of(key)
    group = _group(held_stream(item), name, key, "")
    claim = _Claim(item, loaded.now, group, consumer, idle)
    if "IDLE" in found:
        claim.since = loaded.now - integer(found["IDLE"])
    if "TIME" in found:
        claim.since = integer(found["TIME"])
    if not 0 <= claim.since <= loaded.now:
        claim.since = loaded.now
    if "RETRYCOUNT" in found:
        claim.count = integer(found["RETRYCOUNT"])
        if claim.count < 0:
            raise RedisError("ERR Invalid RETRYCOUNT option argument for XCLAIM")
    claim.only_ids = "JUSTID" in found
    pending = find(group, names)
    there = found_in(claim.stream.entries, names) if "FORCE" in found else {}
    forced = {name: PendingEntry(name, b"", 0, 1) for name in there}
    wanted = [each for name in names if (each := pending.get(name) or forced.get(name))]
    if "LASTID" in found and parse_id(found["LASTID"]) > group.last:
        group.last = parse_id(found["LASTID"])
        item.put(claim.stream)
    return claim.take(wanted)


@multi_key_command(-6, 1, 1, 1)
def xautoclaim(
    loaded: LoadedKeys, key: bytes, name: bytes, consumer: bytes, least: bytes, start: bytes, *words: bytes
) -> Any:
    idle = max(0, integer(least, RedisError("ERR Invalid min-idle-time argument for XAUTOCLAIM")))
    begin = bound_of(start, ends=False)
    found = options(words, "JUSTID", "COUNT")
    most = integer(found.get("COUNT", b"100"))
    if not 0 < most < 1 << 59:
        raise RedisError("ERR COUNT must be > 0")
    (item,) = loaded.of(key)
    group = _group(held_stream(item), name, key, "")
    claim = _Claim(item, loaded.now, group, consumer, idle)
    claim.only_ids = "JUSTID" in found
    pending = listed_from(group, begin)
    left = 10 * most
    ready: list[PendingEntry] = []
    while some := list(islice(pending, min(left, most - len(ready)))):
        left -= len(some)
        there = found_in(claim.stream.entries, [each.name for each in some])
        ready += [each for each in some if each.name not in there or each.idle_ms(loaded.now) >= idle]
    following = next(pending, None)
    taken = claim.take(ready)
    return [format_id(following.name if following else FIRST), taken, list(map(format_id, claim.deleted))]


@multi_key_command(-2, writes=False)
def xinfo(loaded: LoadedKeys, *words: bytes) -> Any:
    what = _checked("XINFO", words, (b"STREAM", b"GROUPS", b"CONSUMERS"))
    (item,) = loaded.of(words[1])
    if item.value is None:
        raise NO_KEY
    stream = held_stream(item)
    if what == b"GROUPS":
        return [_about_group(stream, name) for name in sorted(stream.groups)]
    if what == b"CONSUMERS":
        group = _named_group(stream, words[2], words[1])
        return [
            {b"name": who, b"pending": count_of_pending(one), b"idle": max(0, loaded.now - one.seen)}
            for who, one in sorted(group.consumers.items())
        ]
    entries = stream.entries
    first = listed(entries[:1])
    last = listed(entries[-1:])
    nodes = -(-len(entries) // ROUGHLY)  # Matches Redis as long as no entry was removed.
    about = {
        b"length": len(entries), b"radix-tree-keys": nodes, b"radix-tree-nodes": nodes + 1,
        b"last-generated-id": format_id(stream.last), b"max-deleted-entry-id": format_id(stream.deleted),
        b"entries-added": stream.added, b"recorded-first-entry-id": first[0][0] if first else b"0-0",
    }  # fmt: skip
    if len(words) == 2:
        more = {b"first-entry": first[0] if first else None, b"last-entry": last[0] if last else None}
        return {**about, b"groups": len(stream.groups), **more}
    full = options(words[2:], "FULL", "COUNT")
    most = count_of(full.get("COUNT", b"10"))
    return {
        **about,
        b"entries": listed(entries[: most or None]),
        b"groups": [_about_group(stream, name, most, full=True) for name in sorted(stream.groups)],
    }


def _about_group(stream: Stream, name: bytes, most: int = 0, *, full: bool = False) -> dict[bytes, Any]:
    group = stream.groups[name]
    read = group.read if group.read >= 0 else None
    pending = sum(map(count_of_pending, group.consumers.values()))
    if not full:
        return {
            b"name": name, b"consumers": len(group.consumers), b"pending": pending,
            b"last-delivered-id": format_id(group.last), b"entries-read": read, b"lag": _lag(stream, group),
        }  # fmt: skip
    end = most or None
    return {
        b"name": name, b"last-delivered-id": format_id(group.last), b"entries-read": read, b"lag": _lag(stream, group),
        b"pel-count": pending,
        b"pending": [[format_id(each.name), *each[1:]] for each in islice(listed_from(group), end)],
        b"consumers": [
            {
                b"name": who, b"seen-time": one.seen, b"pel-count": count_of_pending(one),
                b"pending": [[format_id(each.name), *each[2:]] for each in islice(listed_from(group, FIRST, who), end)],
            }
            for who, one in sorted(group.consumers.items())
        ],
    }  # fmt: skip

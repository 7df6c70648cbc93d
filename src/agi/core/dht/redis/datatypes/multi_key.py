"""Multi-key commands, as pure functions of the loaded keys (redis/model/keyset.py)."""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable, Collection
from typing import Any

from agi.core.dht.parts.redis_lists import bytes_of
from agi.core.dht.parts.redis_trees import COPIED, RENAMED
from agi.core.dht.protocol.formats.chunked_list import PIECE
from agi.core.dht.redis.datatypes.single_key_table import ONE_KEY
from agi.core.dht.redis.datatypes.sorted_sets import Entry, entries_reply, ranked, select_range
from agi.core.dht.redis.datatypes.strings import TOO_LONG
from agi.core.dht.redis.model.budget import LIST_MEMBER_COST, spend
from agi.core.dht.redis.model.chunked_list import CHUNKS_BYTES_MAX, ChunksMissing, Sequence
from agi.core.dht.redis.model.item import INT_MAX, Item, Until, floating, integer, options
from agi.core.dht.redis.model.keyset import LoadedKeys, multi_key_command
from agi.core.dht.redis.model.large_collections import LargeCollection, preload
from agi.core.dht.redis.model.values import (
    DATABASES,
    LARGE_FORMS,
    STRING_TYPES,
    Scores,
    dump,
    load,
    name_of,
    prefix_of,
    sequences_in,
    small_form,
)
from agi.core.dht.redis.resp.replies import (
    NO_KEY,
    NO_LIST,
    OK,
    SYNTAX,
    WRONG_TYPE,
    Pairs,
    RedisError,
    error_of,
    memory_of,
    wrong_arity,
)
from agi.core.dht.types import VALUE_BYTES_MAX

_NO_KEYS = error_of("ERR numkeys should be greater than 0")
_TOO_LONG = error_of(
    f"ERR a list or stream of over {CHUNKS_BYTES_MAX >> 20} MiB cannot be renamed, moved or copied; nothing was written"
)
_SAME = error_of("ERR source and destination objects are the same")


# --- commands that treat each key independently


@multi_key_command(-2, 1, -1, 1, names="DEL UNLINK")
def delete(loaded: LoadedKeys, *keys: bytes) -> int:
    there = {id(item): item for item in loaded.of(*keys) if item.value is not None}
    for item in there.values():
        item.put(None)
    return len(there)


@multi_key_command(-2, 1, -1, 1, names="EXISTS TOUCH", writes=False)
def exists(loaded: LoadedKeys, *keys: bytes) -> int:
    return sum(item.value is not None for item in loaded.of(*keys))


@multi_key_command(-2, 1, -1, 1, writes=False)
def mget(loaded: LoadedKeys, *keys: bytes) -> list[Any]:
    return [item.value if type(item.immutable_value()) is bytes else None for item in loaded.of(*keys)]


def _register_mset(name: str, done: Any, *, replaces: bool) -> None:
    def run(loaded: LoadedKeys, *words: bytes) -> Any:
        if len(words) % 2:
            raise wrong_arity(name)
        items = loaded.of(*words[::2])
        if not replaces and any(item.value is not None for item in items):
            return 0
        for item, value in zip(items, words[1::2], strict=True):
            item.put(value, 0)
        return done

    multi_key_command(-3, 1, -1, 2, names=name)(run)


_register_mset("MSET", OK, replaces=True)
_register_mset("MSETNX", 1, replaces=False)


# --- commands with a source and a destination key


def _put_copy(loaded: LoadedKeys, item: Item, key: bytes, how: int = RENAMED) -> None:
    (old,) = loaded.of(key)
    value = old.value
    has_chunks = any(run.level == PIECE for runs in sequences_in(value) for run in runs)
    if how == RENAMED and not has_chunks and not isinstance(value, (LargeCollection, *STRING_TYPES)):
        item.put(value, Until(old.expires))  # No copy, because a transaction may rename a large value many times.
        return
    value = load(dump(value))  # Deep copy: later commands may modify either key.
    if isinstance(value, LargeCollection):  # Its nodes are claimed or copied before the commit (redis/engine/trees.py).
        head = value.tree.head
        head.home = head.home or name_of(key, loaded.prefix)
        head.pending = max(head.pending, how)
    sequences = sequences_in(value)
    stored = [run for runs in sequences for run in runs if run.level == PIECE]
    if sum(map(bytes_of, stored)) > 2 * CHUNKS_BYTES_MAX:  # The estimate is up to twice the actual size.
        raise _TOO_LONG
    if sum(map(len, Sequence(stored)[:])) > CHUNKS_BYTES_MAX:
        raise _TOO_LONG
    for runs in sequences:
        members = Sequence(runs)[:]
        loaded.memory += memory_of(members)
        runs[:] = Sequence.of(members).runs  # Chunks cannot be shared between keys.
    if how == COPIED and not sequences:
        loaded.memory += memory_of(value)
    item.put(value, Until(old.expires))


def _database(word: bytes) -> str:
    number = integer(word)
    if not 0 <= number < DATABASES:
        raise RedisError("ERR DB index is out of range")
    return prefix_of(number)


@multi_key_command(-3, 1, 2, 1)
def copy(loaded: LoadedKeys, old: bytes, new: bytes, *words: bytes) -> int:
    found = options(words, "REPLACE", "DB")
    prefix = _database(found["DB"]) if "DB" in found else None
    (source,) = loaded.of(old)
    (item,) = loaded.of(new, prefix=prefix)
    if source is item:
        raise _SAME
    if source.value is None or (item.value is not None and "REPLACE" not in found):
        return 0
    _put_copy(loaded, item, old, COPIED)
    return 1


@multi_key_command(3, 1, 1, 1)
def move(loaded: LoadedKeys, key: bytes, database: bytes) -> int:
    (source,) = loaded.of(key)
    (item,) = loaded.of(key, prefix=_database(database))
    if source is item:
        raise _SAME
    if source.value is None or item.value is not None:
        return 0
    _put_copy(loaded, item, key)
    source.put(None)
    return 1


def _register_rename(name: str, done: Any, *, replaces: bool) -> None:
    def run(loaded: LoadedKeys, old: bytes, new: bytes) -> Any:
        source, item = loaded.of(old, new)
        if source.value is None:
            raise NO_KEY
        if not replaces and item.value is not None:
            return 0
        if source is not item:
            _put_copy(loaded, item, old)
            source.put(None)
        return done

    multi_key_command(3, 1, 2, 1, names=name)(run)


_register_rename("RENAME", OK, replaces=True)
_register_rename("RENAMENX", 1, replaces=False)


@multi_key_command(4, 1, 2, 1)
def smove(loaded: LoadedKeys, old: bytes, new: bytes, member: bytes) -> int:
    source, item = loaded.of(old, new)
    if source.value is None:
        return 0
    there = member in source.get(set)
    preload(item.get(set), [member])
    if there and source is not item:
        ONE_KEY["SREM"].run(source, loaded.now, member)
        ONE_KEY["SADD"].run(item, loaded.now, member)
    return int(there)


def _move_member(loaded: LoadedKeys, old: bytes, new: bytes, pop: str, push: str) -> bytes | None:
    source, item = loaded.of(old, new)
    if source.value is None:
        return None
    source.get(list)
    item.get(list)
    expires = item.expires
    member: bytes = ONE_KEY[pop].run(source, loaded.now)
    ONE_KEY[push].run(item, loaded.now, member)
    item.expires = expires  # Rotating a one-member list empties it briefly, but must keep its TTL.
    return member


def checked_sides(*sides: bytes) -> list[str]:
    """Validates LEFT and RIGHT arguments, and returns their first letters. Raises RedisError."""
    if any(side.upper() not in (b"LEFT", b"RIGHT") for side in sides):
        raise SYNTAX
    return [side.upper()[:1].decode() for side in sides]


@multi_key_command(5, 1, 2, 1)
def lmove(loaded: LoadedKeys, old: bytes, new: bytes, *sides: bytes) -> bytes | None:
    pop, push = checked_sides(*sides)
    return _move_member(loaded, old, new, f"{pop}POP", f"{push}PUSH")


@multi_key_command(3, 1, 2, 1)
def rpoplpush(loaded: LoadedKeys, old: bytes, new: bytes) -> bytes | None:
    return _move_member(loaded, old, new, "RPOP", "LPUSH")


_BITS: dict[bytes, Callable[[int, int], int]] = {b"AND": operator.and_, b"OR": operator.or_, b"XOR": operator.xor}


@multi_key_command(-4, 2, -1, 1)
def bitop(loaded: LoadedKeys, title: bytes, to: bytes, *keys: bytes) -> int:
    name = title.upper()
    if name not in (b"NOT", *_BITS):
        raise SYNTAX
    if name == b"NOT" and len(keys) > 1:
        raise RedisError("ERR BITOP NOT must be called with a single source key.")
    target, *_ = loaded.of(to, *keys)
    values = _collections(loaded, keys, bytes)
    size = max(map(len, values))
    if size > VALUE_BYTES_MAX:
        raise TOO_LONG
    numbers = (int.from_bytes(value.ljust(size, b"\0")) for value in values)
    result = next(numbers) ^ (1 << 8 * size) - 1 if name == b"NOT" else functools.reduce(_BITS[name], numbers)
    _store(loaded, target, result.to_bytes(size) if size else None)
    return size


def _store(loaded: LoadedKeys, item: Item, value: Any) -> None:
    """Stores the result of a command such as SUNIONSTORE in its destination key, replacing any value and TTL. An empty
    result deletes the key."""
    loaded.memory += memory_of(value)
    if value or item.value is not None:
        item.put(value, 0)


# --- sets


def _collections(loaded: LoadedKeys, keys: tuple[bytes, ...], *kinds: type) -> list[Any]:
    """Returns the values of these keys, with an empty value for each absent key. Raises WRONG_TYPE."""
    values = [item.immutable_value() for item in loaded.of(*keys)]
    if any(value is not None and type(value) not in (*kinds, *map(LARGE_FORMS.get, kinds)) for value in values):
        raise WRONG_TYPE
    return [kinds[0]() if value is None else value for value in values]


def _operands(loaded: LoadedKeys, title: str, keys: tuple[bytes, ...], *kinds: type) -> list[Any]:
    """Returns the operands of a union, intersection or difference in their small forms. Of a large collection, it reads
    only the members that can affect the result. Raises WRONG_TYPE."""
    values = _collections(loaded, keys, *kinds)
    if "UNION" in title:
        return _small_forms(values)
    leader = values[0] if "DIFF" in title else min(values, key=len)
    members = small_form(leader)
    return _small_forms([members if value is leader else value for value in values], members)


def _small_forms(values: list[Any], members: Collection[bytes] | None = None) -> list[Any]:
    """Converts several collections with `small_form`. Requests all their missing tree nodes together, because each
    request re-runs the command."""
    found = {}
    missing = []
    for value in {id(each): each for each in values}.values():  # A command may name a key many times.
        try:
            found[id(value)] = small_form(value, members)
        except ChunksMissing as error:
            missing += error.ids
    if missing:
        raise ChunksMissing(missing)
    forms = [found[id(value)] for value in values]
    spend(sum(map(len, forms)) * LIST_MEMBER_COST)
    return forms


def _register_set_operation(name: str, combine: Callable[..., set[bytes]]) -> None:
    def run(loaded: LoadedKeys, *keys: bytes) -> set[bytes]:
        first, *others = _operands(loaded, name, keys, set)
        return combine(first, *others)

    def run_store(loaded: LoadedKeys, to: bytes, *keys: bytes) -> int:
        target, *_ = loaded.of(to, *keys)
        found = run(loaded, *keys)
        _store(loaded, target, found)
        return len(found)

    multi_key_command(-2, 1, -1, 1, names=name, writes=False)(run)
    multi_key_command(-3, 1, -1, 1, names=f"{name}STORE")(run_store)


_register_set_operation("SINTER", set.intersection)
_register_set_operation("SUNION", set.union)
_register_set_operation("SDIFF", set.difference)


def _most(words: tuple[bytes, ...]) -> int:
    """Parses the LIMIT option of SINTERCARD and ZINTERCARD."""
    negative = RedisError("ERR LIMIT can't be negative")
    limit = integer(options(words, "", "LIMIT").get("LIMIT", b"0"), negative)
    if limit < 0:
        raise negative
    return limit or INT_MAX


def _count_common(values: list[Any], most: int) -> int:
    """Returns the size of an intersection, up to `most`. It reads growing pages of a large collection, so that it can
    stop early."""
    leader = min(values, key=len)
    count = 0
    cursor = 0
    size = most
    while True:
        cursor, members = leader.page(cursor, size) if isinstance(leader, LargeCollection) else (0, leader)
        count += len(set(members).intersection(*_small_forms([each for each in values if each is not leader], members)))
        if not cursor or count >= most:
            return min(count, most)
        size *= 2


@multi_key_command(-3, writes=False)
def sintercard(loaded: LoadedKeys, count: bytes, *words: bytes) -> int:
    number = integer(count, _NO_KEYS)
    if number <= 0:
        raise _NO_KEYS
    if number > len(words):
        raise RedisError("ERR Number of keys can't be greater than number of args")
    most = _most(words[number:])
    return _count_common(_collections(loaded, words[:number], set), most)


# --- sorted sets

_FOLDS: dict[bytes, Callable[[float, float], float]] = {
    b"SUM": lambda one, other: 0.0 if one + other != one + other else one + other,  # inf + -inf is 0, not NaN
    b"MIN": min,
    b"MAX": max,
}


def _split_keys(title: str, count: bytes, words: tuple[bytes, ...]) -> tuple[tuple[bytes, ...], tuple[bytes, ...]]:
    """Splits the arguments of a command such as ZUNION into its keys and its options. `count` is its `numkeys`
    argument. Raises RedisError."""
    number = integer(count)
    if number < 1:
        raise RedisError(f"ERR at least 1 input key is needed for '{title.lower()}' command")
    if number > len(words):
        raise SYNTAX
    return words[:number], words[number:]


def _weighed(value: Any, weight: float) -> dict[bytes, float]:
    scores = dict.fromkeys(value, 1.0) if type(value) is set else value
    weighed = {member: score * weight for member, score in scores.items()}
    return {member: 0.0 if score != score else score for member, score in weighed.items()}


def _combine(loaded: LoadedKeys, title: str, count: bytes, words: tuple[bytes, ...]) -> tuple[list[Entry], bool]:
    """Computes ZUNION, ZINTER or ZDIFF. Returns the entries, and whether WITHSCORES was given."""
    keys, rest = _split_keys(title, count, words)
    number = len(keys)
    weights = [1.0] * number
    places = [place for place, word in enumerate(rest) if word.upper() == b"WEIGHTS"]
    if places and "DIFF" not in title:
        first = places[0] + 1
        end = places[0] + 1 + number
        if len(rest) < end:
            raise SYNTAX
        error = RedisError("ERR weight value is not a float")
        weights = [floating(word, error) for word in rest[first:end]]
        rest = rest[: first - 1] + rest[end:]
    flags = "" if title.endswith("STORE") else "WITHSCORES"
    found = options(rest, flags, "" if "DIFF" in title else "AGGREGATE")
    fold = _FOLDS.get(found.get("AGGREGATE", b"SUM").upper())
    if fold is None:
        raise SYNTAX
    parts = map(_weighed, _operands(loaded, title, keys, Scores, set), weights)
    result = next(parts)
    for other in parts:
        if "DIFF" in title:
            for member in result.keys() & other.keys():
                del result[member]
        elif "INTER" in title:
            result = {member: fold(score, other[member]) for member, score in result.items() if member in other}
        else:
            joined = {member: fold(result[member], score) for member, score in other.items() if member in result}
            result |= other | joined
    return ranked(result), "WITHSCORES" in found


def _register_zset_operation(name: str) -> None:
    def run(loaded: LoadedKeys, count: bytes, *words: bytes) -> Any:
        return entries_reply(*_combine(loaded, name, count, words))

    def run_store(loaded: LoadedKeys, to: bytes, count: bytes, *words: bytes) -> int:
        found, _ = _combine(loaded, f"{name}STORE", count, words)
        (target,) = loaded.of(to)
        _store(loaded, target, Scores((member, score) for score, member in found))
        return len(found)

    multi_key_command(-3, names=name, writes=False)(run)
    multi_key_command(-4, 1, 1, 1, names=f"{name}STORE")(run_store)


_register_zset_operation("ZUNION")
_register_zset_operation("ZINTER")
_register_zset_operation("ZDIFF")


@multi_key_command(-3, writes=False)
def zintercard(loaded: LoadedKeys, count: bytes, *words: bytes) -> int:
    keys, rest = _split_keys("ZINTERCARD", count, words)
    most = _most(rest)
    return _count_common(_collections(loaded, keys, Scores, set), most)


@multi_key_command(-5, 1, 2, 1)
def zrangestore(loaded: LoadedKeys, to: bytes, old: bytes, first: bytes, last: bytes, *words: bytes) -> int:
    if any(word.upper() == b"WITHSCORES" for word in words):
        raise SYNTAX
    target, source = loaded.of(to, old)
    found, _ = select_range(source, first, last, words)
    _store(loaded, target, Scores((member, score) for score, member in found))
    return len(found)


# --- pops from the first non-empty key


_SIDES = {"LMPOP": {b"LEFT": "LPOP", b"RIGHT": "RPOP"}, "ZMPOP": {b"MIN": "ZPOPMIN", b"MAX": "ZPOPMAX"}}


def parsed_pop(name: str, count: bytes, words: tuple[bytes, ...]) -> tuple[tuple[bytes, ...], str, bytes]:
    """Parses the arguments of LMPOP or ZMPOP into (keys, single-key pop command, count). Raises RedisError."""
    number = integer(count, _NO_KEYS)
    if number <= 0:
        raise _NO_KEYS
    sides = _SIDES[name]
    if len(words) <= number or words[number].upper() not in sides:
        raise SYNTAX
    wrong = RedisError("ERR count should be greater than 0")
    most = options(words[number + 1 :], "", "COUNT").get("COUNT", b"1")
    if len(words) > number + 3:
        raise SYNTAX  # COUNT was given twice.
    if integer(most, wrong) <= 0:
        raise wrong
    return words[:number], sides[words[number].upper()], most


def pop_reply(key: bytes, taken: Any) -> list[Any]:
    return [key, [list(pair) for pair in taken] if type(taken) is Pairs else taken]


def _register_multi_pop(name: str) -> None:
    def run(loaded: LoadedKeys, count: bytes, *words: bytes) -> Any:
        keys, pop, most = parsed_pop(name, count, words)
        for key, item in zip(keys, loaded.of(*keys), strict=True):
            taken = ONE_KEY[pop].run(item, loaded.now, most)
            if taken and taken is not NO_LIST:
                return pop_reply(key, taken)
        return NO_LIST

    multi_key_command(-4, names=name)(run)


_register_multi_pop("LMPOP")
_register_multi_pop("ZMPOP")

"""A key's value and expiry as commands see them, and the registry of single-key commands.

A command is a function of the key's `Item`, the time in milliseconds, and the arguments after the key. It modifies the
item and returns the reply. It uses no store or clock, so it can be tested in isolation. It validates its arguments
before it modifies anything, because an error must leave the value unchanged.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterable
from typing import Any, NamedTuple, TypeAlias, cast

from agi.core.dht.redis.model.chunked_list import Sequence
from agi.core.dht.redis.model.large_collections import LargeCollection
from agi.core.dht.redis.model.values import LARGE_FORMS, STRING_TYPES, Stream, Value, kind_of
from agi.core.dht.redis.resp.replies import NO_FLOAT, NO_INTEGER, SYNTAX, WRONG_TYPE, AnyError

INT_MIN = -(1 << 63)
INT_MAX = (1 << 63) - 1


class Until(int):
    """An expiry time that the client gave as an absolute Unix time, as with EXPIREAT. It is stored as given, whereas a
    plain `int` expiry came from a TTL and is stored as the remaining duration."""


class SamplingPool:
    """A collection's members in a list, so that commands such as SRANDMEMBER can draw a random one in constant time."""

    __slots__ = ("_places", "members")

    def __init__(self, held: Iterable[bytes]) -> None:
        self.members = list(held)
        self._places = {member: place for place, member in enumerate(self.members)}

    def update(self, held: Container[bytes], changed: Iterable[bytes]) -> None:
        """Updates the pool for the `changed` members: adds those that are in the collection `held`, and removes the
        rest."""
        members = self.members
        places = self._places
        for member in changed:
            if member not in held and member in places:
                last = members[-1]
                members[places[member]] = last
                places[last] = places[member]
                del members[-1], places[member]
            elif member in held and member not in places:
                places[member] = len(members)
                members.append(member)


class ChunkedString(NamedTuple):
    """A large string, and the manifest of the chunks in which it is stored (redis/engine/large_strings.py)."""

    value: bytes
    manifest: bytes


class _CollectionSize(NamedTuple):
    """The type and size of a collection.

    For a stream, `members` counts every entry that it ever had. `size` is None unless the collection is stored as a
    tree.
    """

    kind: str
    members: int
    size: int | None = None

    @classmethod
    def of(cls, value: Any) -> _CollectionSize:
        size = value.tree.head.size if isinstance(value, LargeCollection) else None
        return cls(kind_of(value), value.added if type(value) is Stream else len(value), size)


class Item:
    """A key's value and expiry. `expires` is in milliseconds since the Unix epoch, or 0 for no expiry.

    A script or transaction may run many commands on one item, so a command must not copy or sort a whole value to use a
    part of it. A string is therefore a bytearray while commands edit it. For a collection that is not a tree, `ranked`
    caches a sorted set's order, and `pool` caches the members for random draws.
    """

    __slots__ = ("_read", "changed", "chunked", "expires", "pool", "ranked", "value")

    def __init__(self, value: Value = None, expires: int = 0) -> None:
        self.value = value
        self.expires = expires
        self.changed = False
        self.ranked: list[tuple[float, bytes]] | None = None
        self.pool: SamplingPool | None = None
        self.chunked: ChunkedString | None = None
        self._read = None if value is None or type(value) is bytes else _CollectionSize.of(value)

    @property
    def is_drained(self) -> bool:
        """Whether the changes since the read only consume data: a collection has lost members, or a stream has no new
        entries. A full store admits such a write, although it may take space at first (S1)."""
        old = self._read
        if old is None or self.value is None:
            return False
        new = _CollectionSize.of(self.value)
        if new.kind != old.kind:
            return False
        if new.kind == "stream":
            return new.members == old.members
        has_not_grown = old.size is None or (new.size or 0) <= old.size
        return new.members < old.members and has_not_grown

    def put(self, value: Any, expires: int | None = None, members: Iterable[bytes] | None = None) -> None:
        """Sets the value. `expires=None` keeps the expiry. An empty collection deletes the key. If `members` is given,
        only those members may have changed."""
        self.value = value if type(value) in STRING_TYPES or value else None
        if self.value is None:
            self.expires = 0
        elif expires is not None:
            self.expires = expires
        self.changed = True
        self.ranked = None
        if members is None:
            self.pool = None
        elif self.pool is not None:
            self.pool.update(value, members)

    def expire(self, at: int) -> None:
        """Sets the expiry of a key that exists, or removes it if `at` is 0."""
        self.expires = at
        self.changed = True

    def immutable_value(self) -> Value:
        """Returns the value, with a string as bytes."""
        if type(self.value) is bytearray:
            self.value = bytes(self.value)
        return self.value

    def get(self, kind: type) -> Any:
        """Returns the value, or an empty value of this type if the key is absent. Raises WRONG_TYPE."""
        if self.value is None:
            return kind()
        if type(self.immutable_value()) not in (kind, Sequence if kind is list else LARGE_FORMS.get(kind)):
            raise WRONG_TYPE
        return self.value

    def string(self) -> bytes | bytearray:
        """Like `get(bytes)`, but never copies. The result must not be part of a reply."""
        return self.value if type(self.value) is bytearray else cast(bytes, self.get(bytes))

    def mutable_string(self, length: int) -> bytearray:
        """Returns the string to be changed in place, padded with zeros to this length. Raises WRONG_TYPE."""
        value = self.value if type(self.value) is bytearray else bytearray(self.get(bytes))
        value += bytes(max(0, length - len(value)))
        self.put(value)
        return value


Run: TypeAlias = Callable[..., Any]


class Command(NamedTuple):
    """A single-key command.

    Attributes:
        arity: the number of arguments including the command name. A negative number is a minimum.
        writes: whether it may modify the key.
        uses_ttl: whether it reads or sets the key's expiry. Other commands preserve the expiry.
    """

    name: str
    arity: int
    writes: bool
    uses_ttl: bool
    run: Run


ONE_KEY: dict[str, Command] = {}
"""All single-key commands by name. The modules in redis/datatypes/ register them."""


def command(arity: int, *, writes: bool = False, uses_ttl: bool = False, name: str = "") -> Callable[[Run], Run]:
    """Registers a single-key command under `name`, or by default under the function's name."""

    def add(run: Run) -> Run:
        title = name or run.__name__.rstrip("_").upper()
        ONE_KEY[title] = Command(title, arity, writes, uses_ttl, run)
        return run

    return add


def register_query(name: str, arity: int, kind: type, find: Callable[..., Any]) -> None:
    """Registers a read-only command that applies `find` to a value of type `kind`."""
    command(arity, name=name)(lambda item, now, *words: find(item.get(kind), *words))


# --- argument parsing


def integer(word: bytes, error: AnyError = NO_INTEGER) -> int:
    """Parses an integer as strictly as Redis: no plus sign, leading zeros or spaces. Raises `error`."""
    digits = word.removeprefix(b"-")
    has_leading_zero = digits[:1] == b"0" and word != b"0"
    if not digits.isdigit() or has_leading_zero or len(digits) > 19:
        raise error
    number = int(word)
    if not INT_MIN <= number <= INT_MAX:
        raise error
    return number


def floating(word: bytes, error: AnyError = NO_FLOAT) -> float:
    """Parses a 64-bit float. Raises `error` if it is invalid, overflows or underflows."""
    try:
        number = float(word)
    except ValueError:
        raise error from None
    if number != number or word != word.strip() or b"_" in word:
        raise error
    underflows = number == 0 and _NOT_ZERO.match(word)
    overflows = abs(number) == float("inf") and b"n" not in word.lower()
    if underflows or overflows:
        raise error
    return number


_NOT_ZERO = re.compile(rb"[^eE]*[1-9]")


def options(words: tuple[bytes, ...], flags: str = "", values: str = "") -> dict[str, bytes]:
    """Parses a command's options into {name: argument}. `flags` lists the space-separated names that take no argument,
    such as NX, and `values` those that take one, such as EX. Raises Redis's syntax error."""
    found: dict[str, bytes] = {}
    at = 0
    while at < len(words):
        name = words[at].upper().decode("latin-1")
        if name in flags.split():
            found[name] = b""
        elif name in values.split() and at + 1 < len(words):
            at += 1
            found[name] = words[at]
        else:
            raise SYNTAX
        at += 1
    return found


def part(length: int, first: int, last: int) -> slice:
    """Converts an inclusive Redis index range to a slice. Negative indexes count from the end."""
    first = max(0, first + length) if first < 0 else first
    last = last + length if last < 0 else last
    return slice(first, max(first, min(last, length - 1) + 1))

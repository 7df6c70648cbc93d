"""Reply types, and their encoding in RESP2 and RESP3."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Iterator
from typing import Any, TypeAlias

VERSION = "7.0.0"
"""The Redis version whose commands the port implements."""


class RedisError(Exception):
    """An error reply. Its first word is the error code that clients check."""

    text = ""

    def __init__(self, text: str = "") -> None:
        super().__init__(text or self.text)


def error_of(text: str) -> type[RedisError]:
    """Defines a reusable error with a fixed message.

    It is a class so that each `raise` creates a new instance. A shared instance would accumulate tracebacks, keeping
    their frames and values alive.
    """
    return type("RedisError", (RedisError,), {"text": text})


AnyError: TypeAlias = "RedisError | type[RedisError]"


class Status(str):
    """A status reply such as OK, encoded as a simple string."""


class Verbatim(bytes):
    """Human-readable text such as the output of INFO, encoded as a verbatim string in RESP3."""


class Pairs(list[Any]):
    """Pairs such as members with their scores, encoded as nested arrays in RESP3 and as a flat array in RESP2."""


class Streams(list[Any]):
    """Streams with their entries, encoded as a map in RESP3 and as an array of pairs in RESP2."""


class EncodedReply(bytes):
    """A reply that is already RESP-encoded."""


class Push(list[Any]):
    """An out-of-band message, encoded as a push in RESP3 and as a plain array in RESP2."""


class Replies(list[Any]):
    """Several replies to one request."""


class _NoList:
    """A null array, which RESP2 distinguishes from a null string."""


NO_LIST = _NoList()
OK = Status("OK")
PONG = Status("PONG")
QUEUED = Status("QUEUED")

SYNTAX = error_of("ERR syntax error")
WRONG_TYPE = error_of("WRONGTYPE Operation against a key holding the wrong kind of value")
NO_INTEGER = error_of("ERR value is not an integer or out of range")
NO_FLOAT = error_of("ERR value is not a valid float")
NOT_POSITIVE = error_of("ERR value is out of range, must be positive")
OVERFLOW = error_of("ERR increment or decrement would overflow")
NO_KEY = error_of("ERR no such key")


def format_argument(word: bytes) -> str:
    """Formats a client's argument for an error message, truncated but otherwise byte for byte."""
    return word[:128].decode("utf-8", "surrogateescape")


def wrong_arity(title: str) -> RedisError:
    return RedisError(f"ERR wrong number of arguments for '{title.lower()}' command")


def unknown_subcommand(title: str, word: bytes) -> RedisError:
    return RedisError(f"ERR unknown subcommand '{format_argument(word)}' of {title} (agi-dht docs redis)")


_SMALL = [b":%d\r\n" % number for number in range(1024)]


PIECE_BYTES = 128 * 1024
ELEMENT_BYTES = 64
"""About the memory that an element of a reply takes, apart from its text."""


def encode(reply: Any, version: int = 2) -> bytes:
    return b"".join(encode_in_pieces([reply], version))


def encode_in_pieces(replies: Iterable[Any], version: int) -> Iterator[bytes]:
    """Yields the RESP encoding of replies. Only the last piece has fewer than PIECE_BYTES.

    A reply may refer to one value many times, so its encoding can be far larger than the reply is in memory.
    """
    out: list[bytes] = []
    size = 0
    levels = [iter(replies)]
    while levels:
        for reply in levels[-1]:
            elements = None
            kind = type(reply)
            if kind is bytes:
                data = b"$%d\r\n%b\r\n" % (len(reply), reply)
            elif reply is OK:
                data = b"+OK\r\n"
            elif reply is None:
                data = b"$-1\r\n" if version == 2 else b"_\r\n"
            elif kind is int:
                data = _SMALL[reply] if 0 <= reply < 1024 else b":%d\r\n" % reply
            elif kind in _AGGREGATES:
                data, elements = _open_aggregate(reply, version)
            else:
                data = _encode_rare(reply, version)
            out.append(data)
            size += len(data)
            if size >= PIECE_BYTES:
                yield b"".join(out)
                out.clear()
                size = 0
            if elements is not None:
                levels.append(iter(elements))
                break
        else:
            levels.pop()
    yield b"".join(out)


def _line(text: str) -> bytes:
    """Encodes the text of a status or error reply. Line breaks become spaces, because they would end the reply
    early."""
    return text.replace("\n", " ").replace("\r", " ").encode("utf-8", "surrogateescape")


_AGGREGATES = frozenset((list, tuple, set, dict, Pairs, Streams, Push, Replies))


def _open_aggregate(reply: Any, version: int) -> tuple[bytes, Iterable[Any]]:
    """Returns the header of an array, set, map or push, and the elements that follow it."""
    kind = type(reply)
    if kind is Replies:
        return b"", reply
    if kind is dict or kind is (Pairs if version == 2 else Streams):
        header = b"*%d\r\n" % (2 * len(reply)) if version == 2 else b"%%%d\r\n" % len(reply)
        return header, itertools.chain.from_iterable(reply.items() if kind is dict else reply)
    sign = b"*" if version == 2 else b">" if kind is Push else b"~" if kind is set else b"*"
    return b"%b%d\r\n" % (sign, len(reply)), reply


def _encode_rare(reply: Any, version: int) -> bytes:
    kind = type(reply)
    if kind is Status:
        return b"+%b\r\n" % _line(reply)
    if reply is NO_LIST:
        return b"*-1\r\n" if version == 2 else b"_\r\n"
    if isinstance(reply, RedisError):
        return b"-%b\r\n" % _line(str(reply))
    if kind is EncodedReply:
        return bytes(reply)
    if kind is float:
        text = number_text(reply)
        return b"$%d\r\n%b\r\n" % (len(text), text) if version == 2 else b",%b\r\n" % text
    if kind is Verbatim:
        head = b"$%d\r\n" % len(reply) if version == 2 else b"=%d\r\ntxt:" % (len(reply) + 4)
        return b"%b%b\r\n" % (head, reply)
    raise TypeError(f"cannot encode a {kind.__name__} as a Redis reply")


def memory_of(value: Any) -> int:
    """Estimates the bytes that a reply or a decoded value takes. A string that it refers to twice counts twice."""
    if isinstance(value, (bytes, bytearray)):
        return ELEMENT_BYTES + len(value)
    if isinstance(value, dict):
        return _memory_of_all(value.keys()) + _memory_of_all(value.values())
    return ELEMENT_BYTES + (_memory_of_all(value) if isinstance(value, (list, tuple, set)) else 0)


def _memory_of_all(elements: Collection[Any]) -> int:
    if set(map(type, elements)) == {bytes}:  # The usual case needs no Python loop.
        return ELEMENT_BYTES * len(elements) + sum(map(len, elements))
    return sum(map(memory_of, elements))


def number_text(number: float) -> bytes:
    """Formats a float as Redis clients expect: the shortest string that round-trips, without a trailing `.0`."""
    if number != number:
        return b"nan"
    if number in (float("inf"), float("-inf")):
        return b"inf" if number > 0 else b"-inf"
    if number == int(number) and abs(number) < 1e17:
        return b"-0" if number == 0 and str(number)[0] == "-" else b"%d" % int(number)
    return repr(number).encode()

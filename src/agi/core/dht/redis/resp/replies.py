"""Reply types, and their encoding in RESP2 and RESP3."""

from __future__ import annotations

import itertools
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


def encode(reply: Any, version: int = 2) -> bytes:
    out: list[bytes] = []
    write(out, reply, version)
    return b"".join(out)


def write(out: list[bytes], reply: Any, version: int) -> None:
    """Appends the RESP encoding of a reply to `out`."""
    kind = type(reply)
    if kind is bytes:
        out.append(b"$%d\r\n%b\r\n" % (len(reply), reply))
    elif reply is OK:
        out.append(b"+OK\r\n")
    elif reply is None:
        out.append(b"$-1\r\n" if version == 2 else b"_\r\n")
    elif kind is int:
        out.append(_SMALL[reply] if 0 <= reply < 1024 else b":%d\r\n" % reply)
    elif kind is Status:
        out.append(b"+%b\r\n" % _line(reply))
    else:
        _write_rare(out, reply, version)


def _line(text: str) -> bytes:
    """Encodes the text of a status or error reply. Line breaks become spaces, because they would end the reply
    early."""
    return text.replace("\n", " ").replace("\r", " ").encode("utf-8", "surrogateescape")


def _write_rare(out: list[bytes], reply: Any, version: int) -> None:
    kind = type(reply)
    if reply is NO_LIST:
        out.append(b"*-1\r\n" if version == 2 else b"_\r\n")
    elif isinstance(reply, RedisError):
        out.append(b"-%b\r\n" % _line(str(reply)))
    elif kind is Push:
        _write_all(out, reply, b"*" if version == 2 else b">", version)
    elif kind is EncodedReply:
        out.append(reply)
    elif kind is Replies:
        for each in reply:
            write(out, each, version)
    elif kind is Pairs:
        _write_all(out, reply if version == 3 else [word for pair in reply for word in pair], b"*", version)
    elif kind is list or kind is tuple:
        _write_all(out, reply, b"*", version)
    elif kind is set:
        _write_all(out, reply, b"*" if version == 2 else b"~", version)
    elif kind is float:
        text_ = number_text(reply)
        out.append(b"$%d\r\n%b\r\n" % (len(text_), text_) if version == 2 else b",%b\r\n" % text_)
    elif kind is Streams and version == 3:
        out.append(b"%%%d\r\n" % len(reply))
        for each in itertools.chain(*reply):
            write(out, each, version)
    elif kind is Streams:
        _write_all(out, reply, b"*", version)
    elif kind is dict:
        out.append(b"*%d\r\n" % (2 * len(reply)) if version == 2 else b"%%%d\r\n" % len(reply))
        for name, item in reply.items():
            write(out, name, version)
            write(out, item, version)
    elif kind is Verbatim:
        head = b"$%d\r\n" % len(reply) if version == 2 else b"=%d\r\ntxt:" % (len(reply) + 4)
        out.append(b"%b%b\r\n" % (head, reply))
    else:
        raise TypeError(f"cannot encode a {kind.__name__} as a Redis reply")


def _write_all(out: list[bytes], items: Any, sign: bytes, version: int) -> None:
    out.append(b"%b%d\r\n" % (sign, len(items)))
    for item in items:
        write(out, item, version)


def number_text(number: float) -> bytes:
    """Formats a float as Redis clients expect: the shortest string that round-trips, without a trailing `.0`."""
    if number != number:
        return b"nan"
    if number in (float("inf"), float("-inf")):
        return b"inf" if number > 0 else b"-inf"
    if number == int(number) and abs(number) < 1e17:
        return b"-0" if number == 0 and str(number)[0] == "-" else b"%d" % int(number)
    return repr(number).encode()

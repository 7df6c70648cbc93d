"""An incremental RESP request parser. It does no I/O, and its only state is a buffer.

A request is an array of byte strings. A line that does not start with `*` is an inline command, as typed by a person.
Each length is checked before its data is buffered, so memory stays bounded on any input. An oversized request is
discarded as it arrives, because closing its connection would make the client resend the requests before it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

WORDS_MAX = 1_000_000
REQUEST_BYTES_MAX = 64 * 1024 * 1024
INLINE_BYTES_MAX = 64 * 1024
UNAUTHENTICATED_WORDS_MAX = 10
UNAUTHENTICATED_BYTES_MAX = 16 * 1024
"""Limits before authentication: the number of arguments in a request, and the size of each."""
LINE_BYTES_MAX = 32
"""The maximum size of a RESP line that gives an array's or a string's length, such as `*3` or `$5`."""
QUICK_BYTES_MAX = 64 * 1024
WORD_BYTES = 64
"""The memory overhead per argument of a partially received request."""
_SEND_LESS = "Send smaller requests, or store strings with put_many of the Python client"


class ProtocolError(Exception):
    """The input is not a valid request. The connection is closed after this error.

    Attributes:
        before: the complete requests that preceded the invalid input.
    """

    before: Sequence[list[bytes]] = ()


class NotRedis(ProtocolError):
    """The peer speaks another protocol. `answer` is a reply that it may understand."""

    def __init__(self, answer: bytes) -> None:
        super().__init__("this port speaks the Redis protocol")
        self.answer = answer


class RefusedRequest(list[bytes]):
    """Takes the place of a request that was discarded. Its only word is the name of no command."""

    def __init__(self, reason: str) -> None:
        super().__init__([b""])
        self.reason = reason


_WHY = b"This port speaks the Redis protocol, not HTTP.\n"
HTTP_ANSWER = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%b"
    % (len(_WHY), _WHY)
)
TLS_ANSWER = b"-ERR this port does not use TLS: use redis:// instead of rediss://\r\n"

_SIZES = {b"$%d" % size: size for size in range(4096)}
_COUNTS = {b"*%d" % count: count for count in range(1, 1024)}


def _parse_fast(buffer: bytes) -> list[list[bytes]] | None:
    """Fast path that parses a buffer with one split, at a third of the cost of scanning each argument.

    Returns None unless all requests are complete and short, and no argument contains CRLF.
    """
    parts = buffer.split(b"\r\n")
    at = 0
    end = len(parts) - 1
    if parts[end]:
        return None
    requests = []
    while at < end:
        count = _COUNTS.get(parts[at])
        if count is None:
            return None
        stop = at + 1 + 2 * count
        if stop > end:
            return None
        words = parts[at + 2 : stop : 2]
        if list(map(_SIZES.get, parts[at + 1 : stop : 2])) != list(map(len, words)):
            return None
        requests.append(words)
        at = stop
    return requests


class _PartialRequest(NamedTuple):
    """A partially received request. `size` is the wire size of the arguments parsed so far."""

    words: list[bytes]
    wanted: int
    size: int


class _Discarding(NamedTuple):
    """The rest of a refused request: the bytes left of its current argument, and the number of arguments after it."""

    reason: str
    bytes_left: int
    words_left: int


class Parser:
    """Parses one connection's input into requests.

    Attributes:
        trusted: whether the client has authenticated. Until then it may send only small requests.
    """

    def __init__(self, *, trusted: bool = True) -> None:
        self.trusted = trusted
        self._parts: list[bytes] = []
        self._size = 0
        self._needed = 0
        """How many bytes must be buffered before parsing is tried again. Received data is not joined until then, so a
        large value is copied only once."""
        self._begun: _PartialRequest | None = None
        self._discarding: _Discarding | None = None

    @property
    def held(self) -> int:
        """The memory used by the partially received request."""
        begun = self._begun
        return self._size if begun is None else self._size + begun.size + WORD_BYTES * len(begun.words)

    @property
    def is_inside_request(self) -> bool:
        return bool(self.held) or self._discarding is not None

    def forget(self) -> None:
        self._parts = []
        self._size = 0
        self._begun = self._discarding = None

    def refuse(self, reason: str) -> list[list[bytes]]:
        """Discards the partially received request, unless it is an inline command. Returns what `feed` does."""
        if self._begun is not None:
            self._discarding = _Discarding(reason, 0, self._begun.wanted - len(self._begun.words))
            self._begun = None
            self._needed = 0
        return self.feed(b"")

    def feed(self, data: bytes) -> list[list[bytes]]:
        """Adds input and returns the requests that it completes. Raises ProtocolError."""
        is_new = not self._size and self._begun is None and self._discarding is None
        if is_new and self.trusted and len(data) < QUICK_BYTES_MAX:
            found = _parse_fast(data)
            if found is not None:
                return found
        self._parts.append(data)
        self._size += len(data)
        if self._size < self._needed:
            return []
        buffer = data if len(self._parts) == 1 else b"".join(self._parts)
        requests: list[list[bytes]] = []
        at = 0
        end = len(buffer)
        self._needed = 0
        while at < end:
            try:
                request, at, needed = self._one(buffer, at, end)
            except ProtocolError as error:
                error.before = requests
                raise
            if request is None:
                self._needed = needed - at
                break
            if request:
                requests.append(request)
            if request and not self.trusted:  # This may be the login, which raises the limits for the next request.
                break
        self._parts, self._size = ([buffer[at:]], end - at) if at < end else ([], 0)
        return requests

    def _one(self, buffer: bytes, at: int, end: int) -> tuple[list[bytes] | None, int, int]:
        """Parses one request. Returns it and the offset of the next.

        If it is incomplete, returns None, the offset to resume from, and the earliest offset at which it can end.
        """
        if self._discarding is not None:
            return self._discard(self._discarding, buffer, at, end)
        begun = self._begun
        self._begun = None
        if begun is None:
            if buffer[at] != 42:  # *
                return self._inline(buffer, at, end)
            line = buffer.find(b"\r\n", at, at + LINE_BYTES_MAX)
            if line < 0:
                if end - at >= LINE_BYTES_MAX:
                    raise ProtocolError("too big mbulk count string")
                return None, at, end + 1
            count = _number(buffer[at + 1 : line], "invalid multibulk length")
            if not self.trusted and count > UNAUTHENTICATED_WORDS_MAX:
                raise ProtocolError("unauthenticated multibulk length")
            if count > WORDS_MAX:
                reason = f"a request may have at most {WORDS_MAX} arguments; got {count}. {_SEND_LESS}"
                return self._discard(_Discarding(reason, 0, count), buffer, line + 2, end)
            begun = _PartialRequest([], count, line + 2 - at)
            at = line + 2
        words = begun.words
        left = begun.wanted - len(begun.words)
        place = at
        begins = at - begun.size
        for _ in range(left):
            start, size = _argument_at(buffer, place, end)
            if not start:
                needed = end + 1
                break
            if size > UNAUTHENTICATED_BYTES_MAX and not self.trusted:
                raise ProtocolError("unauthenticated bulk length")
            needed = start + size + 2
            if needed - begins > REQUEST_BYTES_MAX:
                limit = f"a request must be at most {REQUEST_BYTES_MAX} bytes"
                reason = f"{limit}; got at least {needed - begins}. {_SEND_LESS}"
                return self._discard(_Discarding(reason, 0, begun.wanted - len(words)), buffer, place, end)
            if needed > end:
                break
            words.append(buffer[start : needed - 2])
            place = needed
        else:
            return words, place, place
        self._begun = _PartialRequest(words, begun.wanted, place - begins)
        return None, place, needed

    def _discard(self, rest: _Discarding, buffer: bytes, at: int, end: int) -> tuple[list[bytes] | None, int, int]:
        """Like `_one`, for the rest of a refused request."""
        reason, bytes_left, words_left = rest
        at += bytes_left
        while words_left and at < end:
            start, size = _argument_at(buffer, at, end)
            if not start:
                break
            at = start + size + 2
            words_left -= 1
        if words_left or at > end:
            self._discarding = _Discarding(reason, max(0, at - end), words_left)
            return None, min(at, end), end + 1
        self._discarding = None
        return RefusedRequest(reason), at, at

    def _inline(self, buffer: bytes, at: int, end: int) -> tuple[list[bytes] | None, int, int]:
        if buffer[at] == 0x16:
            raise NotRedis(TLS_ANSWER)
        most = INLINE_BYTES_MAX if self.trusted else UNAUTHENTICATED_BYTES_MAX
        line = buffer.find(b"\n", at, at + most)
        if line < 0:
            if end - at >= most:
                raise ProtocolError("too big inline request")
            return None, at, end + 1
        text = buffer[at:line].rstrip(b"\r")
        if text[:-3].endswith(b" HTTP/") or text[:5].lower() == b"host:" or text[:5] == b"POST ":
            raise NotRedis(HTTP_ANSWER)
        return split_line(text), line + 1, line + 1


def _argument_at(buffer: bytes, at: int, end: int) -> tuple[int, int]:
    """Parses an argument's length line. Returns the offset and size of its data, or zeros if the line is incomplete."""
    line = buffer.find(b"\r\n", at, at + LINE_BYTES_MAX)
    if line < 0:
        if end - at >= LINE_BYTES_MAX:
            raise ProtocolError("too big bulk count string")
        return 0, 0
    if buffer[at] != 36:  # $
        raise ProtocolError(f"expected '$', got '{chr(buffer[at])}'")
    size = _number(buffer[at + 1 : line], "invalid bulk length")
    if size < 0:
        raise ProtocolError("invalid bulk length")
    return line + 2, size


def _number(text: bytes, error: str) -> int:
    if not text.removeprefix(b"-").isdigit() or len(text) > 20:
        raise ProtocolError(error)
    return int(text)


_ESCAPES = {ord("n"): 10, ord("r"): 13, ord("t"): 9, ord("b"): 8, ord("a"): 7}
_UNBALANCED = "unbalanced quotes in request"


def split_line(text: bytes) -> list[bytes]:
    """Splits an inline command at spaces, except within quotes. Raises ProtocolError."""
    words: list[bytes] = []
    at = 0
    end = len(text)
    while at < end:
        if text[at : at + 1].isspace():
            at += 1
        elif text[at] in b"\"'":
            word, at = _quoted(text, at + 1, text[at])
            if at < end and not text[at : at + 1].isspace():
                raise ProtocolError(_UNBALANCED)
            words.append(word)
        else:
            begin = at
            while at < end and not text[at : at + 1].isspace():
                at += 1
            words.append(text[begin:at])
    return words


def _quoted(text: bytes, at: int, quote: int) -> tuple[bytes, int]:
    """Parses a quoted argument. Returns it and the offset after its closing quote."""
    word = bytearray()
    while at < len(text):
        char = text[at]
        following = text[at + 1 : at + 2]
        if char == quote:
            return bytes(word), at + 1
        can_escape = following and (quote != 39 or following == b"'")
        if char != 92 or not can_escape:  # A lone backslash is literal.
            word.append(char)
            at += 1
        elif following == b"x" and quote == 34 and _is_hex(text[at + 2 : at + 4]):
            word.append(int(text[at + 2 : at + 4], 16))
            at += 4
        else:
            word.append(_ESCAPES.get(following[0], following[0]) if quote == 34 else following[0])
            at += 2
    raise ProtocolError(_UNBALANCED)


def _is_hex(text: bytes) -> bool:
    return len(text) == 2 and all(sign in b"0123456789abcdefABCDEF" for sign in text)

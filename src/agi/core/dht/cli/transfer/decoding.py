"""Opens an input file as bytes or text, and decompresses gzip. A code page is never guessed."""

from __future__ import annotations

import gzip
import io
import zlib
from typing import BinaryIO

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.runtime.text import codec_of

PEEK_BYTES = 1 << 16
GZIP = b"\x1f\x8b"
BROKEN = (UnicodeError, EOFError, gzip.BadGzipFile, zlib.error)
"""The errors raised when a file turns out to be truncated or corrupt partway through."""
_MARKED = ("utf-8-sig", "utf-16", "utf-32")
"""The codecs of the files that start with a byte order mark."""
_UNSUPPORTED_FORMATS = {
    b"PK\x03\x04": "is a zip archive or Excel workbook: save the sheet as CSV UTF-8, or unpack it",
    b"\x28\xb5\x2f\xfd": "is compressed: zstd -dc FILE | agi-dht load -",
    b"\xfd7zXZ\x00": "is compressed: xz -dc FILE | agi-dht load -",
    **{b"BZh%d1AY&SY" % level: "is compressed: bzip2 -dc FILE | agi-dht load -" for level in range(1, 10)},
    b"PAR1\x15": "is a Parquet file: write it as JSON lines or CSV",
    b"SQLite format 3\x00": "is an SQLite database: write the table as CSV",
}


class Content(io.BufferedIOBase):
    """A stream whose first bytes are known. Reads may be short, so data from a slow pipe is not held back.

    Attributes:
        start: at least 16 bytes, unless the stream is shorter.
    """

    name = ""

    def __init__(self, stream: BinaryIO | gzip.GzipFile) -> None:
        self._read = getattr(stream, "read1", stream.read)
        self.start = b""
        while len(self.start) < 16 and (more := self._read(PEEK_BYTES)):
            self.start += more
        self._unread = io.BytesIO(self.start)
        self._line_ends = {b"\n": 0, b"\r": 0}

    def readable(self) -> bool:
        return True

    def read1(self, size: int = -1, /) -> bytes:
        data: bytes = self._unread.read(size) or self._read(size if size > 0 else PEEK_BYTES)
        for end in self._line_ends:
            self._line_ends[end] += data.count(end)
        return data

    def read(self, size: int | None = -1, /) -> bytes:
        if size is None or size < 0:
            return b"".join(iter(self.read1, b""))
        data = b""
        while len(data) < size and (more := self.read1(size - len(data))):
            data += more
        return data

    def describe(self, error: Exception) -> str:
        """Explains one of the errors in `BROKEN` that the latest read has caused."""
        if not isinstance(error, UnicodeError):
            return str(error)
        advice = "name the file's encoding with --encoding, or save it as UTF-8"
        if not isinstance(error, UnicodeDecodeError):
            return f"{error}: {advice}"
        line = 1 + max(count - error.object.count(end, error.start) for end, count in self._line_ends.items())
        where = "the text" if error.encoding.startswith(("utf-16", "utf-32")) else f"line {line}"
        codec = error.encoding.upper() if error.encoding.startswith("utf") else "in that encoding"
        return f"{where} is not {codec} (byte 0x{error.object[error.start]:02x}): {advice}"


def content_of(stream: BinaryIO) -> Content:
    """Returns a file's decompressed bytes. Raises InvalidRequest if it has a known format that is not text."""
    content = Content(stream)
    if content.start.startswith(GZIP):
        try:
            content = Content(gzip.GzipFile(fileobj=content, mode="rb"))
        except BROKEN as error:
            raise InvalidRequest(f"is an incomplete or broken gzip file: {error}") from None
    for magic, what in _UNSUPPORTED_FORMATS.items():
        if content.start.startswith(magic):
            raise InvalidRequest(what)
    if content.start.startswith((b"ustar\x0000", b"ustar  \x00"), 257):
        raise InvalidRequest("is a tar archive: unpack it first. If it holds a backup, use `agi-dht restore`")
    return content


def has_byte_order_mark(content: Content) -> bool:
    return codec_of(content.start) in _MARKED


def text_of(content: Content, encoding: str | None = None) -> io.TextIOWrapper:
    """Decodes strictly, and preserves line endings. Reading may raise the errors in `BROKEN`.

    `encoding` is the codec for a file without a byte order mark. Raises InvalidRequest if it is unknown.
    """
    codec = encoding if encoding and not has_byte_order_mark(content) else codec_of(content.start)
    try:
        return io.TextIOWrapper(content, codec, newline="")
    except LookupError:
        raise InvalidRequest(f"unknown encoding {encoding!r}: --encoding takes the name of a Python codec") from None

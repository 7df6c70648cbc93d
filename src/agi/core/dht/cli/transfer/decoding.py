"""Decodes an input file to text, decompressing gzip and detecting Unicode encodings.

Legacy code pages cannot be detected reliably, so the user must specify them; they are never guessed.
"""

from __future__ import annotations

import codecs
import gzip
import io
import json
import zlib
from typing import Any, BinaryIO, TextIO

from agi.core.dht.errors import InvalidRequest

SNIFF_BYTES = 1 << 16
"""How much of a file is inspected to check its encoding."""
GZIP = b"\x1f\x8b"
BROKEN = (UnicodeError, EOFError, gzip.BadGzipFile, zlib.error)
"""The errors raised when a file turns out to be truncated or corrupt partway through."""
NOT_UTF8 = "this is not UTF-8: specify the file's encoding, as in --encoding cp1252"
_UNSUPPORTED_FORMATS = {
    b"PK\x03\x04": "is a zip archive or Excel workbook: save the sheet as CSV UTF-8, or unpack it",
    b"\x28\xb5\x2f\xfd": "is compressed: zstd -dc FILE | agi-dht load -",
    b"\xfd7zXZ\x00": "is compressed: xz -dc FILE | agi-dht load -",
    **{b"BZh%d1AY&SY" % level: "is compressed: bzip2 -dc FILE | agi-dht load -" for level in range(1, 10)},
    b"PAR1\x15": "is a Parquet file: write it as JSON lines or CSV",
    b"SQLite format 3\x00": "is an SQLite database: write the table as CSV",
}


class _Stream(io.RawIOBase):
    """Replays bytes that were already read, then continues with the stream. Reads may be short, so data from a slow
    pipe is not held back."""

    def __init__(self, begun: bytes, rest: BinaryIO) -> None:
        self._begun = begun
        self._rest = rest

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any, /) -> int:
        data = self._begun[: len(buffer)] or _read_available(self._rest, len(buffer))
        self._begun = self._begun[len(data) :]
        buffer[: len(data)] = data
        return len(data)


def _read_available(stream: BinaryIO, count: int) -> bytes:
    read1 = getattr(stream, "read1", stream.read)
    data: bytes = read1(count)
    return data


def _peek(stream: BinaryIO) -> tuple[bytes, BinaryIO]:
    """Returns the first bytes of a stream, and a stream that still includes them."""
    begun = b""
    while len(begun) < 16:
        more = _read_available(stream, SNIFF_BYTES)
        if not more:
            break
        begun += more
    return begun, io.BufferedReader(_Stream(begun, stream), SNIFF_BYTES)


def text_of(stream: BinaryIO, encoding: str | None = None) -> TextIO:
    """Opens a file as text, preserving its line endings.

    Invalid UTF-8 bytes become lone surrogates, so one bad line does not affect the others. Reading may raise the errors
    in `BROKEN`.

    Args:
        encoding: a Python codec name, or None to detect the Unicode encoding.

    Raises InvalidRequest if the file is not text or its encoding cannot be determined.
    """
    begun, whole = _peek(stream)
    if begun.startswith(GZIP):
        try:
            begun, whole = _peek(gzip.GzipFile(fileobj=whole))  # type: ignore[arg-type]  # it only reads
        except BROKEN as error:
            raise InvalidRequest(f"is an incomplete or broken gzip file: {error}") from None
    for magic, what in _UNSUPPORTED_FORMATS.items():
        if begun.startswith(magic):
            raise InvalidRequest(what)
    if begun.startswith((b"ustar\x0000", b"ustar  \x00"), 257):
        raise InvalidRequest("is a tar archive: unpack it first. If it holds a backup, use `agi-dht restore`")
    if encoding is None:
        encoding = json.detect_encoding(begun)
        if encoding.startswith("utf-8"):
            _check_utf8(begun)
    else:
        encoding = _codec_name(encoding, begun)
    errors = "surrogateescape" if encoding.startswith("utf-8") else "strict"
    return io.TextIOWrapper(whole, encoding, errors, newline="")


def _codec_name(encoding: str, begun: bytes) -> str:
    """Returns the canonical codec name, choosing one that strips a UTF-8 byte order mark if there is one."""
    try:
        name = codecs.lookup(encoding).name
        "".encode(name)  # Rejects bytes-to-bytes codecs.
    except LookupError:
        raise InvalidRequest(
            f"unknown encoding {encoding!r}: use utf-8, utf-16, cp1252, latin-1, shift_jis, ..."
        ) from None
    return "utf-8-sig" if name == "utf-8" and begun.startswith(codecs.BOM_UTF8) else name


def _check_utf8(begun: bytes) -> None:
    """Raises InvalidRequest if none of the non-ASCII bytes are valid UTF-8. If some are, the file is taken to be UTF-8
    with a few bad lines."""
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        decoder.decode(begun)  # The last character may be truncated.
    except UnicodeDecodeError as error:
        others = begun.decode("utf-8", "ignore")
        if others.isascii():
            line = begun.count(b"\n", 0, error.start) + 1
            raise InvalidRequest(
                f"line {line} is not UTF-8 (byte 0x{begun[error.start]:02x}): specify the encoding, "
                "as in --encoding cp1252 (Windows, western Europe)"
            ) from None

"""Reads text files as editors and shells save them. On Windows, they often start with a byte order mark."""

from __future__ import annotations

import codecs


def without_byte_order_mark(content: bytes) -> bytes:
    """Converts text that starts with a byte order mark to UTF-8 without one. Returns any other content unchanged."""
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return content.decode("utf-16", "replace").encode()
    return content.removeprefix(codecs.BOM_UTF8)

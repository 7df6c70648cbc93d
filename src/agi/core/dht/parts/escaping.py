"""Escapes arbitrary strings for use as key components."""

from __future__ import annotations

import hashlib

PART_BYTES_MAX = 128


def part(text: str) -> str:
    """Escapes a string as a key component, which contains no colon (the separator).

    A string that is too long, or contains lone surrogates that UTF-8 cannot encode, is replaced by its hash.
    """
    escaped = text.replace("%", "%25").replace(":", "%3A")
    size = len(escaped.encode(errors="ignore"))
    is_whole = size == len(escaped.encode(errors="surrogatepass"))
    if is_whole and size <= PART_BYTES_MAX and not escaped.startswith("~"):
        return escaped
    return "~" + hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()

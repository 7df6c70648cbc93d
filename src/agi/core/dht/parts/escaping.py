"""Escapes arbitrary strings for use as key components."""

from __future__ import annotations

import hashlib

PART_BYTES_MAX = 128


def escaped(key: str) -> str:
    """Returns a key without colons, for use inside the key of a part."""
    return key.replace("%", "%25").replace(":", "%3A")


def unescaped(text: str) -> str:
    return text.replace("%3A", ":").replace("%25", "%")


def part(text: str) -> str:
    """Escapes a string as a key component, which contains no colon (the separator).

    A string that is too long, or contains lone surrogates that UTF-8 cannot encode, is replaced by its hash.
    """
    plain = escaped(text)
    size = len(plain.encode(errors="ignore"))
    is_whole = size == len(plain.encode(errors="surrogatepass"))
    if is_whole and size <= PART_BYTES_MAX and not plain.startswith("~"):
        return plain
    return "~" + hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()

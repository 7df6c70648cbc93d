"""How the console shows stored bytes."""

from __future__ import annotations

import codecs
import re
from contextlib import suppress

import msgspec

from agi.core.dht.errors import UNREADABLE, StorageCorrupt
from agi.core.dht.jobs.records import Result
from agi.core.dht.jobs.submitted import INLINE_RESULT_BYTES
from agi.core.dht.node.http.console_search import fields_text
from agi.core.dht.protocol.formats.vectors import item_of

TEXT_CHARACTERS = 16_000
"""How much of a body, a result or a payload is shown."""
_INVISIBLE = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]")


def preview_of(start: bytes, *, is_whole: bool) -> dict[str, object]:
    """Describes the start of a value: its text, its `hex` if it is binary, and `item` if it belongs to a collection."""
    shown: dict[str, object] = {}
    with suppress(StorageCorrupt):  # The item's vectors end beyond `start`.
        if (item := item_of(start)) is not None:
            shown["item"] = {"fields": fields_text(item.fields), "vectors": item.count}
            start = item.value
    text = _text_or_none(start, is_whole=is_whole)
    if text is not None:
        return {**shown, "value": text}
    return {**shown, "value": _escaped(start.decode("utf-8", "backslashreplace")), "hex": start.hex()}


def text_of(value: bytes, characters: int = TEXT_CHARACTERS) -> str:
    r"""Returns the start of a value, with escapes for whatever is not text, and a mark if it is cut.

    >>> text_of(b"a\0\xff"), text_of("été".encode(), 2)
    ('a\\x00\\xff', 'ét…')
    """
    return shortened(value[: 4 * characters + 4].decode("utf-8", "backslashreplace"), characters)


def result_text(result: Result) -> str | None:
    """Returns the start of a job's result or a question's payload, or None if it is too large to decode."""
    if result.key_suffix or (not result.is_bytes and len(result.value) > INLINE_RESULT_BYTES):
        return None
    if not result.is_bytes:
        with suppress(*UNREADABLE):
            value = msgspec.msgpack.decode(result.value)
            return shortened(value if isinstance(value, str) else repr(value), TEXT_CHARACTERS)
    return text_of(result.value)


def shortened(text: str, characters: int) -> str:
    return _escaped(text[:characters]) + "…" * (len(text) > characters)


def _escaped(text: str) -> str:
    return _INVISIBLE.sub(lambda found: f"\\x{ord(found[0]):02x}", text)


def _text_or_none(start: bytes, *, is_whole: bool) -> str | None:
    try:  # The end of a truncated value may split a character.
        text = codecs.getincrementaldecoder("utf-8")().decode(start, final=is_whole)
    except UnicodeDecodeError:
        return None
    return None if _INVISIBLE.search(text) else text

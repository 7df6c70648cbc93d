"""How the console shows stored bytes."""

from __future__ import annotations

import codecs
import re
from contextlib import suppress

from agi.core.dht.errors import StorageCorrupt
from agi.core.dht.node.http.console_search import fields_text
from agi.core.dht.protocol.formats.vectors import item_of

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
    escaped = _INVISIBLE.sub(lambda found: f"\\x{ord(found[0]):02x}", start.decode("utf-8", "backslashreplace"))
    return {**shown, "value": escaped, "hex": start.hex()}


def _text_or_none(start: bytes, *, is_whole: bool) -> str | None:
    try:  # The end of a truncated value may split a character.
        text = codecs.getincrementaldecoder("utf-8")().decode(start, final=is_whole)
    except UnicodeDecodeError:
        return None
    return None if _INVISIBLE.search(text) else text

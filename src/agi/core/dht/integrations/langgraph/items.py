"""JSON encoding of LangGraph store items.

LangGraph's in-memory store accepts bytes, dates and sets, which JSON cannot represent. Each such value becomes a dict
whose only key is MARK and whose value is the output of LangGraph's serializer. If the item itself contains MARK, the
whole item is wrapped in such a dict, and a longer marker is used inside it.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Callable
from typing import Any

from agi.core.dht.integrations.frameworks import needs
from agi.core.dht.protocol.formats.vectors import item_of

with needs("langgraph"):
    from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer

MARK = "agi.dht.typed"
_serializer = JsonPlusSerializer()


def packed(namespace: tuple[str, ...], key: str, value: dict[str, Any], minutes: float | None) -> bytes:
    """Encodes an item with its namespace, key and TTL. Raises TypeError if the value is not serializable."""
    word = MARK
    text = None
    while text is None:
        text = _marked(value, word)
        word += "" if text else "+"
    if word != MARK:
        text = json.dumps({MARK: [word, text]})
    return f"[{json.dumps(namespace)}, {json.dumps(key)}, {text}, {json.dumps(minutes)}]".encode()


def opened(item: bytes) -> tuple[list[str], str, dict[str, Any], float | None]:
    """Decodes an item into its namespace, key, value and TTL in minutes."""
    if (found := item_of(item)) is not None:  # The item has embeddings.
        item = found.value
    namespace, key, value, minutes = json.loads(item, object_hook=_restoring(MARK) if MARK.encode() in item else None)
    return namespace, key, value, minutes


def _marked(value: dict[str, Any], word: str) -> str | None:
    """Encodes a value as JSON, wrapping anything that JSON cannot represent in a dict with the key `word`. Returns None
    if the value itself contains `word`."""
    marks = 0

    def mark(value: object) -> dict[str, list[str]]:
        nonlocal marks
        marks += 1
        kind, data = _serializer.dumps_typed(value)
        return {word: [kind, base64.b64encode(data).decode()]}

    text = json.dumps(value, default=mark)
    return text if text.count(word) == marks else None


def _restoring(word: str) -> Callable[[dict[str, Any]], Any]:
    def restored(value: dict[str, Any]) -> Any:
        if [*value] != [word]:
            return value
        kind, data = value[word]
        if kind.startswith(MARK):
            return json.loads(data, object_hook=_restoring(kind))
        return _serializer.loads_typed((kind, base64.b64decode(data)))

    return restored

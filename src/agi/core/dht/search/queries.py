"""Validates and encodes what an application passes for an item or a search. Clients and the gRPC gateway share it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TypeVar

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.protocol.formats.vectors import COSINE, KEYWORD_WEIGHT, Definition, vectors_of
from agi.core.dht.protocol.wire.search_messages import Nearest
from agi.core.dht.runtime.tasks import in_thread
from agi.core.dht.search.analysis import INLINE_CHARACTERS, analyzer_of
from agi.core.dht.types import real_number

T = TypeVar("T")


def encode_vectors(definition: Definition, vector: Any) -> bytes:
    """Encodes an item's embeddings, which it must have if and only if its collection does. Raises InvalidRequest."""
    if definition.dims and vector is None:
        raise InvalidRequest(f"an item of this collection needs a vector of {definition.dims} dimensions; got none")
    if not definition.dims and vector is not None:
        raise InvalidRequest("this collection has no `dims`, so it takes only `text=`; got a vector")
    return vectors_of(vector, definition.dims) if definition.dims else b""


def encode_text(definition: Definition, text: object, labels: str = "", *, is_query: bool = False) -> bytes:
    """Returns the terms of a text, or none for None. Raises InvalidRequest, ConfigError."""
    if text is None:
        return b""
    if not definition.language:
        raise InvalidRequest(
            "this collection has no language: to index and search texts, a client that may write all of it must open "
            'it with language="english" or another'
        )
    return analyzer_of(definition.language).terms(text, is_query=is_query, labels=labels)


async def encode_texts(texts: Iterable[object], encode: Callable[[], T]) -> T:
    """Calls a function that analyzes these texts, in a thread if they are long."""
    is_long = sum(len(text) for text in texts if isinstance(text, str)) > INLINE_CHARACTERS
    return await in_thread(encode) if is_long else encode()


async def set_query(request: Nearest, definition: Definition, vector: Any, text: object, weight: object) -> None:
    """Fills in what a search looks for. Raises InvalidRequest, ConfigError."""
    if vector is None and text is None:
        raise InvalidRequest("a search needs a vector, a `text` or both; got neither")
    if isinstance(vector, str):
        raise InvalidRequest(
            "a vector must be a list of numbers; got a str: to search for keywords, pass it as `text=`"
        )
    if vector is not None:
        request.vector = encode_vectors(definition, vector)
        if len(request.vector) != 4 * definition.dims:
            raise InvalidRequest("a search takes exactly one query vector; got several")
    if text is not None:
        request.terms = await encode_texts([text], lambda: encode_text(definition, text, is_query=True))
    if vector is None or text is None:
        if weight is not None:
            raise InvalidRequest("keyword_weight applies only to a search with both a vector and a text")
        return
    share = KEYWORD_WEIGHT if weight is None else real_number(weight)
    if share is None or not 0 <= share <= 1:
        raise InvalidRequest(f"keyword_weight must be a number from 0 to 1; got {weight!r:.40}")
    if definition.metric != COSINE:
        raise InvalidRequest(f"a hybrid search needs the cosine metric; this collection has {definition.metric}")
    request.keyword_weight = float(share)

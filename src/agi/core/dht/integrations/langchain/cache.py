"""A shared LLM response cache and a byte store for LangChain."""

from __future__ import annotations

import contextlib
import copy
import hashlib
import io
import pickle
import re
import warnings
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any

import msgspec

from agi.core.dht.errors import InvalidKey
from agi.core.dht.integrations.base import refuse_arguments
from agi.core.dht.integrations.cache_base import CachesValues, KeepsValues, harmless
from agi.core.dht.integrations.frameworks import needs
from agi.core.dht.types import encode_key

with needs("langchain"):
    from langchain_core import messages
    from langchain_core.caches import RETURN_VAL_TYPE, BaseCache
    from langchain_core.load import Serializable, dumps, loads
    from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, Generation, GenerationChunk
    from langchain_core.stores import BaseStore

warnings.filterwarnings("ignore", "The function `loads` is in beta", module=__name__)  # Users cannot act on it.

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[bytes, bytes]).decode

NAME = re.compile("[0-9a-f]{64}")
"""Matches the names of cached responses."""
ANSWERS: list[Any] = [
    *(Generation, GenerationChunk, ChatGeneration, ChatGenerationChunk),
    *(messages.AIMessage, messages.AIMessageChunk, messages.HumanMessage, messages.HumanMessageChunk),
    *(messages.SystemMessage, messages.SystemMessageChunk, messages.ChatMessage, messages.ChatMessageChunk),
    *(messages.ToolMessage, messages.ToolMessageChunk, messages.FunctionMessage, messages.FunctionMessageChunk),
]
"""The allowlist of classes that may be deserialized from the cluster."""
VALUES = {
    *(("datetime", name) for name in ("date", "datetime", "time", "timedelta", "timezone")),
    *(("builtins", name) for name in ("set", "frozenset", "bytearray", "complex")),
    *(("copy", "copy"), ("uuid", "UUID"), ("decimal", "Decimal"), ("langchain_core.messages.base", "TextAccessor")),
}
"""The allowlist of types that may be nested in a response."""
PICKLED = b"\0agi.dht.answers\1"
"""Marks a pickled response, for values that JSON cannot represent. Other responses use LangChain's JSON format."""
KEY_HEADER = b"\0agi.dht.told\1"
"""Marks a value that is stored under a hashed name and includes its original key."""
PREFIX_CHARS = 100
SURROGATES = re.compile("[\ud800-\udfff]")
"""Matches lone surrogates, which UTF-8 cannot encode."""
HASHED = re.compile(".*~[0-9a-f]{64}", re.DOTALL)
READ_FAILED = "the cached response cannot be read, so the model is called"
WRITE_FAILED = "a response was not cached"


class DHTCache(CachesValues, BaseCache):
    """Caches LLM responses across all processes of a cluster, so that a repeated prompt is paid for only once.

        set_llm_cache(DHTCache.connect("localhost:7000"))

    A cache error never fails a model call: a warning is logged and the model is called.

    A Pydantic object in a response, such as parsed structured output, is cached as a dict, provided that validating the
    dict gives an equal object. Otherwise, as with an excluded field or a validator that converts units, the response is
    not cached. Neither is one with an object of another custom class.

    Args:
        client: a connected client, or None to use AGI_DHT_CONNECT (docs/integrations.md).
        prefix: the prefix of all keys.
        ttl_seconds: responses expire after this time. None means no expiry.
    """

    default_prefix = "langchain-cache:"

    def lookup(self, prompt: str, llm_string: str) -> RETURN_VAL_TYPE | None:
        with harmless(READ_FAILED):
            return self._wait(self._lookup(prompt, llm_string))
        return None

    async def alookup(self, prompt: str, llm_string: str) -> RETURN_VAL_TYPE | None:
        with harmless(READ_FAILED):
            return await self._run(self._lookup(prompt, llm_string))
        return None

    def update(self, prompt: str, llm_string: str, return_val: RETURN_VAL_TYPE) -> None:
        with harmless(WRITE_FAILED):
            self._wait(self._update(prompt, llm_string, return_val))

    async def aupdate(self, prompt: str, llm_string: str, return_val: RETURN_VAL_TYPE) -> None:
        with harmless(WRITE_FAILED):
            await self._run(self._update(prompt, llm_string, return_val))

    def clear(self, **kwargs: Any) -> None:
        refuse_arguments(kwargs, "clear")
        self._wait(self._keys.delete_prefix("", _is_answer))

    async def aclear(self, **kwargs: Any) -> None:
        refuse_arguments(kwargs, "aclear")
        await self._run(self._keys.delete_prefix("", _is_answer))

    async def _lookup(self, prompt: str, llm_string: str) -> RETURN_VAL_TYPE | None:
        stored = await self._keys.get(_name(prompt, llm_string))
        if stored is None:
            return None
        return _deserialize(stored)

    async def _update(self, prompt: str, llm_string: str, answers: RETURN_VAL_TYPE) -> None:
        await self._keys.put_many({_name(prompt, llm_string): _serialize([*answers])}, self.ttl_seconds)


class DHTByteStore(KeepsValues, BaseStore[str, bytes]):
    """Stores byte strings of any size by key, such as embeddings and documents.

        CacheBackedEmbeddings.from_bytes_store(embeddings, DHTByteStore.connect("localhost:7000"), namespace="e5")

    Args:
        client: a connected client, or None to use AGI_DHT_CONNECT (docs/integrations.md).
        prefix: the prefix of all keys.
        ttl_seconds: values expire after this time. None means no expiry.
    """

    default_prefix = "langchain-store:"

    def mget(self, keys: Sequence[str]) -> list[bytes | None]:
        return self._wait(self._get(keys))

    async def amget(self, keys: Sequence[str]) -> list[bytes | None]:
        return await self._run(self._get(keys))

    def mset(self, key_value_pairs: Sequence[tuple[str, bytes]]) -> None:
        self._wait(self._put(key_value_pairs))

    async def amset(self, key_value_pairs: Sequence[tuple[str, bytes]]) -> None:
        await self._run(self._put(key_value_pairs))

    def mdelete(self, keys: Sequence[str]) -> None:
        self._wait(self._delete(keys))

    async def amdelete(self, keys: Sequence[str]) -> None:
        await self._run(self._delete(keys))

    def yield_keys(self, *, prefix: str | None = None) -> Iterator[str]:
        yield from self._wait_each(self._iterate(prefix or ""))

    async def ayield_keys(self, *, prefix: str | None = None) -> AsyncIterator[str]:
        async for key in self._run_each(self._iterate(prefix or "")):
            yield key

    async def _get(self, keys: Sequence[str]) -> list[bytes | None]:
        names = await self._names(keys)
        found = await self._keys.get_many(names)
        return [
            value if value is None or name == key else _split_key(value)[1]
            for key, name in zip(keys, names, strict=True)
            for value in [found[name]]
        ]

    async def _put(self, pairs: Sequence[tuple[str, bytes]]) -> None:
        names = await self._names([key for key, _ in pairs])
        items = {
            name: value if name == key else KEY_HEADER + _encode((key.encode(errors="surrogatepass"), value))
            for name, (key, value) in zip(names, pairs, strict=True)
        }
        await self._keys.put_many(items, self.ttl_seconds)

    async def _delete(self, keys: Sequence[str]) -> None:
        await self._keys.delete_many(await self._names(keys))

    async def _iterate(self, prefix: str) -> AsyncIterator[str]:
        async for name in self._keys.iterate_keys(_safe_prefix(prefix)):
            key = name
            value = await self._keys.get(name) if HASHED.fullmatch(name) else None
            if value and value.startswith(KEY_HEADER):
                key = _split_key(value)[0].decode(errors="surrogatepass")
            if key.startswith(prefix):
                yield key

    async def _names(self, keys: Sequence[str]) -> list[str]:
        """Returns the storage names of these keys. A key that the cluster would reject is hashed, and the original is
        stored in the value."""
        start = await self._keys.start()
        names = []
        for key in keys:
            try:
                encode_key(start + key)
                names.append(key)
            except InvalidKey:
                hashed = hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()
                names.append(f"{_safe_prefix(key)}~{hashed}")
        return names


def _split_key(value: bytes) -> tuple[bytes, bytes]:
    """Splits a value stored under a hashed name into its original key and its payload."""
    return _decode(value[len(KEY_HEADER) :])


def _safe_prefix(key: str) -> str:
    """Returns the start of a key, cut off at PREFIX_CHARS characters or at the first character that UTF-8 cannot
    encode. Keys that must be hashed keep this part, so that prefix scans still find them."""
    return SURROGATES.split(key[:PREFIX_CHARS])[0]


class _Pickler(pickle.Pickler):
    """Pickles an application's Pydantic models as dicts, because their classes are not allowlisted. LangChain's parser
    for structured output rebuilds the model from the dict, so a model that this round trip would change is refused."""

    def reducer_override(self, value: Any) -> Any:
        if not hasattr(type(value), "model_dump") or isinstance(value, Serializable):
            return NotImplemented
        with contextlib.suppress(Exception):  # A validator may raise anything.
            fields = value.model_dump(mode="json", by_alias=True)
            if type(value)(**copy.deepcopy(fields)) == value:
                # Not `dict`: 0.8.6 stored unchecked models under that name, so lookups treat it as a miss.
                return copy.copy, (fields,)
        raise pickle.PicklingError(f"{type(value).__qualname__} cannot be rebuilt from its model_dump()")


class _RestrictedUnpickler(pickle.Unpickler):
    """A restricted unpickler that constructs only allowlisted classes."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) in VALUES or any((each.__module__, each.__qualname__) == (module, name) for each in ANSWERS):
            return super().find_class(module, name)
        raise pickle.UnpicklingError(f"{module}.{name} is not allowed in a cached response")


def _serialize(answers: list[Generation]) -> bytes:
    with contextlib.suppress(TypeError):
        text: str = dumps(answers)
        if "not_implemented" not in text:
            return text.encode()
    data = io.BytesIO()
    _Pickler(data).dump(answers)
    value = PICKLED + data.getvalue()
    _deserialize(value)  # Raises if no lookup could read it.
    return value


def _deserialize(value: bytes) -> list[Generation]:
    answers: list[Generation]
    if value.startswith(PICKLED):
        answers = _RestrictedUnpickler(io.BytesIO(value[len(PICKLED) :])).load()
    else:
        answers = loads(value.decode(), allowed_objects=ANSWERS)
    return answers


def _name(prompt: str, llm_string: str) -> str:
    asked = f"{len(prompt)}:{prompt}{llm_string}"
    return hashlib.sha256(asked.encode(errors="surrogatepass")).hexdigest()  # Prompts may have lone surrogates.


def _is_answer(name: str, _: bytes) -> bool:
    return bool(NAME.fullmatch(name))

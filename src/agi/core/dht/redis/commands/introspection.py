"""MEMORY and OBJECT, which report how a key is stored."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from agi.core.dht.parts.large import size_of
from agi.core.dht.parts.redis_lists import MARK
from agi.core.dht.parts.redis_trees import HEADS, decode_head
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.redis.engine.command_table import call
from agi.core.dht.redis.engine.session import Session, need
from agi.core.dht.redis.model.item import Item, integer, options
from agi.core.dht.redis.model.keyset import LoadedKeys
from agi.core.dht.redis.model.large_collections import LargeCollection
from agi.core.dht.redis.model.values import dump
from agi.core.dht.redis.resp.replies import RedisError, unknown_subcommand, wrong_arity

INTROSPECTION_COMMANDS = ("MEMORY", "OBJECT")
_OVERHEAD_BYTES = 64
"""What MEMORY USAGE adds to the size of a key and its value."""


def _check_memory(what: bytes, words: Sequence[bytes]) -> None:
    if what.upper() != b"USAGE":
        raise unknown_subcommand("MEMORY", what)
    if not words:
        raise wrong_arity("memory|usage")
    if "SAMPLES" in options(tuple(words[1:]), "", "SAMPLES"):
        integer(words[2])


@call(-2)
async def memory(session: Session, what: bytes, *words: bytes) -> Any:
    _check_memory(what, words)
    name = session.name_of(words[0])
    stored = await (await session.store()).client.get(name)
    if stored is None:
        return None
    in_nodes = decode_head(stored[len(MARK) + 1 :]).size if stored.startswith(HEADS) else 0
    return len(name) + size_of(stored) + in_nodes + _OVERHEAD_BYTES


def _check_object(what: bytes, words: Sequence[bytes]) -> None:
    if what.upper() not in (b"ENCODING", b"FREQ", b"IDLETIME", b"REFCOUNT"):
        raise unknown_subcommand("OBJECT", what)
    need(tuple(words), 1, f"object|{what.decode().lower()}")


@call(-2, names="OBJECT")
async def object_(session: Session, what: bytes, *words: bytes) -> Any:
    _check_object(what, words)
    keys = await session.store()
    version, item = await keys.read(session.name_of(words[0]))
    # Reads are not tracked, so the idle time counts from the last write.
    return _describe(what, item, max(0, keys.now_ms() - physical_ms(version)) // 1000)


def _describe(what: bytes, item: Item, idle_s: int) -> Any:
    if (value := item.immutable_value()) is None:
        return None
    match what.upper():
        case b"ENCODING":
            if type(value) is not bytes:
                return b"listpack"
            is_number = value.removeprefix(b"-").isdigit() and len(value) < 20
            if is_number:
                return b"int"
            return b"embstr" if len(value) < 45 else b"raw"
        case b"REFCOUNT":
            return 1
        case b"IDLETIME":
            return idle_s
    raise RedisError("ERR An LFU maxmemory policy is not selected, access frequency not tracked.")


async def inspect_in_transaction(session: Session, loaded: LoadedKeys, title: str, request: Sequence[bytes]) -> Any:
    """Runs MEMORY or OBJECT in a transaction that has loaded its key."""
    what, *words = request
    (_check_memory if title == "MEMORY" else _check_object)(what, words)
    (item,) = loaded.of(words[0])
    if (value := item.immutable_value()) is None:
        return None
    if title == "MEMORY":
        size = len(value if type(value) is bytes else dump(value))
        in_nodes = value.tree.head.size if isinstance(value, LargeCollection) else 0
        return len(session.name_of(words[0])) + size + in_nodes + _OVERHEAD_BYTES
    # The idle time needs the key's version, which a loaded item lacks.
    if what.upper() == b"IDLETIME" and not item.changed:
        return await object_(session, what, *words) or 0
    return _describe(what, item, 0)

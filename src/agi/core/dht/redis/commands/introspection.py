"""MEMORY and OBJECT, which report how a key is stored."""

from __future__ import annotations

from typing import Any

from agi.core.dht.parts.large import size_of
from agi.core.dht.parts.redis_lists import MARK
from agi.core.dht.parts.redis_trees import HEADS, decode_head
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.redis.engine.command_table import call
from agi.core.dht.redis.engine.session import Session, need
from agi.core.dht.redis.model.item import integer, options
from agi.core.dht.redis.resp.replies import RedisError, unknown_subcommand, wrong_arity


@call(-2)
async def memory(session: Session, what: bytes, *words: bytes) -> Any:
    if what.upper() != b"USAGE":
        raise unknown_subcommand("MEMORY", what)
    if not words:
        raise wrong_arity("memory|usage")
    if "SAMPLES" in options(words[1:], "", "SAMPLES"):
        integer(words[2])
    name = session.name_of(words[0])
    stored = await (await session.store()).client.get(name)
    if stored is None:
        return None
    in_nodes = decode_head(stored[len(MARK) + 1 :]).size if stored.startswith(HEADS) else 0
    return len(name) + size_of(stored) + in_nodes + 64


@call(-2, names="OBJECT")
async def object_(session: Session, what: bytes, *words: bytes) -> Any:
    title = what.upper()
    if title not in (b"ENCODING", b"FREQ", b"IDLETIME", b"REFCOUNT"):
        raise unknown_subcommand("OBJECT", what)
    need(words, 1, f"object|{title.decode().lower()}")
    keys = await session.store()
    version, item = await keys.read(session.name_of(words[0]))
    if item.value is None:
        return None
    match title:
        case b"ENCODING":
            if type(item.value) is not bytes:
                return b"listpack"
            is_number = item.value.removeprefix(b"-").isdigit() and len(item.value) < 20
            return b"int" if is_number else b"embstr" if len(item.value) < 45 else b"raw"
        case b"REFCOUNT":
            return 1
        case b"IDLETIME":  # Reads are not tracked, so this is the time since the last write.
            return max(0, keys.now_ms() - physical_ms(version)) // 1000
    raise RedisError("ERR An LFU maxmemory policy is not selected, access frequency not tracked.")

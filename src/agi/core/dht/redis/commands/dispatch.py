"""Dispatches one command to its handler."""

from __future__ import annotations

from typing import Any

from agi.core.dht.redis.commands.fast_paths import FAST_PATHS, NONE
from agi.core.dht.redis.datatypes.single_key_table import ONE_KEY
from agi.core.dht.redis.engine.atomic import change
from agi.core.dht.redis.engine.command_table import CALLS, check
from agi.core.dht.redis.engine.session import Session

_REMOVING = frozenset(
    ["LPOP", "RPOP", "LREM", "LTRIM", "SPOP", "SREM", "HDEL", "ZREM", "ZPOPMIN", "ZPOPMAX", "XACK", "XDEL", "XTRIM"]
)
"""Commands that only remove members, and therefore need not wake blocked clients."""


async def run(session: Session, title: str, request: list[bytes]) -> Any:
    """Runs a command and returns its reply. Raises RedisError, DHTError."""
    check(title, request)
    command = ONE_KEY.get(title)
    if command is None:
        return await CALLS[title].run(session, *request[1:])
    name = session.name_of(request[1])
    keys = await session.store()
    words = request[2:]
    if session.port.starved_reads and command.writes:
        await session.port.starved_reads.let_finish([name])
    fast_path = FAST_PATHS.get(title)
    if fast_path is not None:
        reply = await fast_path(keys, name, words)
        if reply is not NONE:
            return reply
    if not command.writes:
        return await keys.query(name, command, words)
    reply = await change(session, request[1], command, words)
    if title not in _REMOVING:
        session.port.waiters.wake(name)
    return reply

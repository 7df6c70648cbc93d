"""The registry of commands that need a session: multi-key commands, keyless commands and connection commands."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, TypeAlias

from agi.core.dht.redis.model.item import ONE_KEY, integer
from agi.core.dht.redis.resp.replies import RedisError, error_of, format_argument, wrong_arity

Handler: TypeAlias = Callable[..., Awaitable[Any]]
"""A command handler. It takes the session (redis/engine/session.py) and the arguments after the command name."""


class SessionCommand(NamedTuple):
    """A Redis command whose handler needs the client's connection state, such as SELECT or BLPOP.

    Attributes:
        arity: the number of arguments including the command name. A negative number is a minimum.
        first, last, step: the positions of the first and last key in the request and the distance between keys, or 0
            for no keys. A negative `last` counts from the end.
    """

    arity: int
    first: int
    last: int
    step: int
    run: Handler


CALLS: dict[str, SessionCommand] = {}


def call(arity: int, first: int = 0, last: int = 0, step: int = 0, *, names: str = "") -> Callable[[Handler], Handler]:
    """Returns a decorator that registers a Redis command whose handler needs the connection state. `names` lists its
    space-separated names, and defaults to the function's name."""

    def add(run: Handler) -> Handler:
        for name in names.split() or [run.__name__.rstrip("_").upper()]:
            CALLS[name] = SessionCommand(arity, first, last, step, run)
        return run

    return add


_OTHER_DATA = "this port does not support {}"
NODE_TOOLS = "use the node's own settings and the agi-dht tool instead"
_LEFT_OUT = {
    _OTHER_DATA.format("geospatial indexes"): "GEOADD GEODIST GEOHASH GEOPOS GEORADIUS GEORADIUSBYMEMBER "
    "GEORADIUSBYMEMBER_RO GEORADIUS_RO GEOSEARCH GEOSEARCHSTORE",
    _OTHER_DATA.format("HyperLogLog"): "PFADD PFCOUNT PFMERGE",
    _OTHER_DATA.format("LCS, DUMP or RESTORE"): "LCS DUMP RESTORE",
    _OTHER_DATA.format("functions"): "FCALL FCALL_RO FUNCTION",
    "databases are key prefixes in one cluster and cannot be swapped": "SWAPDB",
    NODE_TOOLS: "ACL BGREWRITEAOF BGSAVE DEBUG FAILOVER LASTSAVE LATENCY LOLWUT MIGRATE MODULE MONITOR PSYNC REPLCONF "
    "REPLICAOF SAVE SHUTDOWN SLAVEOF SLOWLOG SYNC",
}
LEFT_OUT = {name: why for why, names in _LEFT_OUT.items() for name in names.split()}
"""The unsupported Redis commands, each with the reason."""


_COUNTED = {
    "EVAL": 2, "EVALSHA": 2, "EVAL_RO": 2, "EVALSHA_RO": 2, "LMPOP": 1, "ZMPOP": 1, "BLMPOP": 2, "BZMPOP": 2,
    "SINTERCARD": 1, "ZINTERCARD": 1, "ZUNION": 1, "ZINTER": 1, "ZDIFF": 1, "ZUNIONSTORE": 2,
    "ZINTERSTORE": 2, "ZDIFFSTORE": 2,
}  # fmt: skip
"""Commands with a `numkeys` argument, and its position."""
_WRONG = error_of("ERR Invalid arguments specified for command")


def keys_in(title: str, request: list[bytes]) -> list[bytes]:
    """Returns the keys in a request. Raises RedisError."""
    if title in ONE_KEY:
        return request[1:2]
    if title in ("XREAD", "XREADGROUP"):
        upper = [word.upper() for word in request]
        at = upper.index(b"STREAMS") + 1 if b"STREAMS" in upper else len(request)
        return request[at : at + (len(request) - at) // 2]
    first, last, step = CALLS[title][1:4]
    end = (last if last > 0 else len(request) + last) + 1
    keys = request[first:end:step] if first else []
    if title in _COUNTED:
        at = _COUNTED[title]
        count = integer(request[at], _WRONG)
        if not 0 <= count < len(request) - at:
            raise _WRONG
        keys += request[at + 1 : at + 1 + count]
    return keys + _destination(request) if title == "SORT" else keys


def _destination(request: list[bytes]) -> list[bytes]:
    """Returns the key of the last STORE option of a SORT request, if it has one."""
    at = 2
    found = []
    while at < len(request) - 1:
        option = request[at].upper()
        if option == b"STORE":
            found = [request[at + 1]]
        at += {b"LIMIT": 3, b"BY": 2, b"GET": 2, b"STORE": 2}.get(option, 1)
    return found


def check(title: str, request: list[bytes]) -> None:
    """Checks that a command exists and has the right number of arguments. Raises RedisError."""
    command = ONE_KEY.get(title) or CALLS.get(title)
    if command is None:
        shown = format_argument(request[0])
        if title in LEFT_OUT:
            raise RedisError(f"ERR unknown command '{shown}': {LEFT_OUT[title]} (agi-dht docs redis)")
        words = "".join(f"'{format_argument(word)}' " for word in request[1:20])
        raise RedisError(f"ERR unknown command '{shown}', with args beginning with: {words}")
    arity = command.arity
    if len(request) != arity if arity > 0 else len(request) < -arity:
        raise wrong_arity(title)

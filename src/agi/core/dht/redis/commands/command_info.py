"""COMMAND: describes the supported commands as Redis 7.0 does. Redis Cluster clients use it to route requests."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from agi.core.dht.redis.datatypes.single_key_table import ONE_KEY
from agi.core.dht.redis.engine.command_table import CALLS, call, check, keys_in
from agi.core.dht.redis.engine.session import Session, need
from agi.core.dht.redis.model.glob import glob
from agi.core.dht.redis.resp.replies import NO_LIST, SYNTAX, RedisError, Status, unknown_subcommand, wrong_arity

_COMMANDS = {
    "readonly fast": "BITFIELD_RO DBSIZE EXISTS EXPIRETIME GET GETBIT HEXISTS HGET HLEN HMGET HSTRLEN LLEN MGET "
    "PEXPIRETIME PTTL SCARD SISMEMBER SMISMEMBER STRLEN TOUCH TTL TYPE XLEN ZCARD ZCOUNT ZLEXCOUNT ZMSCORE ZRANK "
    "ZREVRANK ZSCORE",
    "readonly": "BITCOUNT BITPOS GETRANGE HGETALL HKEYS HRANDFIELD HSCAN HVALS KEYS LINDEX LPOS LRANGE RANDOMKEY SCAN "
    "SDIFF SINTER SMEMBERS SRANDMEMBER SSCAN SUBSTR SUNION XPENDING XRANGE XREVRANGE ZRANDMEMBER ZRANGE ZRANGEBYLEX "
    "ZRANGEBYSCORE ZREVRANGE ZREVRANGEBYLEX ZREVRANGEBYSCORE ZSCAN",
    "write denyoom fast": "APPEND DECR DECRBY GETSET HINCRBY HINCRBYFLOAT HMSET HSET HSETNX INCR INCRBY INCRBYFLOAT "
    "LPUSH LPUSHX RPUSH RPUSHX SADD SETNX XADD XSETID ZADD ZINCRBY",
    "write fast": "EXPIRE EXPIREAT GETDEL GETEX HDEL LPOP MOVE PERSIST PEXPIRE PEXPIREAT RENAMENX RPOP SMOVE SPOP SREM "
    "UNLINK XACK XAUTOCLAIM XCLAIM XDEL ZPOPMAX ZPOPMIN ZREM",
    "write denyoom": "BITFIELD BITOP COPY LINSERT LMOVE LSET MSET MSETNX PSETEX RPOPLPUSH SDIFFSTORE SET SETBIT SETEX "
    "SETRANGE SINTERSTORE SUNIONSTORE ZRANGESTORE",
    "write": "DEL FLUSHALL FLUSHDB LREM LTRIM RENAME XTRIM ZREMRANGEBYLEX ZREMRANGEBYRANK ZREMRANGEBYSCORE",
    "": "CLIENT CLUSTER CONFIG MEMORY OBJECT PUBSUB SCRIPT XGROUP XINFO",
    "pubsub noscript loading stale": "PSUBSCRIBE PUNSUBSCRIBE SSUBSCRIBE SUBSCRIBE SUNSUBSCRIBE UNSUBSCRIBE",
    "readonly movablekeys": "SINTERCARD SORT_RO ZDIFF ZINTER ZINTERCARD ZUNION",
    "readonly blocking movablekeys": "XREAD",
    "write blocking movablekeys": "BLMPOP BZMPOP XREADGROUP",
    "loading stale fast": "ECHO READONLY READWRITE SELECT TIME",
    "noscript loading stale fast no_auth allow_busy": "AUTH HELLO QUIT RESET",
    "noscript loading stale fast allow_busy": "DISCARD MULTI UNWATCH WATCH",
    "write denyoom movablekeys": "SORT ZDIFFSTORE ZINTERSTORE ZUNIONSTORE",
    "loading stale": "COMMAND INFO SENTINEL",
    "write movablekeys": "LMPOP ZMPOP",
    "write noscript blocking": "BLPOP BRPOP",
    "write denyoom noscript blocking": "BLMOVE BRPOPLPUSH",
    "write noscript blocking fast": "BZPOPMAX BZPOPMIN",
    "fast": "ASKING PING",
    "pubsub loading stale fast": "PUBLISH SPUBLISH",
    "noscript stale skip_monitor no_mandatory_keys movablekeys": "EVAL EVALSHA",
    "readonly noscript stale skip_monitor no_mandatory_keys movablekeys": "EVALSHA_RO EVAL_RO",
    "noscript": "WAIT",
    "noscript loading stale fast": "ROLE",
    "noscript loading stale skip_slowlog": "EXEC",
}
FLAGS = {name: [Status(flag) for flag in flags.split()] for flags, names in _COMMANDS.items() for name in names.split()}


def _keys_in(title: str, request: list[bytes]) -> list[bytes]:
    """Returns the keys of a command for COMMAND GETKEYS. Raises RedisError."""
    if request[1:] and request[1].upper().decode("latin-1") in _SUBCOMMANDS.get(title, ()):
        return request[2:3]
    if not _about(title)[3] and "movablekeys" not in FLAGS[title]:
        raise RedisError("ERR The command has no key arguments")
    check(title, request)
    return keys_in(title, request)


_SUBCOMMANDS = {
    "MEMORY": ("USAGE",),
    "OBJECT": ("ENCODING", "FREQ", "IDLETIME", "REFCOUNT"),
    "XGROUP": ("CREATE", "CREATECONSUMER", "DELCONSUMER", "DESTROY", "SETID"),
    "XINFO": ("CONSUMERS", "GROUPS", "STREAM"),
}
"""The subcommands that take a key, by parent command, such as MEMORY USAGE. They are listed here because the parent
command itself declares no key positions."""


def _about(title: str) -> list[Any]:
    """Describes a command as COMMAND INFO does."""
    arity, *places = (ONE_KEY[title].arity, 1, 1, 1) if title in ONE_KEY else CALLS[title][:4]
    name = title.lower()
    below = [
        [
            f"{name}|{each.lower()}".encode(),
            3,
            [Status("write" if title == "XGROUP" else "readonly")],
            2,
            2,
            1,
            [],
            [],
            [],
            [],
        ]
        for each in _SUBCOMMANDS.get(title, ())
    ]
    return [name.encode(), arity, FLAGS[title], *places, [], [], [], below]


def _listed(titles: Iterable[str], words: tuple[bytes, ...]) -> list[bytes]:
    """Returns the names for COMMAND LIST. The port has no modules or ACL categories, so those filters match nothing."""
    names = [title.lower().encode() for title in titles]
    match [word.upper() for word in words]:
        case []:
            return names
        case [b"FILTERBY", b"PATTERN", _]:
            return list(filter(glob(words[2].lower()).match, names))
        case [b"FILTERBY", b"MODULE" | b"ACLCAT", _]:
            return []
    raise SYNTAX


@call(-1)
async def command(session: Session, *words: bytes) -> Any:
    titles = {**ONE_KEY, **CALLS}.keys()
    if not words:
        return [_about(title) for title in titles]
    requested = [word.upper().decode("latin-1") for word in words[1:]]
    match words[0].upper():
        case b"COUNT":
            need(words[1:], 0, "command|count")
            return len(titles)
        case b"DOCS":
            return {}
        case b"LIST":
            return _listed(titles, words[1:])
        case b"INFO":
            about = {title: _about(title) for title in set(requested or titles) if title in titles}
            return [about.get(title, NO_LIST) for title in requested or titles]
        case b"GETKEYS":
            if not requested:
                raise wrong_arity("command|getkeys")
            if requested[0] not in titles:
                raise RedisError("ERR Invalid command specified")
            return _keys_in(requested[0], list(words[1:]))
    raise unknown_subcommand("COMMAND", words[0])

"""Connection and server commands, most of which clients send when they connect."""

from __future__ import annotations

import os
import time as clock
from typing import Any

from agi.core.dht.redis.commands.pubsub import disconnect_unauthorized_subscriber
from agi.core.dht.redis.engine.command_table import CALLS, call
from agi.core.dht.redis.engine.session import Session, need
from agi.core.dht.redis.model.glob import glob
from agi.core.dht.redis.model.item import integer, options
from agi.core.dht.redis.model.values import DATABASES
from agi.core.dht.redis.resp.replies import (
    OK,
    PONG,
    SYNTAX,
    VERSION,
    RedisError,
    Replies,
    Status,
    Verbatim,
    error_of,
    format_argument,
    unknown_subcommand,
    wrong_arity,
)
from agi.core.dht.runtime.clock import SystemClock
from agi.core.dht.transport.refusals import Refusals

_refusal_log = Refusals(SystemClock())
_WRONG_PASSWORD = error_of("WRONGPASS invalid username-password pair or user is disabled.")


@call(-1)
async def ping(session: Session, *words: bytes) -> Any:
    if len(words) > 1:
        raise wrong_arity("ping")
    if session.in_subscriber_mode:
        return [b"pong", words[0] if words else b""]
    return words[0] if words else PONG


@call(2)
async def echo(session: Session, word: bytes) -> Any:
    return word


@call(-1)
async def quit_(session: Session, *words: bytes) -> Any:
    session.ends = True
    return OK


@call(1)
async def reset(session: Session) -> Any:
    session.begin()
    return Status("RESET")


def database_of(number: bytes) -> int:
    """Parses the argument of SELECT. Raises RedisError."""
    database = integer(number, RedisError("ERR invalid DB index"))
    if not 0 <= database < DATABASES:
        raise RedisError("ERR DB index is out of range")
    return database


@call(2)
async def select(session: Session, number: bytes) -> Any:
    session.select(database_of(number))
    return OK


@call(-2)
async def auth(session: Session, *words: bytes) -> Any:
    if len(words) > 2:
        raise SYNTAX
    name = words[0].decode("utf-8", "replace") if len(words) == 2 else ""
    who = session.port.logins.by_password(name, words[-1].decode("utf-8", "replace")) if session.port.secured else None
    if who is None and session.is_open:
        if len(words) == 1:
            raise RedisError(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your "
                "configuration is correct?"
            )
        if words[0] != b"default":
            raise _WRONG_PASSWORD
        return OK  # Authentication is off, as for a Redis default user without a password.
    if who is None:
        _refusal_log.add("redis_login_refused", "the password is invalid or has expired", peer=session.peer)
        raise _WRONG_PASSWORD
    session.log_in(who)
    disconnect_unauthorized_subscriber(session)
    return OK


@call(-1)
async def hello(session: Session, *words: bytes) -> Any:
    rest = list(words)
    version = session.version
    name = session.name
    if rest:
        version = integer(rest.pop(0), RedisError("ERR Protocol version is not an integer or out of range"))
        if version not in (2, 3):
            raise RedisError("NOPROTO unsupported protocol version")
    while rest:
        option = rest.pop(0).upper()
        if option == b"AUTH" and len(rest) >= 2:
            await auth(session, rest.pop(0), rest.pop(0))
        elif option == b"SETNAME" and rest:
            name = rest.pop(0)
        else:
            raise RedisError(f"ERR Syntax error in HELLO option '{format_argument(option.lower())}'")
    if not session.logged_in:
        raise RedisError(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH "
            "<user> <pass> option can be used to authenticate the client and select the RESP protocol version at the "
            "same time"
        )
    session.version = version
    session.name = name
    return {
        b"server": b"redis",
        b"version": VERSION.encode(),
        b"proto": version,
        b"id": session.id,
        b"mode": b"standalone",
        b"role": b"master",
        b"modules": [],
    }


@call(-2)
async def client(session: Session, what: bytes, *words: bytes) -> Any:
    match what.upper():
        case b"SETNAME":
            need(words, 1, "client|setname")
            if any(char < 33 or char > 126 for char in words[0]):
                raise RedisError("ERR Client names cannot contain spaces, newlines or special characters.")
            session.name = words[0]
            return OK
        case b"GETNAME":
            need(words, 0, "client|getname")
            return session.name or None
        case b"ID":
            need(words, 0, "client|id")
            return session.id
        case b"SETINFO" | b"NO-EVICT" | b"NO-TOUCH":
            need(words, 2 if what.upper() == b"SETINFO" else 1, f"client|{what.decode().lower()}")
            return OK
        case b"REPLY":
            need(words, 1, "client|reply")
            how = words[0].upper()
            if how not in (b"ON", b"OFF", b"SKIP"):
                raise SYNTAX
            session.muted = how == b"OFF" or (how == b"SKIP" and session.muted)
            session.skips = how == b"SKIP"
            return Replies([OK] if how == b"ON" else [])
        case b"INFO":
            need(words, 0, "client|info")
            return Verbatim(session.described.encode() + b"\n")
        case b"LIST":
            await session.wait_for_roles()
            found = _same_user(session)
            match [word.upper() for word in words]:
                case []:
                    pass
                case [b"TYPE", _]:
                    found = [each for each in found if each.kind == _kind(words[1])]
                case [b"ID", _, *_]:
                    wanted = {integer(word, _NO_ID) for word in words[1:]}
                    found = [each for each in found if each.id in wanted]
                case _:
                    raise SYNTAX
            return Verbatim("".join(f"{each.described}\n" for each in found).encode())
        case b"KILL" if words:
            await session.wait_for_roles()
            return _kill(session, words)
        case b"UNBLOCK" if words:
            await session.wait_for_roles()
            number = integer(words[0])
            how = words[1].upper() if len(words) > 1 else b"TIMEOUT"
            if len(words) > 2 or how not in (b"TIMEOUT", b"ERROR"):
                raise RedisError("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
            return int(any(each.unblock(how) for each in _same_user(session) if each.id == number))
    raise unknown_subcommand("CLIENT", what)


_NO_ID = error_of("ERR client-id should be greater than 0")


def _same_user(session: Session) -> list[Session]:
    """Returns all connections of the session's user."""
    return [each for each in session.port.sessions.values() if each.who == session.who]


def _kind(word: bytes) -> bytes:
    kind = word.lower()
    if kind not in (b"normal", b"pubsub", b"master", b"slave", b"replica"):
        raise RedisError(f"ERR Unknown client type '{format_argument(word)}'")
    return kind


def _kill(session: Session, words: tuple[bytes, ...]) -> Any:
    """Runs CLIENT KILL, which can only close connections of the same user."""
    if len(words) == 1:  # The old syntax takes an address, which may be the caller's own.
        found = [each for each in _same_user(session) if each.peer.encode() == words[0]]
        if not found:
            raise RedisError("ERR No such client")
    else:
        wanted = options(words, "", "ID ADDR LADDR USER TYPE SKIPME")
        number = integer(wanted["ID"], _NO_ID) if "ID" in wanted else None
        if number is not None and number < 1:
            raise _NO_ID
        skip_me = wanted.get("SKIPME", b"yes").lower()
        if skip_me not in (b"yes", b"no"):
            raise SYNTAX
        kind = _kind(wanted["TYPE"]) if "TYPE" in wanted else None
        found = [
            each
            for each in _same_user(session)
            if number in (None, each.id)
            and wanted.get("ADDR", each.peer.encode()) == each.peer.encode()
            and wanted.get("LADDR", each.own.encode()) == each.own.encode()
            and wanted.get("USER", each.user.encode()) == each.user.encode()
            and kind in (None, each.kind)
            and (each is not session or skip_me == b"no")
        ]
    for each in found:
        if each is session:
            each.ends = True  # Close only after sending this reply.
        else:
            each.shut()
    return OK if len(words) == 1 else len(found)


@call(-1)
async def info(session: Session, *words: bytes) -> Any:
    port = session.port
    parts: dict[str, dict[str, Any]] = {
        "server": {
            "redis_version": VERSION,
            "redis_mode": "standalone",
            "os": "Linux",
            "arch_bits": 64,
            "process_id": os.getpid(),
            "tcp_port": port.places.own.port,
            "uptime_in_seconds": int(clock.time() - port.began),
        },
        "clients": {"connected_clients": len(port.sessions), "blocked_clients": len(port.waiters)},
        "memory": {"used_memory": 0, "maxmemory": 0, "maxmemory_policy": "noeviction"},
        "persistence": {"loading": 0},
        "stats": {
            "total_commands_processed": port.counts.total(),
            "pubsub_channels": len(port.channels.subscribers[""]),
            "pubsub_patterns": len(port.channels.subscribers["p"]),
        },
        "replication": {"role": "master", "connected_slaves": 0},
        "cluster": {"cluster_enabled": 0},
        "commandstats": {f"cmdstat_{name.lower()}": f"calls={count}" for name, count in sorted(port.counts.items())},
        "keyspace": {},
    }
    wanted = {word.lower().decode("latin-1") for word in words}
    if not wanted or wanted & {"default", "all", "everything"}:
        wanted = set(parts)
    if wanted == {"keyspace"}:
        count = await CALLS["DBSIZE"].run(session)
        if count:
            parts["keyspace"] = {f"db{session.database}": f"keys={count},expires=0,avg_ttl=0"}
    shown = [
        "\r\n".join([f"# {title.capitalize()}", *(f"{name}:{value}" for name, value in part.items()), ""])
        for title, part in parts.items()
        if title in wanted
    ]
    return Verbatim("\r\n".join(shown).encode())


@call(1)
async def time(session: Session) -> Any:
    now = clock.time_ns() // 1000
    return [b"%d" % (now // 1_000_000), b"%d" % (now % 1_000_000)]


_SETTINGS = {
    b"maxmemory": b"0",
    b"maxmemory-policy": b"noeviction",
    b"databases": b"%d" % DATABASES,
    b"save": b"",
    b"appendonly": b"yes",
    b"timeout": b"0",
}
_NOTICES = b"notify-keyspace-events"


@call(-2)
async def config(session: Session, what: bytes, *words: bytes) -> Any:
    if what.upper() == b"RESETSTAT":
        need(words, 0, "config|resetstat")
        session.port.counts.clear()
        return OK
    words_min = {b"GET": 1, b"SET": 2}.get(what.upper(), 0)
    if len(words) < words_min:
        raise wrong_arity(f"config|{what.decode()}")
    if what.upper() == b"SET" and len(words) % 2:
        raise SYNTAX
    notices = session.port.notices
    if what.upper() == b"SET" and [word.lower() for word in words[::2]] == [_NOTICES]:
        notices.allow(session.user, words[1].decode("latin-1"))
        await notices.begin()
        return OK
    if what.upper() != b"GET":
        raise RedisError("ERR this CONFIG command is not supported; configure the node: `agi-dht docs configuration`")
    tests = [glob(word.lower()) for word in words]
    settings = {**_SETTINGS, _NOTICES: notices.flags_of(session.user).encode()}
    return {name: value for name, value in settings.items() if any(test.match(name) for test in tests)}


@call(3)
async def wait(session: Session, count: bytes, ms: bytes) -> Any:
    """Handles WAIT. It returns immediately, because every write reaches a quorum before it is acknowledged."""
    integer(count)
    integer(ms)
    return 0


@call(1)
async def role(session: Session) -> Any:
    return [b"master", 0, []]

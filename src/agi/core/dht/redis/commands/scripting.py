"""EVAL, EVALSHA and SCRIPT. Each Lua script runs atomically."""

from __future__ import annotations

import secrets
from collections.abc import Hashable
from typing import Any

from agi.core.dht.errors import AccessDenied
from agi.core.dht.protocol.access import ENDS_CHANNEL, USER
from agi.core.dht.protocol.registers.transaction_terms import KEYS_MAX
from agi.core.dht.protocol.roles import permissions_of
from agi.core.dht.redis.engine.atomic import Run, names_in, run_atomically
from agi.core.dht.redis.engine.command_table import call
from agi.core.dht.redis.engine.listings import Listing, forget_listings, read_listings
from agi.core.dht.redis.engine.pubsub import packed
from agi.core.dht.redis.engine.session import Session, need
from agi.core.dht.redis.lua.runner import SCRIPT_S, has_lua
from agi.core.dht.redis.lua.worker import KeyCopy, ScriptRequest, ScriptResult
from agi.core.dht.redis.model.item import integer
from agi.core.dht.redis.model.keyset import LoadedKeys
from agi.core.dht.redis.model.values import key_of
from agi.core.dht.redis.resp.replies import OK, EncodedReply, RedisError, error_of, format_argument, unknown_subcommand

FEW_KEYS = 16
KEY_WAITS = 256
"""A trial run finds only one key if the script fails on an absent key, or follows a chain. After one that has found
FEW_KEYS or fewer, the next run may wait for keys KEY_WAITS times. Other scripts cannot run meanwhile."""
_NO_SCRIPT = error_of("NOSCRIPT No matching script. Please use EVAL.")


_FLAGS = {b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"}


def _parsed(text: bytes) -> tuple[bytes, bool]:
    """Strips a shebang such as `#!lua flags=no-writes`. Returns (script, is read-only). Raises RedisError."""
    if not text.startswith(b"#!"):
        return text, False
    head, end, rest = text.partition(b"\n")
    engine, *options = head.split() or [b""]
    if not end or engine != b"#!lua":
        raise RedisError(f"ERR Unexpected engine in script shebang: {format_argument(engine)}")
    flags: set[bytes] = set()
    for option in options:
        if not option.startswith(b"flags="):
            raise RedisError(f"ERR Unknown lua shebang option: {format_argument(option)}")
        if names := option.removeprefix(b"flags="):
            flags.update(names.split(b","))
    if unknown := flags - _FLAGS:
        raise RedisError(f"ERR Unexpected flag in script shebang: {format_argument(min(unknown))}")
    return b"\n" + rest, b"no-writes" in flags


_COMPILE = b"""
local run, wrong = loadstring(ARGV[1], '@user_script')
return run and 1 or {err = 'ERR Error compiling script (new function): ' .. wrong}
"""


def _check_may_publish(session: Session, encoded: bytes) -> None:
    """Raises AccessDenied, as the node would after the commit."""
    who = session.who
    if who is not None and who.kind == USER and not permissions_of(who, session.port.roles).writes(encoded):
        channel = encoded.partition(ENDS_CHANNEL)[0].decode(errors="replace")
        raise AccessDenied(f"{who} may not publish to {channel!r:.80}, so the script has written nothing")


def _caller(session: Session, request: list[bytes]) -> Hashable:
    """Identifies the calls that probably use the same undeclared keys: those with the same script and first key."""
    return session.user, session.prefix, hash(request[1]), None if request[2] == b"0" else hash(tuple(request[3:4]))


def script_of(session: Session, title: str, request: list[bytes]) -> Run:
    """Returns the function that runs the script of an EVAL or EVALSHA request. Raises RedisError."""
    known = session.port.scripts
    text = known.get(request[1] if "SHA" in title else known.add(request[1]))
    if text is None:
        raise _NO_SCRIPT
    number = integer(request[2])
    words = request[3:]
    if number < 0:
        raise RedisError("ERR Number of keys can't be negative")
    if number > len(words):
        raise RedisError("ERR Number of keys can't be greater than number of args")
    body, must_not_write = _parsed(text)
    return _ScriptCall(session, request, body, number, must_not_write or title.endswith("_RO")).run


class _ScriptCall:
    """One call of a script, which its transaction may run several times."""

    def __init__(self, session: Session, request: list[bytes], body: bytes, key_count: int, only_reads: bool) -> None:
        self._session = session
        self._request = request
        self._body = body
        self._only_reads = only_reads
        self._keys = request[3 : 3 + key_count]
        self._arguments = request[3 + key_count :]
        self._discovered: set[str] = set()  # After a conflict, the script probably needs the same keys again.
        self._seed = secrets.randbits(64)

    async def run(self, loaded: LoadedKeys) -> EncodedReply:
        """Loads the keys that the script will probably use, runs it, and applies its writes to `loaded`."""
        session = self._session
        usual_keys = self._session.port.scripts.usual_keys
        loaded.has_script = True
        declared = set(session.names_of(self._keys))
        caller = _caller(session, self._request)
        names = {*declared, *usual_keys.predict(caller), *self._discovered}
        await loaded.need(declared, names - declared)
        result = await self._run_until_complete(loaded, names)
        loaded.used |= result.used
        usual_keys.record(caller, result.used - declared)
        # Validate now, because the script cannot fail after the commit.
        for command, channel, message in result.publishes:
            _check_may_publish(session, packed("s" if command == b"SPUBLISH" else "", channel, message))
        for name, copy in result.changed.items():
            new = copy.item()
            loaded.items[name].put(new.value, new.expires)
        loaded.publishes += result.publishes
        return EncodedReply(result.reply)

    async def _run_until_complete(self, loaded: LoadedKeys, names: set[str]) -> ScriptResult:
        """Runs the script on copies of the keys in `names`, and again whenever it has asked for keys that it lacked."""
        session = self._session
        # Reruns use the same time and seed, because key names may depend on them.
        time_us = (await session.store()).now_us()
        listings: dict[bytes, Listing] = {}
        lists: dict[bytes, list[bytes]] = {}
        key_waits = 0

        async def load_keys(awaited: list[str]) -> dict[str, KeyCopy]:
            names.update(awaited)
            self._discovered.update(awaited)
            await loaded.need(awaited)
            return {name: KeyCopy.of(loaded.items[name]) for name in awaited}

        while True:
            copies = {name: KeyCopy.of(loaded.items[name]) for name in names if name in loaded.items}
            work = ScriptRequest(
                self._body,
                self._keys,
                self._arguments,
                copies,
                loaded.prefix,
                loaded.now,
                session.version,
                self._only_reads,
                lists,
                key_waits,
                time_us,
                self._seed,
            )
            result = await session.port.scripts.run(work, loaded.need_chunks, load_keys)
            if not (result.missing or result.missing_lists):
                forget_listings(
                    loaded, {each for pattern, each in listings.items() if pattern not in result.used_lists}
                )
                return result
            if result.missing_lists:
                for pattern, listing in (await read_listings(session, loaded, result.missing_lists)).items():
                    listings[pattern] = listing
                    lists[pattern] = [key_of(name, session.prefix) for name in listing.names]
                names.update(loaded.changed)  # The store lacks the earlier writes of this transaction.
            names.update(result.missing)
            self._discovered.update(result.missing)
            await loaded.need(result.missing[: result.certain], result.missing[result.certain :])
            # Only in a bulk transaction: any other might wait for its group, whose members need the worker.
            key_waits = KEY_WAITS if len(loaded.items) > KEYS_MAX and len(result.missing) <= FEW_KEYS else 0


def _register_eval(title: str) -> None:
    async def run(session: Session, *words: bytes) -> Any:
        request = [title.encode(), *words]
        script = script_of(session, title, request)
        usual = session.port.scripts.usual_keys
        guessed = usual.predict(_caller(session, request))
        return await run_atomically(session, names_in(session, title, request), script, guessed=guessed)

    call(-3, names=title)(run)


SCRIPTS = ("EVAL", "EVALSHA", "EVAL_RO", "EVALSHA_RO")
for _title in SCRIPTS:
    _register_eval(_title)


@call(-2)
async def script(session: Session, what: bytes, *words: bytes) -> Any:
    known = session.port.scripts
    match what.upper():
        case b"LOAD":
            need(words, 1, "script|load")
            if has_lua():
                work = ScriptRequest(_COMPILE, [], [_parsed(words[0])[0]], {}, "", 0, session.version, True)
                reply = (await known.run(work)).reply
                if reply.startswith(b"-"):
                    return EncodedReply(reply)
            return known.add(words[0])
        case b"EXISTS" if words:
            return [int(known.get(word) is not None) for word in words]
        case b"FLUSH":
            if len(words) > 1 or any(word.upper() not in (b"SYNC", b"ASYNC") for word in words):
                raise RedisError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
            await session.wait_for_roles()
            known.forget()
            return OK
        case b"KILL":
            raise RedisError(f"ERR SCRIPT KILL is not supported: scripts are killed automatically after {SCRIPT_S:g} s")
    raise unknown_subcommand("SCRIPT", what)

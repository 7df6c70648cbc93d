"""Blocking pops and stream reads. A push wakes the blocked clients (redis/engine/waiters.py).

Until a watch on their keys is established, they poll, backing off from 5 ms to 250 ms.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, TypeAlias

from agi.core.dht.redis.datatypes.multi_key import checked_sides, parsed_pop, pop_reply
from agi.core.dht.redis.datatypes.single_key_table import ONE_KEY, Command
from agi.core.dht.redis.datatypes.streams import StreamReadArgs, format_id
from agi.core.dht.redis.engine.atomic import change, names_in, run_atomically
from agi.core.dht.redis.engine.command_table import CALLS, call
from agi.core.dht.redis.engine.session import Session
from agi.core.dht.redis.engine.waiters import Waiter, Waiters
from agi.core.dht.redis.model.item import INT_MAX, floating
from agi.core.dht.redis.model.keyset import MULTI_KEY, LoadedKeys, multi_key_command, perform_with
from agi.core.dht.redis.model.values import Stream, kind_stored
from agi.core.dht.redis.resp.replies import NO_LIST, WRONG_TYPE, RedisError, Replies, error_of
from agi.core.dht.runtime.backoff import Backoff

FIRST_POLL_S = 0.005
POLL_S = 0.25
WATCHED_POLL_S = 60.0
ABANDONED = Replies()
"""The result of a command that stops waiting because the port is closing its connection. Nothing is sent for it."""
Take: TypeAlias = Callable[[list[bytes]], Awaitable[Any]]
"""A function that tries once to pop or read from the given keys without blocking. It returns the reply, or NO_LIST (a
null array) if all are empty."""
_STREAM_GONE = error_of("UNBLOCKED the stream key no longer exists")
_NO_TIME = error_of("ERR timeout is not a float or out of range")


@contextlib.contextmanager
def _ignoring_other_types(waiter: Waiter | None) -> Iterator[None]:
    """Suppresses WRONG_TYPE for a client that is already blocked, so that it keeps waiting for a value of the right
    type."""
    try:
        yield
    except WRONG_TYPE:
        if waiter is None or not waiter.waits:
            raise
        waiter.found_nothing = False


async def _try_pop(waiters: Waiters, waiter: Waiter, take: Take, keys: list[bytes]) -> Any:
    """Tries to pop with `take`. If a key was pushed to while this client was busy (`Waiter.late`), also wakes the
    clients that are queued behind it on that key."""
    late = waiter.late
    waiter.late = set()
    waiters.wake_waiters_behind(waiter, late - waiter.slow)
    taken = None
    waiter.checking = True
    waiter.found_nothing = True
    try:
        with _ignoring_other_types(waiter):
            taken = await take(keys)
    finally:
        waiter.checking = False
        # If the keys were empty, waking the clients behind would only let them take the next push ahead of this one.
        if taken is not NO_LIST or not waiter.found_nothing:
            waiters.wake_waiters_behind(waiter, late & waiter.slow)
    return NO_LIST if taken is None else taken


def _seconds(wait: bytes) -> float:
    seconds = floating(wait, _NO_TIME)
    if seconds < 0:
        raise RedisError("ERR timeout is negative")
    if (time.time() + seconds) * 1000 > INT_MAX:
        raise RedisError("ERR timeout is out of range")
    return seconds


async def _wait(session: Session, keys: tuple[bytes, ...], wait: bytes, take: Take, *, shared: bool = False) -> Any:
    """Runs a blocking command: calls `take` whenever one of the keys may have data, until it returns a reply. Returns
    NO_LIST (a null array) on timeout."""
    seconds = _seconds(wait)
    names = session.names_of(keys)
    until = time.monotonic() + seconds if seconds else float("inf")
    backoff = Backoff(FIRST_POLL_S, POLL_S, factor=1.5)
    pause_s = backoff.next_s()
    waiters = session.port.waiters
    session.unblocked = b""
    try:
        with waiters.enqueue(names, () if shared else set(names) - {names[0]}) as session.waits:
            waiter = session.waits
            waiter.reads_stream = shared
            ready = set(names) if shared else waiters.turns(waiter)
            while not session.gone and not session.unblocked:
                if ready:
                    some = [key for key, name in zip(keys, names, strict=True) if name in ready]
                    taken = await _try_pop(waiters, waiter, take, some)
                    if taken is not NO_LIST:
                        return taken
                waiter.waits = True
                left_s = until - time.monotonic()
                if left_s <= 0:
                    return NO_LIST
                # Close without a reply, so that the client resends the command. It may not expect a timeout reply.
                if session.is_dismissed:
                    session.ends = True
                    return ABANDONED
                turns = set(names) if shared else waiters.turns(waiter)
                most_s = WATCHED_POLL_S if waiters.watch(names) or not turns else pause_s
                called = await waiter.wait(min(left_s, most_s))
                if called is None:
                    pause_s = backoff.next_s()
                ready = turns if called is None else called
    finally:
        session.waits = None
    session.ends |= session.gone  # As in Redis, the commands behind an abandoned wait never run.
    if session.unblocked == b"ERROR":
        raise RedisError("UNBLOCKED client unblocked via CLIENT UNBLOCK")
    return NO_LIST


def _from_first(
    session: Session,
    keys: tuple[bytes, ...],
    pop: Command,
    more: list[bytes],
    to_reply: Callable[[bytes, Any], list[Any]],
) -> Take:
    """Returns a function that pops from the first non-empty key.

    The pops of clients that are woken together are batched in FIFO order. A pop from any key but the first is a
    transaction, because the keys before it must still be empty.
    """

    def reply_to(key: bytes, taken: Any) -> Any:
        return NO_LIST if taken is None or taken is NO_LIST or taken == [] else to_reply(key, taken)

    async def first_of(some: tuple[bytes, ...], loaded: LoadedKeys) -> Any:
        for key in some:
            with _ignoring_other_types(session.waits):
                taken = await perform_with(loaded, pop.name, [pop.name.encode(), key, *more])
                if (reply := reply_to(key, taken)) is not NO_LIST:
                    return reply
        return NO_LIST

    async def take(ready: list[bytes]) -> Any:
        if keys[0] in ready:
            with _ignoring_other_types(session.waits):
                if (reply := reply_to(keys[0], await change(session, keys[0], pop, more))) is not NO_LIST:
                    return reply
        if not (others := session.names_of(set(ready) - {keys[0]})):
            return NO_LIST
        found = await (await session.store()).client.get_many(others)
        names = session.names_of(keys)
        end = max((at + 1 for at, name in enumerate(names) if found.get(name) is not None), default=0)
        return await run_atomically(session, names[:end], partial(first_of, keys[:end]))

    return take


# Commands never block inside a transaction, so each also has a non-blocking form (redis/model/keyset.py).


def _register_pop(name: str) -> None:
    pop = ONE_KEY[name]

    def to_reply(key: bytes, taken: Any) -> list[Any]:
        return [key, *(taken if isinstance(taken, list) else [taken])]

    def non_blocking(loaded: LoadedKeys, *words: bytes) -> Any:
        _seconds(words[-1])
        for key, item in zip(words, loaded.of(*words[:-1]), strict=False):
            taken = pop.run(item, loaded.now)
            if taken is not None and taken != []:
                return to_reply(key, taken)
        return NO_LIST

    async def run(session: Session, *words: bytes) -> Any:
        return await _wait(session, words[:-1], words[-1], _from_first(session, words[:-1], pop, [], to_reply))

    multi_key_command(-3, 1, -2, 1, names=f"B{name}")(non_blocking)
    call(-3, 1, -2, 1, names=f"B{name}")(run)


for _name in ("LPOP", "RPOP", "ZPOPMIN", "ZPOPMAX"):
    _register_pop(_name)


def _register_multi_pop(name: str) -> None:
    def non_blocking(loaded: LoadedKeys, wait: bytes, *words: bytes) -> Any:
        _seconds(wait)
        return MULTI_KEY[name].run(loaded, *words)

    async def run(session: Session, wait: bytes, count: bytes, *words: bytes) -> Any:
        keys, pop, most = parsed_pop(name, count, words)
        return await _wait(session, keys, wait, _from_first(session, keys, ONE_KEY[pop], [most], pop_reply))

    multi_key_command(-5, names=f"B{name}")(non_blocking)
    call(-5, names=f"B{name}")(run)


_register_multi_pop("LMPOP")
_register_multi_pop("ZMPOP")


def _register_move(name: str, arity: int) -> None:
    def non_blocking(loaded: LoadedKeys, *words: bytes) -> Any:
        _seconds(words[-1])
        return MULTI_KEY[name].run(loaded, *words[:-1])

    async def run(session: Session, old: bytes, *words: bytes) -> Any:
        if name == "LMOVE":
            checked_sides(*words[1:3])
        request = [name.encode(), old, *words[:-1]]

        async def take(_: list[bytes]) -> Any:
            store = await session.store()
            stored = await store.client.get(session.name_of(old))
            if stored is None:  # Check cheaply first, because every push wakes all blocked clients.
                return NO_LIST
            names = names_in(session, name, request)
            try:
                taken = await run_atomically(session, names, lambda loaded: perform_with(loaded, name, request))
            except RedisError as error:
                if isinstance(error, WRONG_TYPE) and kind_stored(stored) == "list":
                    raise RedisError(str(error)) from None  # The destination has the wrong type: fail, do not wait.
                raise
            return NO_LIST if taken is None else taken

        return await _wait(session, (old,), words[-1], take)

    multi_key_command(arity, 1, 2, 1, names=f"B{name}")(non_blocking)
    call(arity, 1, 2, 1, names=f"B{name}")(run)


_register_move("LMOVE", 6)
_register_move("RPOPLPUSH", 4)


def _register_stream_read(title: str) -> None:
    """Adds support for the BLOCK option to XREAD or XREADGROUP. A new entry makes every blocked client read the stream,
    not only the first in the queue."""
    non_blocking = CALLS[title].run

    async def run(session: Session, *words: bytes) -> Any:
        reading = StreamReadArgs(title, words)
        if b"$" in reading.ids:
            words = await _resolve_last_ids(session, reading, words)
        if reading.block < 0 or any(word not in (b">", b"$") for word in reading.ids if title == "XREADGROUP"):
            return await non_blocking(session, *words)

        async def take(_: list[bytes]) -> Any:
            try:
                return await non_blocking(session, *words)
            except RedisError:
                if title == "XREADGROUP" and session.waits is not None and session.waits.waits:
                    store = await session.store()
                    values = [await store.value(name) for name in session.names_of(reading.keys)]
                    if not all(type(value) is Stream for value in values):
                        raise _STREAM_GONE from None
                raise

        return await _wait(session, tuple(reading.keys), b"%.3f" % (reading.block / 1000), take, shared=True)

    CALLS[title] = CALLS[title]._replace(run=run)


async def _resolve_last_ids(session: Session, reading: StreamReadArgs, words: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Returns the arguments of XREAD with each special id `$` replaced by the id of that stream's last entry."""
    store = await session.store()
    values = [await store.value(name) for name in session.names_of(reading.keys)]
    lasts = [format_id(value.last) if type(value) is Stream else b"0-0" for value in values]
    ids = [last if word == b"$" else word for word, last in zip(reading.ids, lasts, strict=True)]
    return (*words[: -len(ids)], *ids)


_register_stream_read("XREAD")
_register_stream_read("XREADGROUP")

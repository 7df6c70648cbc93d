"""The calls of the soak that use the Redis port. Strings in database 0 are plain keys, so they share the model."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Awaitable, Callable, Iterator

import redis.asyncio as redis
from redis import exceptions
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from agi.core.dht import errors
from lab.swarm.caller import Caller, Kind
from lab.swarm.features import ACCOUNTS, check_incr


def connect(port: int, timeout: float) -> redis.Redis:
    """Returns a client without retries, because a retried INCR could count twice."""
    return redis.Redis(host="127.0.0.1", port=port, socket_timeout=timeout, retry=Retry(NoBackoff(), 0))


@contextlib.contextmanager
def _native_errors() -> Iterator[None]:
    """Translates the errors that docs/redis.md allows. Any other error is a finding."""
    try:
        yield
    except exceptions.BusyLoadingError as error:
        raise errors.Unavailable(str(error)) from error
    except exceptions.TimeoutError as error:
        raise errors.OutcomeUnknown(str(error)) from error
    except exceptions.WatchError as error:
        # redis-py also raises WatchError for a timeout, after which EXEC may have committed.
        raise (errors.OutcomeUnknown if error.__context__ else errors.VersionConflict)(str(error)) from error
    except exceptions.ResponseError as error:
        if "UNKNOWN the write may have happened" not in str(error):
            raise
        raise errors.OutcomeUnknown(str(error)) from error


async def get(port: redis.Redis, caller: Caller) -> None:
    key = caller.key()
    began = caller.world.now()
    caller.world.check_read("GET", {key: _bytes(await port.get(key))}, [key], began)
    caller.world.check_exists("EXISTS", [key] * await port.exists(key), [key], began)


async def mget(port: redis.Redis, caller: Caller) -> None:
    keys = caller.keys()
    began = caller.world.now()
    caller.world.check_read("MGET", dict(zip(keys, map(_bytes, await port.mget(keys)), strict=True)), keys, began)


async def put(port: redis.Redis, caller: Caller) -> None:
    world = caller.world
    key = caller.key(writes=True)
    value = caller.value()
    began = caller.world.now()
    ttl_ms = caller.rng.choice((None, None, 300))
    swap = caller.rng.random() < 0.3
    with caller.writing({key: value}, "SET", expires=bool(ttl_ms), atomic=True), _native_errors():
        previous = await port.set(key, value, px=ttl_ms, get=swap)
    if swap:
        world.check_read("SET GET", {key: _bytes(previous)}, [key], began)


async def mset(port: redis.Redis, caller: Caller) -> None:
    items = {key: caller.value() for key in caller.keys(writes=True)}
    with caller.writing(items, "MSET"):
        await port.mset(items)


async def delete(port: redis.Redis, caller: Caller) -> None:
    keys = caller.keys(writes=True)
    with caller.writing(dict.fromkeys(keys), "DEL"):
        await port.delete(*keys)


async def pipeline(port: redis.Redis, caller: Caller) -> None:
    """Reads, writes and deletes in one round trip: a few in MULTI, or many without it."""
    rng = caller.rng
    atomic = bool(caller.rng.getrandbits(1))
    began = caller.world.now()
    by, count = ("MULTI", 5) if atomic else ("pipeline", 200)
    items = {key: caller.value() if rng.random() < 0.6 else None for key in caller.keys(writes=True)[:count]}
    reads = caller.keys()[:count]
    async with port.pipeline(transaction=atomic) as commands:
        for key in reads:
            commands.get(key)
        for key, value in items.items():
            if value is None:
                commands.delete(key)
            else:
                commands.set(key, value)
        with caller.writing(items, by, atomic=atomic), _native_errors():
            replies = await commands.execute()
    caller.world.check_read(by, dict(zip(reads, replies, strict=False)), reads, began)


async def scan(port: redis.Redis, caller: Caller) -> None:
    world = caller.world
    prefix = caller.prefix()
    began = caller.world.now()
    keys = sorted({key.decode() async for key in port.scan_iter(match=f"{prefix}*", count=1000)})
    world.check_exists("SCAN", keys, world.check_listing("SCAN", keys, prefix, math.inf, reverse=False), began)


async def incr(port: redis.Redis, caller: Caller) -> None:
    await check_incr(caller, lambda: port.incr("counter"))


async def transfer(port: redis.Redis, caller: Caller) -> None:
    """Moves money with WATCH and MULTI. If EXEC succeeds, the balances that were read are a snapshot."""
    async with port.pipeline() as commands:
        await commands.watch(*ACCOUNTS)
        balances = {key: int(await commands.get(key) or 0) for key in ACCOUNTS}
        commands.multi()  # type: ignore[no-untyped-call]  # redis-py does not annotate it.
        for key, delta in zip(caller.rng.sample(ACCOUNTS, 2), (1, -1), strict=True):
            commands.set(key, balances[key] + delta)
        await commands.execute()
    if total := sum(balances.values()):
        caller.world.find("model", f"the accounts add up to {total} under WATCH at {caller.world.now():.4f}")


def _bytes(reply: object) -> bytes | None:
    assert reply is None or isinstance(reply, bytes), f"the reply must be a string or nil; got {reply!r}"
    return reply


def kinds_for(port: redis.Redis) -> list[Kind]:
    """Returns the kinds of calls, bound to one Redis client."""

    def bind(command: Callable[[redis.Redis, Caller], Awaitable[None]]) -> Kind:
        @functools.wraps(command)
        async def kind(caller: Caller) -> None:
            with _native_errors():
                await command(port, caller)

        kind.__name__ = f"redis_{command.__name__}"
        return kind

    return [bind(command) for command in (get, mget, put, mset, delete, pipeline, scan, incr, transfer)]

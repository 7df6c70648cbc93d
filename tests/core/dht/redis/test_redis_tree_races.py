"""Large collections stay consistent while several ports flush, rename, expire, watch, scan and pop them."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, TypeAlias

import pytest
from cluster import Cluster
from redis_callers import Caller, empty_cache, pairs, words_of

from agi.core.dht.redis.engine import atomic, executor, trees
from agi.core.dht.redis.model import tree
from agi.core.dht.redis.model.item import Item
from agi.core.dht.redis.model.keyset import LoadedKeys, perform
from agi.core.dht.redis.resp.replies import NO_KEY, NO_LIST, RedisError

Connect: TypeAlias = Callable[[], Caller]
LATER_MS = 4_000_000_000_000


@pytest.fixture
async def connect(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Connect]:
    """Connects to two ports in turn. Their trees flush every few writes, and some of these flushes are heavy."""
    monkeypatch.setattr(tree, "NODE_BYTES", 200)
    for name, value in {"BUFFER_ENTRIES": 8, "BUFFER_BYTES": 200, "HEAVY_ENTRIES": 60, "GRACE_S": 0.02}.items():
        monkeypatch.setattr(trees, name, value)
    for module, name in ((executor, "STEP_S"), (executor, "LOCK_WAIT_S"), (atomic, "STEP_S")):
        monkeypatch.setattr(module, name, 60.0)
    async with Cluster(3) as cluster:
        ports = itertools.cycle([Caller(await cluster.client(host=host, timeout=60)) for host in "ab"])
        yield lambda: Caller.beside(next(ports))


async def test_transactions_match_a_serial_model(connect: Connect) -> None:
    rng = random.Random(1)
    history = {}
    forms = (
        *["ZADD {0} {2}"] * 4, "ZPOPMIN {0} 9", "ZREMRANGEBYRANK {0} 3 20", "DEL {0}",
        "RENAME {0} {1}", "COPY {0} {1} REPLACE", "ZUNIONSTORE {0} 2 {0} {1}", "PEXPIREAT {0} {3}", "PERSIST {0}",
        "PEXPIREAT {0} 1",
    )  # fmt: skip

    def text(reply: Any) -> Any:
        return str(reply) if isinstance(reply, RedisError) else reply

    async def work(ask: Caller) -> None:
        for _ in range(15):
            first = rng.randrange(200)
            watched = rng.choice("xyz")
            words = pairs(range(first, first + rng.choice((3, 30)))), LATER_MS + first
            commands = [f"ZRANGE {watched} 0 -1 WITHSCORES", f"PEXPIRETIME {watched}", "INCR turn"]
            commands += [rng.choice(forms).format(*rng.sample("xyz", 2), *words) for _ in range(3)]
            before = None
            if rng.random() < 0.3 and await ask(f"WATCH {watched}"):
                before = [await ask(command) for command in commands[:2]]
            empty_cache()
            for command in ("MULTI", *commands):
                await ask(command)
            replies = await ask("EXEC")
            if replies is not NO_LIST:
                assert before in (None, replies[:2])
                history[replies[2]] = commands, replies

    await asyncio.gather(*(work(connect()) for _ in range(4)))
    model = LoadedKeys(LATER_MS // 2, "", {name: Item() for name in ("x", "y", "z", "turn")})
    for turn in sorted(history):
        for command, reply in zip(*history[turn], strict=True):
            try:
                expected = perform(model, command.split()[0], words_of(command))
            except RedisError as error:
                expected = error
            assert text(reply) == text(expected), (turn, command)


async def during(writers: list[Awaitable[None]], *steps: Callable[[], Awaitable[None]]) -> None:
    """Repeats each step until the writers have finished."""
    writing = asyncio.gather(*writers)

    async def repeat(step: Callable[[], Awaitable[None]]) -> None:
        while not writing.done():
            empty_cache()
            await step()

    await asyncio.gather(writing, *map(repeat, steps))


async def add(ask: Caller, first: int) -> None:
    for at in range(first, first + 150, 15):
        assert await ask(f"ZADD z {pairs(range(at, at + 15))}") == 15


async def test_each_member_is_popped_or_renamed_once(connect: Connect) -> None:
    ask = connect()
    found = []
    names = ["z"]

    async def pop() -> None:
        reply = await connect()("BZPOPMIN z 0.05")
        if reply is not NO_LIST:
            found.append(reply[1])

    async def rename() -> None:
        if await ask("ZCARD z") > 40:
            names.append(f"z{len(names)}")
            with contextlib.suppress(NO_KEY):
                await ask(f"RENAME z {names[-1]}")

    await during([add(connect(), at * 150) for at in range(2)], pop, pop, rename)
    for name in names:
        found += await ask(f"ZRANGE {name} 0 -1")
    assert sorted(map(int, found)) == list(range(300))


async def test_flushes_keep_the_expiry_and_scans_complete(connect: Connect) -> None:
    ask = connect()
    scanner = connect()
    times = itertools.count(LATER_MS)
    await ask(f"ZADD z {pairs(range(-5, 0))}")

    async def expire() -> None:
        when = next(times)
        assert await ask(f"PEXPIREAT z {when}") == 1
        assert await ask("PEXPIRETIME z") == when
        assert await ask("PERSIST z") == 1
        assert await ask("PEXPIRETIME z") == -1

    async def scan() -> None:
        missing = set(await scanner("ZRANGE z 0 -1"))
        cursor = None
        while cursor != b"0":
            cursor, page = await scanner(f"ZSCAN z {int(cursor or 0)}")
            missing -= set(page[::2])
        assert not missing

    await during([add(connect(), at * 150) for at in range(2)], expire, scan)
    assert await ask("ZCARD z") == 305

"""Blocking pops: a push at any node unblocks them, and each element goes to exactly one client."""

from __future__ import annotations

import asyncio

import pytest
from cluster import Cluster
from redis_callers import Caller
from waiting import until

from agi.core.dht.errors import TimedOut
from agi.core.dht.redis.engine.watches import watching
from agi.core.dht.redis.resp.replies import NO_LIST, RedisError


@pytest.mark.parametrize("here", [True, False])
async def test_push_unblocks_a_blocking_pop(here: bool) -> None:
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        other = Caller(await cluster.client(host="other"))
        if here:
            other = Caller.beside(ask)
        for pop, push, reply in (
            ("BLPOP none l 0", "RPUSH l a", [b"l", b"a"]),
            ("BRPOP l 100", "LPUSH l b", [b"l", b"b"]),
            ("BZPOPMIN z 0", "ZADD z 1 m", [b"z", b"m", 1.0]),
            ("BLMPOP 0 2 none l LEFT COUNT 5", "RPUSH l c d", [b"l", [b"c", b"d"]]),
            ("BZMPOP 0 1 z MAX", "ZADD z 2 n", [b"z", [[b"n", 2.0]]]),
        ):
            waiting = asyncio.create_task(ask(pop))
            await asyncio.sleep(0.02)
            assert not waiting.done()
            await other(push)
            assert await waiting == reply
        assert not ask.session.port.waiters


@pytest.mark.parametrize("proxy", ["", "n0"], ids=["direct", "proxied"])
@pytest.mark.parametrize("timeout", [1, 25])
async def test_a_watch_times_out_on_time_and_loses_no_event(proxy: str, timeout: int) -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        loop = asyncio.get_running_loop()
        async with watching(client, proxy, key="k") as watch:
            assert (await watch.next()).complete
            began = loop.time()
            with pytest.raises(TimedOut):
                await watch.next(timeout)
            assert loop.time() - began == pytest.approx(timeout, abs=0.1)
            await client.put("k", b"v")
            await asyncio.sleep(1)
            assert (await watch.next(1)).value == b"v"


@pytest.mark.parametrize("secured", [False, True])
async def test_watch_reports_pushes_at_other_nodes(secured: bool) -> None:
    """With certificates, the node watches on behalf of its port."""
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client(), secured=secured)
        other = Caller(await cluster.client(host="other"))
        waiters = ask.session.port.waiters
        for turn in range(5):
            waiting = asyncio.create_task(ask("BLPOP none l 0"))
            await until(lambda: len(waiters) and waiters.watch(["none", "l"]))
            await asyncio.sleep(0.3 if turn == 0 else 0.01)  # Let the last poll before the watch finish.
            await other(f"RPUSH l {turn}")
            assert await waiting == [b"l", b"%d" % turn]


async def test_each_element_goes_to_exactly_one_blocked_client() -> None:
    async with Cluster(3) as cluster:
        callers = [Caller(await cluster.client(host=f"host{i}")) for i in range(3)]
        waiting = [asyncio.create_task(caller("BLPOP l 0")) for caller in callers for _ in range(5)]
        await asyncio.sleep(0.01)
        await asyncio.gather(*(callers[0](f"RPUSH l {i}") for i in range(15)))
        assert sorted(found[1] for found in await asyncio.gather(*waiting)) == sorted(b"%d" % i for i in range(15))


@pytest.mark.parametrize(
    ("pop", "push"),
    [("BLPOP none k 0", "RPUSH k {}"), ("BLMPOP 0 2 k none LEFT", "LPUSH k {}"), ("BZPOPMAX k 0", "ZADD k 1 {}")],
)
async def test_the_client_that_waits_longest_is_served_first(pop: str, push: str) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        waiters = ask.session.port.waiters
        waiting = []
        for number in range(1, 9):
            waiting.append(asyncio.create_task(Caller.beside(ask)(pop)))
            await until(lambda number=number: len(waiters) == number)
        for number in range(8):
            await ask(push.format(number))
            assert str(number) in str(await waiting[number])
        assert not waiters


async def test_blocked_client_ignores_values_of_other_types() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        waiting = asyncio.create_task(Caller.beside(ask)("BLPOP l 0"))
        await until(lambda: ask.session.port.waiters)
        await ask("MULTI")
        for command in ("RPUSH l a", "DEL l", "SADD l a"):
            await ask(command)
        assert await ask("EXEC") == [1, 1, 1]
        await asyncio.sleep(0.02)
        await ask("DEL l")
        await ask("RPUSH l b")
        assert await waiting == [b"l", b"b"]


async def test_client_unblock_ends_a_blocking_command() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        other = Caller.beside(ask)
        number = await ask("CLIENT ID")
        ask.session.port.sessions[number] = ask.session  # Normally registered by the connection.
        assert await other(f"CLIENT UNBLOCK {number}") == 0
        for how, reply in (("", NO_LIST), (" timeout", NO_LIST), (" ERROR", "UNBLOCKED")):
            waiting = asyncio.create_task(ask("BLPOP l 0"))
            await until(lambda: ask.session.waits)
            assert await other(f"CLIENT UNBLOCK {number}{how}") == 1
            if reply is NO_LIST:
                assert await waiting is NO_LIST
            else:
                with pytest.raises(RedisError, match=f"^{reply} "):
                    await waiting
            assert await other(f"CLIENT UNBLOCK {number}") == 0
        for wrong in ("x", f"{number} SOON", f"{number} ERROR more"):
            with pytest.raises(RedisError):
                await other(f"CLIENT UNBLOCK {wrong}")
        await other("RPUSH l a")
        assert await ask("BLPOP l 0") == [b"l", b"a"]


async def test_blocking_commands_respect_their_timeout() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        assert await ask("BLPOP l 0.05") is NO_LIST
        await ask("MULTI")
        await ask("BLPOP l 0")
        assert await ask("EXEC") == [NO_LIST]
        for wrong in ("BLPOP l -1", "BLPOP l x", "BLPOP l inf"):
            with pytest.raises(RedisError, match="timeout"):
                await ask(wrong)
        await ask("SET s v")
        with pytest.raises(RedisError, match="WRONGTYPE"):
            await ask("BLPOP s 0")


async def test_disconnected_client_pops_nothing() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        waiting = asyncio.create_task(ask("BLPOP l 0"))
        await asyncio.sleep(0.01)
        ask.session.gone = True
        await Caller.beside(ask)("RPUSH l a")
        assert await waiting is NO_LIST
        assert await ask("LLEN l") == 1


async def test_a_delete_at_another_node_unblocks_a_consumer() -> None:
    async with Cluster(1, factor=1) as cluster, asyncio.timeout(20):
        ask = Caller(await cluster.client())
        other = Caller(await cluster.client())
        await ask("XGROUP CREATE s g $ MKSTREAM")
        waiters = ask.session.port.waiters
        await until(lambda: waiters.watch(["s"]))
        waiting = asyncio.create_task(ask("XREADGROUP GROUP g c BLOCK 0 STREAMS s >"))
        await until(lambda: len(waiters) == 1)
        await asyncio.sleep(0.1)  # Creating the consumer wakes it once more.
        await other("DEL s")
        with pytest.raises(RedisError, match="UNBLOCKED"):
            await waiting

"""Large hashes, sets and sorted sets behave like small ones, and their nodes are neither lost nor leaked."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Iterator
from typing import Any

import pytest
from cluster import Cluster
from redis_callers import Caller, empty_cache, node_keys, pairs, quiet, referenced

from agi.core.dht import InvalidRequest, StorageCorrupt, Unavailable
from agi.core.dht.errors import BatchError, OutcomeUnknown
from agi.core.dht.node.garbage.orphan_gc import OrphanCollector
from agi.core.dht.parts import is_inner, redis_lists
from agi.core.dht.parts.redis_trees import nodes_under
from agi.core.dht.protocol.access import Permissions
from agi.core.dht.redis import read
from agi.core.dht.redis.commands.dispatch import run
from agi.core.dht.redis.datatypes import sorted_sets
from agi.core.dht.redis.engine import atomic, chunks, executor, trees
from agi.core.dht.redis.engine.executor import Executor
from agi.core.dht.redis.lua import runner
from agi.core.dht.redis.model import tree
from agi.core.dht.redis.model.chunked_list import CHUNK_CACHE, ChunksMissing
from agi.core.dht.redis.model.item import Item
from agi.core.dht.redis.model.keyset import LoadedKeys, perform
from agi.core.dht.redis.model.values import Scores, dump, load, small_form
from agi.core.dht.redis.resp.replies import RedisError
from agi.core.dht.runtime.tasks import cancel_all


@pytest.fixture
def tiny(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes a hundred members a tree of several levels."""
    monkeypatch.setattr(tree, "NODE_BYTES", 100)
    monkeypatch.setattr(trees, "BUFFER_ENTRIES", 8)
    monkeypatch.setattr(trees, "BUFFER_BYTES", 200)
    monkeypatch.setattr(trees, "GRACE_S", 0.02)


class Nodes:
    """Runs commands on large collections without a cluster. Its store of nodes counts the reads."""

    def __init__(self) -> None:
        self.stored: dict[bytes, bytes] = {}
        self.reads = 0

    def run(self, call: Any, *args: Any) -> Any:
        while True:
            try:
                return call(*args)
            except ChunksMissing as missing:
                self.reads += len(missing.ids)
                CHUNK_CACHE.add({each: self.stored[each] for each in missing.ids})

    def flushed(self, value: Any) -> Any:
        large = trees.as_large(value)
        self.run(large.tree.flush)
        self.stored |= large.tree.added
        for each in large.tree.replaced:
            del self.stored[large.tree.head.id + each]
        return load(dump(large))


FORMS = """
    HSET h m m m m m m | HSET h m m | HDEL h m m m m | HINCRBY h m n | HMGET h m m | HLEN h | HSETNX h m m
    SADD s m m m | SADD t m m | SREM s m m m | SREM t m m | SMISMEMBER s m m | SMOVE s t m | SINTER s t | SDIFF t s
    SUNION s t | SINTERCARD 2 t s | ZINTER 2 z s WITHSCORES | ZDIFF 2 z t | ZADD z n m n m n m n m | ZADD z GT CH n m
    ZINCRBY z n m | ZREM z m m m | ZRANK z m | ZREVRANK z m | ZRANGE z n n WITHSCORES | ZREVRANGE z n n | ZCOUNT z n (n
    ZRANGEBYSCORE z (n n LIMIT n n | ZREVRANGEBYSCORE z n -inf LIMIT 1 3 | ZPOPMIN z | ZPOPMAX z 2 | ZADD l 0 m 0 m 0 m
    ZREMRANGEBYRANK z n 3 | ZREM l m m | ZRANGEBYLEX l [m (m | ZREVRANGEBYLEX l [m - LIMIT 0 4 | ZLEXCOUNT l (m +
    SINTERCARD 2 s t LIMIT m | ZINTERCARD 3 z s t LIMIT 3
"""


def commands(rng: random.Random) -> Iterator[list[bytes]]:
    """Yields random commands, in phases that grow the collections and phases that empty them."""
    forms = [form.split() for line in FORMS.splitlines() for form in line.split("|") if form.strip()]
    shrinking = [form for form in forms if "ADD" not in form[0] and not form[0].startswith(("HSET", "HINCR", "ZINCR"))]
    for turn in itertools.count():
        members = rng.choice((3, 120, 120))  # With few members, a command often names one twice.
        words = []
        for word in rng.choice(shrinking if turn // 1000 % 2 else forms):
            if word.lstrip("[(") in ("m", "n"):
                word = word[:-1] + str(rng.randrange(members) if word[-1] == "m" else rng.randint(-9, 9))
            words.append(word.encode())
        yield words


@pytest.mark.usefixtures("tiny")
def test_large_collections_reply_like_small_ones() -> None:
    rng = random.Random(1)
    nodes = Nodes()
    depth = 0
    small, large = (LoadedKeys(0, "", {name: Item() for name in "hstzl"}) for _ in range(2))
    for request in itertools.islice(commands(rng), 4000):
        title = request[0].decode()
        item = large.items[rng.choice("hstzl")]
        if item.value is not None:
            item.value = nodes.flushed(item.value) if rng.random() < 0.2 else load(dump(item.value))
            assert nodes.run(small_form, item.value) in [each.value for each in small.items.values()]
            item.value = load(dump(item.value))
            depth = max(depth, *getattr(item.value, "tree", tree.BTree()).head.root[:1], 0)
        empty_cache()
        assert nodes.run(perform, large, title, request) == perform(small, title, request), request
    assert depth >= 3
    assert [nodes.run(small_form, item.value) for item in large.items.values()] == [
        item.value for item in small.items.values()
    ]


def test_commands_read_only_a_few_nodes() -> None:
    nodes = Nodes()
    members = [b"%05d" % number for number in range(20_000)]
    values = {
        "h": dict.fromkeys(members, b"1"),
        "s": set(members),
        "z": Scores(dict.fromkeys(members, 0.0)),
    }
    heads = {name: dump(nodes.flushed(value)) for name, value in values.items()} | {"few": dump({b"00007"})}
    for text in (
        "HSET h a b", "HDEL h 00007", "HRANDFIELD h 2 WITHVALUES", "HSCAN h 12345678", "SPOP s", "SRANDMEMBER s -2",
        "SMOVE s few 00009", "SINTER s few", "SDIFF few s", "ZINTER 2 z few", "ZADD z 5 a", "ZRANK z 10000",
        "ZCOUNT z -inf +inf", "ZRANGEBYSCORE z 0 0 LIMIT 15000 2", "ZLEXCOUNT z [1 +", "ZRANGEBYLEX z [1 + LIMIT 9 2",
        "ZREMRANGEBYRANK z 500 501", "ZPOPMAX z", "SINTERCARD 1 s LIMIT 5", "ZINTERCARD 2 z s LIMIT 2",
    ):  # fmt: skip
        empty_cache()
        nodes.reads = 0
        request = text.encode().split()
        held = LoadedKeys(0, "", {name: Item(load(head)) for name, head in heads.items()})
        nodes.run(perform, held, request[0].decode(), request)
        assert 0 < nodes.reads <= 10 < len(nodes.stored) / 30, text


@pytest.mark.usefixtures("tiny")
def test_commands_between_flushes_reply_like_small_ones() -> None:
    """A script or transaction runs all its commands on one tree, whose buffer keeps growing."""
    nodes = Nodes()
    small, large = (LoadedKeys(0, "", {name: Item() for name in "hstzl"}) for _ in range(2))
    for turn, request in enumerate(itertools.islice(commands(random.Random(2)), 3000)):
        for item in large.items.values():
            if item.value is not None and turn % 400 == 399:
                item.value = nodes.flushed(item.value)
        assert nodes.run(perform, large, request[0].decode(), request) == perform(small, request[0].decode(), request)


def test_a_pop_does_not_revisit_what_its_transaction_has_changed() -> None:
    class Counted(dict[bytes, Any]):
        visited = 0

        def items(self) -> Any:
            self.visited += len(self)
            return super().items()

    nodes = Nodes()
    large = nodes.flushed(Scores({b"%05d" % number: number for number in range(3000)}))
    large.tree.head.buffer = buffer = Counted()
    held = LoadedKeys(0, "", {"z": Item(large)})
    for number in range(1000):
        nodes.run(perform, held, "ZADD", [b"ZADD", b"z", b"5000", b"new%d" % number])
        assert nodes.run(perform, held, "ZPOPMIN", [b"ZPOPMIN", b"z"]) == [b"%05d" % number, number]
    assert buffer.visited < len(buffer)


def test_a_transaction_sorts_a_small_sorted_set_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A set that a script or transaction creates keeps its small form until the commit, however much it grows."""
    ranked = sorted_sets.ranked
    sorts = []
    monkeypatch.setattr(sorted_sets, "ranked", lambda held: sorts.append(len(held)) or ranked(held))
    held = LoadedKeys(0, "", {"z": Item()})
    for turn in range(100):
        for text, expected in (
            (f"ZADD z 0 low 1 gone 2 gone {turn} m{turn}", 3), ("ZREM z gone gone absent", 1),
            (f"ZINCRBY z 1 m{turn}", turn + 1), ("ZPOPMIN z", [b"low", 0]), (f"ZRANK z m{turn}", turn),
        ):  # fmt: skip
            assert perform(held, text.split()[0], text.encode().split()) == expected
    assert sorts == [2]


@pytest.mark.usefixtures("tiny")
async def test_writers_at_several_ports_lose_no_member_and_leak_no_node() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        ports = [Caller(client), Caller(await cluster.client(host="other"))]

        async def write(ask: Caller, numbers: range, *, together: bool) -> None:
            ask = Caller.beside(ask)
            for number in numbers:
                steps = [f"HSET h {number} {number}", f"ZADD z {number} {number}"]
                for command in ["MULTI", *steps, "EXEC"] if together else steps:
                    await ask(command)
            ports.append(ask)

        await asyncio.gather(*(write(ports[at % 2], range(at, 160, 4), together=at > 1) for at in range(4)))
        await quiet(*ports)
        empty_cache()
        expected = [b"%d" % number for number in range(160)]
        assert await ports[0]("HGETALL h") == dict(zip(expected, expected, strict=True))
        assert await ports[1]("ZRANGE z 0 -1") == expected
        assert await node_keys(client) == await referenced(client) != set()


@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize(
    "commands", [["ZREMRANGEBYSCORE z 0 79"], ["MULTI", "ZREMRANGEBYSCORE z 0 79", "ZCARD z", "EXEC"]]
)
async def test_a_long_flush_is_not_starved_by_quick_writers(
    monkeypatch: pytest.MonkeyPatch, commands: list[str]
) -> None:
    """RQ trims a registry like this while its workers add to it."""
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client(timeout=60))
        other = Caller(await cluster.client(timeout=60))
        await ask(f"ZADD z {pairs(range(100))}")
        store = (await ask.session.store()).trees
        writes = []
        store_nodes = store._store

        async def overtaken(nodes: dict[str, bytes], may_move: bool) -> bool:
            assert len(writes) < 20, "the command starves"
            writes.append(asyncio.create_task(other(f"ZADD z 500 new{len(writes)}")))
            await asyncio.wait(writes, timeout=0.2)  # A lock makes them wait.
            return await store_nodes(nodes, may_move)

        monkeypatch.setattr(store, "_store", overtaken)
        for module in (executor, atomic):
            monkeypatch.setattr(module, "STEP_S", 60.0)
        for command in commands:
            await ask(command)
        await asyncio.gather(*writes)
        assert await ask("ZCARD z") == 20 + len(writes)


@pytest.mark.usefixtures("tiny")
async def test_edge_cases_of_ranges_duplicates_and_recreated_keys() -> None:
    ties = " ".join(f"5 m{number:03}" for number in range(300))
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        for command, expected in (
            (f"ZADD z {ties}", 300), ("ZCOUNT z (5 +inf", 0), ("ZREMRANGEBYSCORE z (5 +inf", 0), ("ZCOUNT z 5 5", 300),
            ("ZLEXCOUNT z - -", 0), ("ZLEXCOUNT z + +", 0), ("ZRANGE z 299 11111111111", [b"m299"]),
            ("ZRANGEBYSCORE z -inf +inf LIMIT 300 1", []), ("ZRANGEBYSCORE z -inf +inf LIMIT 299 -2", [b"m299"]),
            ("ZADD z -inf low +inf high -0 zero", 3), ("ZREVRANGEBYSCORE z 0 -inf", [b"zero", b"low"]),
            ("ZRANGEBYSCORE z (5 +inf", [b"high"]), ("ZREM z m001 m001", 1), ("ZCARD z", 302), ("DEL z", 1),
            (f"ZADD z {pairs(range(100))}", 100), ("ZRANK z m000", None), ("PEXPIREAT z 1", 1), ("ZRANGE z 0 -1", []),
            (f"SADD s {pairs(range(100))}", 100), ("SREM s 1 1", 1), ("SCARD s", 99),
            ("ZADD z 1 a 2 b", 2), ("ZRANGE z 0 0 LIMIT 1 -1", [b"a"]),
        ):  # fmt: skip
            empty_cache()
            assert await ask(command) == expected, command[:50]


@pytest.mark.real_time
async def test_a_script_moves_as_many_members_as_lua_can_unpack(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in ((executor, "STEP_S"), (atomic, "STEP_S"), (runner, "SCRIPT_S")):
        monkeypatch.setattr(module, name, 60.0)  # The Lua worker runs in real time.
    script = b"""
        local ids = redis.call('hkeys', ARGV[1])
        redis.call('sadd', ARGV[2], unpack(ids))
        return #redis.call('hmget', ARGV[1], unpack(ids)) + redis.call('hdel', ARGV[1], unpack(ids))
    """
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask(f"HSET messages {pairs(range(7990))}")
        assert await run(ask.session, "EVAL", [b"EVAL", script, b"0", b"messages", b"acks"]) == b":15980\r\n"
        assert [await ask(command) for command in ("SCARD acks", "EXISTS messages")] == [7990, 0]
        await ask.session.port.scripts.close()


@pytest.mark.usefixtures("tiny")
async def test_scans_and_samples_cover_all_members() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        members = {b"%d" % number for number in range(350)}
        await ask("SADD s " + " ".join(map(bytes.decode, members)))
        cursor = b"0"
        pages = []
        while not pages or cursor != b"0":
            cursor, page = await ask(f"SSCAN s {cursor.decode()}")
            pages.append(set(page))
            await ask(f"SADD s new{len(pages)}")
        assert len(pages) == 4
        assert members <= set().union(*pages)
        await ask("SREM s new1 new2 new3 new4")
        popped = []
        for count in (1, 1, 1, 3, 200, 200):
            empty_cache()
            popped += await ask(f"SPOP s {count}")
        assert sorted(popped) == sorted(members)
        assert await ask("EXISTS s") == 0


@pytest.mark.real_time
@pytest.mark.usefixtures("tiny")
async def test_renamed_and_copied_trees_are_independent_and_the_old_nodes_are_collected() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        for key in ("a:%", "expiring", "prefix:x"):
            await ask(f"HSET {key} {pairs(range(200))}")
        await ask("PEXPIRE expiring 1")
        assert await client.delete_prefix("prefix:") == 1
        assert not await client.scan(limit=1, start=nodes_under("prefix:x"))
        empty_cache()
        for command in ("MULTI", "RENAME a:% b", "HDEL b 1", "COPY b c", f"HSET c {pairs(range(200, 300))}", "EXEC"):
            await ask(command)
        script = b"redis.call('rename', 'b', 'a:%') return redis.call('hdel', 'a:%', 2)"
        assert await run(ask.session, "EVAL", [b"EVAL", script, b"0"]) == b":1\r\n"
        await quiet(ask)
        collector = OrphanCollector(cluster.node(0), random.Random(1), 0)
        for _ in range(2):
            await collector.sweep()
        empty_cache()
        assert set(map(int, await ask("HKEYS a:%"))) == set(range(200)) - {1, 2}
        assert set(map(int, await ask("HVALS c"))) == set(range(300)) - {1}
        assert await node_keys(client) == await referenced(client)
        await ask.session.port.scripts.close()


@pytest.mark.usefixtures("tiny")
async def test_a_crash_between_the_nodes_and_the_manifest_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async def crash(*_: object) -> None:
        raise Unavailable("the port was killed")

    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        await ask(f"ZADD z {pairs(range(100))}")
        before = await node_keys(client)
        with monkeypatch.context() as killed:
            killed.setattr(Executor, "write", crash)
            with pytest.raises(Unavailable):
                await ask(f"ZADD z {pairs(range(100, 200))}")
        assert await node_keys(client) > before
        collector = OrphanCollector(cluster.node(0), random.Random(1), 0)
        for _ in range(2):
            await collector.sweep()
        empty_cache()
        assert await node_keys(client) == before
        assert len(await ask("ZRANGE z 0 -1")) == 100


@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize(
    ("victim", "commands"),
    [
        pytest.param(victim, commands, marks=[pytest.mark.long] * (victim != "port" or len(commands) > 1))
        for commands in (["ZADD z {}"], ["MULTI", "ZADD z {}", "INCR batches", "EXEC"])
        for victim in ("port", "node")
    ],
)
async def test_a_flush_is_atomic_whenever_a_process_is_killed(victim: str, commands: list[str]) -> None:
    """Kills the port, or the node that is about to send, at each message of a command that flushes a tree."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        size = 100
        batches = 0
        await ask(f"ZADD z {pairs(range(size))}")
        for step in itertools.count():
            port = Caller(await cluster.client(host=f"port{step}"))
            await port("ZCARD z")
            killed = asyncio.get_running_loop().create_future()

            def kill(src: str, dst: str, _: object, sent: Any = itertools.count(-step), killed: Any = killed) -> Any:  # noqa: B008  # one counter for each step
                if src == "client" or dst == "client" or next(sent):
                    return None
                node = src if src in cluster.names else dst
                killed.set_result(node if victim == "node" else f"port{step}")  # noqa: B023  # removed before the next step
                cluster.network.crash(killed.result(), 0.0)
                return ()

            async def write(port: Caller = port, new: str = pairs(range(size, size + 10))) -> None:
                for command in commands:
                    await port(command.format(new))

            remove_rule = cluster.rule(kill)
            writing = asyncio.create_task(write())
            await asyncio.wait([writing, killed], return_when=asyncio.FIRST_COMPLETED)
            remove_rule()
            if victim == "node" and killed.done():
                node = cluster.names.index(killed.result())
                await cluster.down(node)
                await cluster.up(node)
            else:
                writing.cancel()
            (outcome,) = await asyncio.gather(writing, return_exceptions=True)
            await cancel_all(list((await port.session.store()).chunks._tasks.values()))
            await port.client.close()
            empty_cache()
            await ask("EXPIRE z 9999")  # After this write, the interrupted one can no longer take effect.
            members = list(map(int, await ask("ZRANGE z 0 -1")))
            allowed = [size + 10] if outcome is None else [size] if type(outcome) is Unavailable else [size, size + 10]
            assert len(members) in allowed, f"step {step}: {outcome!r}"
            assert members == list(range(len(members))), f"step {step}: {outcome!r}"
            batches = batches + (len(members) > size)
            size = len(members)
            assert len(commands) == 1 or int(await ask("GET batches") or 0) == batches
            if not killed.done():
                break
        assert 0 < batches <= step + 1
        assert step > 8
        for node in cluster.living():
            collector = OrphanCollector(node, random.Random(1), 0)
            for _ in range(2):
                await collector.sweep()
        assert await node_keys(client) == await referenced(client)


@pytest.mark.usefixtures("tiny")
async def test_unconfirmed_nodes_are_written_again(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        put_many = client.put_many
        losses = chunks.STORE_ATTEMPTS + 1

        async def lossy(items: dict[str, bytes], **options: Any) -> None:
            nonlocal losses
            if losses:
                losses -= 1
                raise BatchError(dict.fromkeys(items, OutcomeUnknown("no answer")))
            await put_many(items, **options)

        monkeypatch.setattr(client, "put_many", lossy)
        with pytest.raises(Unavailable):
            await ask(f"HSET h {pairs(range(100))}")
        assert await ask(f"HSET h {pairs(range(100))}") == 100
        empty_cache()
        assert len(await ask("HGETALL h")) == 100


@pytest.mark.real_time
@pytest.mark.usefixtures("tiny")
async def test_a_collection_keeps_its_ttl_while_it_grows() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask("HSET h a b")
        await ask("EXPIRE h 1000")
        expires = await ask("PEXPIRETIME h")
        script = b"return redis.call('hset', 'h', unpack(ARGV))"
        await ask(f"HSET h {pairs(range(50))}")
        for command in ("MULTI", f"HSET h {pairs(range(100))}", "INCR other", "EXEC"):
            await ask(command)
        await run(ask.session, "EVAL", [b"EVAL", script, b"0", *pairs(range(150)).encode().split()])
        assert [await ask("PEXPIRETIME h"), await ask("HLEN h")] == [expires, 151]
        cluster.pass_time(2_000_000)
        assert [await ask(command) for command in ("HSET h 1 1", "HLEN h", "TTL h")] == [1, 1, -1]
        await ask.session.port.scripts.close()


@pytest.mark.usefixtures("tiny")
async def test_a_missing_inner_node_is_reported_and_the_rest_is_kept() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        await ask(f"HSET h {pairs(range(200))}")
        await client.delete(min(filter(is_inner, await node_keys(client))))
        collector = OrphanCollector(cluster.node(0), random.Random(1), 0)
        for _ in range(2):
            await collector.sweep()
        assert collector.deleted == 0
        empty_cache()
        for command in ("HGETALL h", "HDEL h " + " ".join(map(str, range(200))), "COPY h g"):
            with pytest.raises(RedisError, match="is missing from the store"):
                await ask(command)
        with pytest.raises(StorageCorrupt):
            await (await cluster.client()).get("h")
        assert [key for key, _ in await (await cluster.client()).scan("h")] == ["h"]
        assert ["missing" in whole.lacks async for whole in client.iterate_whole()] == [True]


@pytest.mark.usefixtures("tiny")
async def test_a_backup_can_be_restored_right_after_further_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    grace = asyncio.Event()
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        await ask(f"HSET h {pairs(range(100))}")
        (backup,) = [whole async for whole in client.iterate_whole()]
        with monkeypatch.context() as paused:
            paused.setattr(trees, "asyncio", type("Paused", (), {"sleep": lambda _: grace.wait()}))
            await ask(f"HSET h {pairs(range(100, 200))}")
            await asyncio.sleep(0.01)
            for entry in (*backup.parts, backup.entry):
                await client.put(entry.key, entry.value)
            grace.set()
            await quiet(ask)
        empty_cache()
        assert len(await ask("HGETALL h")) == 100


async def test_native_clients_read_collections_of_any_size() -> None:
    words = [b"%d" % number for number in range(3000)]
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(await cluster.client())
        for command in (f"HSET h {pairs(range(3000))}", f"ZADD z {pairs(range(3000))}"):
            await ask(command)
        for title, key in (("SADD", b"s"), ("RPUSH", b"l")):
            await run(ask.session, title, [title.encode(), key, *words])
        await quiet(ask)
        for command in ("HDEL h 0", "ZREM z 0", "SREM s 0", "LPOP l"):
            await ask(command)
        del words[0]
        expected = {
            "h": {word: word for word in words},
            "z": {word: float(word) for word in words},
            "s": set(words),
            "l": words,
        }
        assert {key: read(await client.get(key)) for key in expected} == expected
        assert {key: read(value) for key, value in (await client.get_many(expected)).items()} == expected
        half = bytes(5 << 20)
        await run(ask.session, "HSET", [b"HSET", b"h", b"a", half, b"b", half])
        with pytest.raises(InvalidRequest, match="manifest of a collection of 3001 members"):
            read(await ask.client.get("h"))
        assert await client.get("h") == await client.get("h", consistency="linearizable")
        assert read(await client.get("h", consistency="linearizable")) == {word: word for word in words} | {
            b"a": half,
            b"b": half,
        }


def test_a_role_may_read_the_chunks_of_its_own_lists_only() -> None:
    role = Permissions(read=(b"team:a",))
    keys = ("team:a:x", "team:b", "team", "team%3Aa")
    assert [role.reads(f"{redis_lists.chunk_prefix(key)}00".encode()) for key in keys] == [True, False, False, False]

"""Differential test: random commands must get the same replies from the Redis port and from a real redis-server.

A failure prints its seed. SEED=k replays it.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import re
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from queue import Queue
from shutil import which

import pytest
import redis
from redis_callers import Caller, empty_cache

from agi.core.dht import DHTClient, SyncDHTClient
from agi.core.dht.client.core.adapter_options import AdapterOptions
from agi.core.dht.local import ClusterOfThreads, LocalCluster
from agi.core.dht.parts.redis_lists import MARK
from agi.core.dht.parts.redis_trees import HEADS
from agi.core.dht.redis import read
from agi.core.dht.redis.connection import Connection
from agi.core.dht.redis.datatypes.single_key_table import ONE_KEY
from agi.core.dht.redis.engine.command_table import LEFT_OUT

pytestmark = pytest.mark.heavy
COMMANDS = 2000
KEYS = [b"k1", b"k2", b"k3", b"\xfe", "ü".encode()]
WORDS = [
    b"", b"a", b"b", b"c", b"1", b"-1", b"0", b"5", b"10", b"2.5", b"abc", b"9223372036854775807", b"\xff\x00",
    b"x" * 70, b"inf", b"\r\n",
]  # fmt: skip
IDS = [b"1", b"2", b"2-1", b"3-0", b"4", b"5-5", b"6", b"7", b"8", b"9-1", b"0", b"0-0", b"abc", b"1-x"]
SCORES = [b"1", b"2", b"2.5", b"-1", b"3", b"inf", b"-inf", b"0.5"]
FORMS = """
    get k | set k w | set k w nx | set k w xx get | set k w ex 100 | set k w keepttl | set k w nx px 100000
    setnx k w | setex k 100 w | setex k 0 w | psetex k 100000 w | getset k w | getdel k | getex k persist
    getex k ex 100 | append k w | strlen k | incr k | decr k | incrby k n | incrby k w | decrby k w
    incrbyfloat k s | getrange k n n | substr k n n | setrange k n w | setbit k n n | getbit k n | bitcount k
    bitcount k n n | bitcount k n n bit | bitpos k 0 | bitpos k 1 n | bitpos k 0 n n | bitpos k 1 n n bit
    bitfield k get u8 n | bitfield k set i5 n n get i5 #1 | bitfield k incrby u3 n 3 overflow sat incrby i4 2 7
    bitfield k overflow fail incrby i2 #1 1 | bitfield_ro k get i64 3 | bitop and k k k | bitop not k k
    bitop xor k k k+ | del k+ | unlink k | exists k+ | touch k+ | type k | copy k k
    copy k k replace | persist k | ttl k | pttl k w | expire k 100 | expire k 100 nx | expire k 50 gt
    expire k 50 lt | expire k 100 xx | expire k -1 | expireat k 4000000000 | expiretime k | mget k+ | mset k w k w
    mset k w k | hset k w w | hset k w w w w | hset k w w w | hmset k w w | hsetnx k w w | hget k w | hmget k w+
    hgetall k | hdel k w+ | hexists k w | hlen k | hkeys k | hvals k | hincrby k w n | hincrbyfloat k w s
    hstrlen k w | hscan k 0 | hrandfield k 0 | lpush k w+ | rpush k w+ | lpushx k w | rpushx k w | lpop k | rpop k
    lpop k n | rpop k n | llen k | lrange k n n | lindex k n | lset k n w | linsert k before w w
    linsert k after w w | lrem k n w | ltrim k n n | lpos k w | lpos k w rank n count n | lmpop 2 k k left
    lmpop 2 k k right count n | sadd k w+ | srem k w+ | smembers k | sismember k w | smismember k w+ | scard k
    sinter k k | sunion k k | sdiff k k | sinterstore k k k | sunionstore k k k | sdiffstore k k k
    sintercard 2 k k | sintercard 2 k k limit n | sscan k 0 | srandmember k 0 | spop k 0 | zadd k s w
    zadd k s w s w | zadd k nx s w | zadd k xx ch s w | zadd k gt ch s w | zadd k lt s w | zadd k incr s w
    zadd k nx gt s w | zadd k abc w | zincrby k s w | zrem k w+ | zscore k w | zmscore k w+ | zcard k | zrange k n n
    zrange k n n withscores | zrange k n n rev | zrevrange k n n withscores | zrangebyscore k s s
    zrangebyscore k (s s withscores limit 0 2 | zrevrangebyscore k s s | zrange k s s byscore
    zrange k s s byscore rev | zrange k w w bylex | zrangebylex k - + | zlexcount k - + | zrank k w | zrevrank k w
    zcount k s s | zremrangebyrank k n n | zremrangebyscore k s s | zpopmin k | zpopmax k n | zscan k 0
    zunion 2 k k withscores | zinter 2 k k | zdiff 2 k k | zunionstore k 2 k k weights 2 s
    zinterstore k 2 k k aggregate max | zdiffstore k 2 k k | zintercard 2 k k | zrangestore k k n n
    zmpop 2 k k min | zmpop 1 k max count 2 | zmpop 1 k min count 1 count 1 | lmpop 1 k left count 1 count 1
    zunion 1 k aggregate min weights s | zadd k 1e400 w | expire k -9223372036854776 | expireat k 9223372036854776
    hscan k x | del k w | mset k w | scan 0 match k* | scan 0 type hash | keys k* | keys *[12] | dbsize
    object refcount k | echo w | ping | getrange k w n | lrange k w n | expire k w | set k w ex w | set k w ex 0
    set k w nonsense | nonsense k | get | get k k | config get maxmemory | command getkeys mset k w k w
    client getname | hello 9 | multi | exec | discard | unwatch
    rename k k | renamenx k k | msetnx k w k w | msetnx k w k | smove k k w | lmove k k left right | lmove k k w left
    rpoplpush k k | move k 10 | blmove k k right left 0.01 | brpoplpush k k 0.01
    xadd X I w w | xadd X I w w | xadd X I w w | xadd X nomkstream I w w | xadd X maxlen n I w w | xadd X I w
    xadd X maxlen ~ 1000 I w w | xadd X minid I I w w | xadd X 5-* w w | xtrim X maxlen n | xtrim X minid I | xlen X
    xdel X I I | xrange X - + | xrange X I I | xrange X (I + count n | xrevrange X + - | xrevrange X + I count n
    xread streams X I | xread count n streams X X I I | xread block 10 streams X I | xread streams X $
    xread block 10 streams X | xgroup create X G I | xgroup create X G $ mkstream | xgroup create X G I mkstream
    xgroup destroy X G | xgroup setid X G I | xgroup createconsumer X G C | xgroup delconsumer X G C
    xreadgroup group G C streams X > | xreadgroup group G C count n streams X > | xreadgroup group G C noack streams X >
    xreadgroup group G C streams X I | xreadgroup group G C block 10 streams X X > > | xack X G I I I | xpending X G
    xpending X G - + n C | xpending X G I (I n | xclaim X G C 0 I I | xclaim X G C 0 I I justid | xclaim X G C 0 I force
    xclaim X G C 0 I retrycount 3 | xautoclaim X G C 99999 0 | xclaim X G C 99999 I I idle 999999
    xautoclaim X G C 0 I count n | xautoclaim X G C 0 0 justid | xinfo groups X
    xinfo stream X | xinfo consumers X G | xsetid X I | xsetid X I entriesadded n
    xsetid X I maxdeletedid I | xlen k | xadd k I w w | rename X X
    copy X X replace | del X | type X | xinfo stream k | xreadgroup group G C streams X $ | xread streams X >
    blpop k -1 | blpop k k 0.01 | brpop k 0.01 | bzpopmin k 0.01 | bzpopmax k k 0.01 | blmpop 0.01 2 k k left
    bzmpop 0.01 1 k min
"""
ANY_ORDER = {
    b"smembers", b"sinter", b"sunion", b"sdiff", b"hgetall", b"hkeys", b"hvals", b"keys", b"scan", b"hscan", b"sscan",
}  # fmt: skip
DIFFERENT = {
    b"object": "Redis counts the keys that share a small number",
    b"incrbyfloat": "the port adds exactly, and Redis rounds to 64 bits",
    b"hincrbyfloat": "the same",
}
"""Commands whose replies may differ, with the reason."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[ClusterOfThreads]:
    with LocalCluster(1, storage="memory", settings={"redis.port": "0", "replication.factor": "1"}) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def ours(cluster: ClusterOfThreads) -> int:
    port: int = cluster._cluster.node(0).announced["redis_port"]
    return port


class ColdConnection(Connection):
    def data_received(self, data: bytes) -> None:
        empty_cache()
        super().data_received(data)


@pytest.fixture(scope="module")
def cold(cluster: ClusterOfThreads) -> Iterator[int]:
    """A second port, in this process, which must fetch every chunk and tree node that a command reads."""
    started: Queue[int] = Queue()
    ended = threading.Event()

    async def serve() -> None:
        async with DHTClient() as client:
            await client.connect(cluster.addresses)
            port = Caller(client).session.port
            loop = asyncio.get_running_loop()
            async with await loop.create_server(lambda: ColdConnection(port), "127.0.0.1", 0) as server:
                started.put(server.sockets[0].getsockname()[1])
                await asyncio.to_thread(ended.wait)
            await port.scripts.close()

    thread = threading.Thread(target=asyncio.run, args=[serve()], daemon=True)
    thread.start()
    yield started.get(timeout=60)
    ended.set()
    thread.join(60)


@pytest.fixture(scope="module")
def real(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    if which("redis-server") is None:
        pytest.skip("redis-server is not installed (make system-packages installs it)")
    folder: Path = tmp_path_factory.mktemp("redis")
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ | {"LC_ALL": "C"}) as server:
        assert server.stdout is not None
        assert any("Ready to accept" in line for line in server.stdout)
        yield port
        server.terminate()


def form_of(rng: random.Random, form: str, ids: list[bytes] = IDS) -> list[bytes]:
    """Fills a form: `k` is a key, `w` any word, `n` a small number, `s` a score, `+` some more of them. `X`, `I`, `G`
    and `C` are a stream, an id, a group and a consumer."""
    kinds: dict[str, Callable[[], bytes]] = {
        "k": lambda: rng.choice(KEYS),
        "w": lambda: rng.choice(WORDS),
        "n": lambda: b"%d" % rng.randint(-3, 6),
        "s": lambda: rng.choice(SCORES),
        "X": lambda: rng.choice((b"x1", b"x2")),
        "I": lambda: rng.choice(ids),
        "G": lambda: rng.choice((b"g1", b"g2")),
        "C": lambda: rng.choice((b"c1", b"c2")),
    }
    words: list[bytes] = []
    for part in form.split():
        find = kinds.get(part.strip("+("), lambda part=part: part.encode())
        for _ in range(rng.randint(1, 3) if part in ("k+", "w+") else 1):
            words.append(b"(" + find() if part in ("(s", "(I") else find())
    return words


def unordered(reply: object) -> str:
    """Normalizes a reply whose elements may come in any order."""
    return str(sorted(map(unordered, reply))) if isinstance(reply, list | set) else repr(reply)


def steady(reply: object) -> object:
    """Omits idle times, storage details and a group's lag: Redis 7.0 includes some trimmed entries in the lag."""
    if isinstance(reply, list) and len(reply) == 4 and reply[1] in (b"c1", b"c2"):
        return [*reply[:2], reply[3]]
    if isinstance(reply, list) and len(reply) == 3 and isinstance(reply[1], int) and reply[1] > 1 << 40:
        return reply[::2]
    if isinstance(reply, dict):
        reply = [word for pair in reply.items() for word in pair]
    if not isinstance(reply, list):
        return reply
    hidden = (b"idle", b"radix-tree-keys", b"radix-tree-nodes", b"seen-time", b"lag")
    return [steady(each) for at, each in enumerate(reply) if not at or reply[at - 1] not in hidden]


def as_script(words: list[bytes]) -> list[bytes]:
    """Returns a script that runs a command of one key."""
    return [b"eval", b"return redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2))", b"1", words[1], words[0], *words[2:]]


def answer(client: redis.Connection, words: list[bytes], *, script: bool = False) -> object:
    try:
        client.send_command(*(as_script(words) if script else words))
        reply = client.read_response()
    except redis.ResponseError as error:
        if words[0].startswith(b"x"):  # Redis validates the arguments in a different order.
            return type(error).__name__
        return type(error).__name__, str(error).partition(" script: ")[0]
    if words[0] in (b"xinfo", b"xpending"):
        return steady(reply)
    if words[0] == b"exec" and isinstance(reply, list):
        return list(map(unordered, reply))
    if words[0] in ANY_ORDER and isinstance(reply, list | set):
        reply = reply[1] if words[0].endswith(b"scan") and isinstance(reply, list) else reply
        return sorted(map(repr, reply))
    return reply


def seeds_for(protocol: int) -> list[int]:
    return [int(os.environ["SEED"])] if "SEED" in os.environ else [protocol, 521180]


@pytest.mark.parametrize("protocol", [2, 3])
def test_random_commands_get_the_same_replies(ours: int, real: int, protocol: int) -> None:
    seeds = seeds_for(protocol)
    forms = [form.strip() for line in FORMS.splitlines() for form in line.split("|") if form.strip()]
    for seed in seeds:
        rng = random.Random(seed)
        clients = [redis.Connection(port=port, db=9, protocol=protocol, socket_timeout=30) for port in (ours, real)]
        for client in clients:
            assert answer(client, [b"flushdb"]) == b"OK"
        before: list[object] = []
        queued = False
        for _ in range(COMMANDS // len(seeds)):
            words = form_of(rng, rng.choice(forms))
            if queued and words[0] in (*DIFFERENT, b"xinfo", b"xpending", b"ttl", b"scan", b"hello"):
                continue  # Times and cursors are normalized only outside a transaction.
            queued = words[0] == b"multi" or (queued and words[0] not in (b"exec", b"discard"))
            script = not queued and rng.random() < 0.2 and words[0].decode().upper() in ONE_KEY and len(words) > 1
            one, other = (answer(client, words, script=script) for client in clients)
            if one != other and words[0] in DIFFERENT:
                for client in clients:  # They may hold different values now.
                    answer(client, [b"del", words[1]])
                continue
            if words[0] == b"ttl" and isinstance(one, int) and isinstance(other, int) and min(one, other) > 0:
                assert abs(one - other) <= 5, f"seed {seed}: {words}"  # The servers got the commands in turn.
                continue
            before = [*before[-5:], (words, script, other)]
            assert one == other, f"seed {seed}: {words}\nours: {one!r}\nRedis: {other!r}\nbefore: {before}"
        for client in clients:
            client.disconnect()


EXTREMES = """
    getbit k 4294967295 | getbit k 4294967296 | bitfield k get u8 4294967295 | bitfield_ro k get u8 4294967296
    set k v px 9223372036854775807 | set k v ex 9000000000000000 | expire k 9223372036854775 | expire k 9000000000000000
    multi | set k 1 exat 5 | get k | set k 2 nx | pexpireat k 4000000000001 | rename k l | pexpiretime l | exec
    rpush q a | blpop q 4000000000 | xadd x 1 f v | xdel x 1 | xsetid x 2 maxdeletedid 0 | xinfo stream x
"""


def test_extreme_arguments_get_the_same_replies(ours: int, real: int) -> None:
    clients = [redis.Connection(port=port, db=6, socket_timeout=30) for port in (ours, real)]
    for command in re.split(r"[|\n]", EXTREMES.strip()):
        one, other = (answer(client, command.encode().split()) for client in clients)
        assert one == other, command
    for client in clients:
        client.disconnect()


SORT_OPTIONS = """
    asc | desc | alpha | alpha | limit n n | limit n n | by w:* | by h:*->f | by h:*->none | by h:*-> | by * | by nosort
    get # | get w:* | get h:*->f | get h:* | get w:*->f | get w:1 | store out | limit w n | nonsense
"""
NUMBERS = [b"1", b"2", b"10", b"-3", b"2.5", b"2.50", b"1e1", b" 7", b"0x1f", b"", b"inf", b"-0"]


@pytest.mark.parametrize("protocol", [2, 3])
def test_sort_gets_the_same_replies(ours: int, real: int, protocol: int) -> None:
    forms = [form.strip() for form in re.split(r"[|\n]", SORT_OPTIONS.strip())]
    clients = [redis.Connection(port=port, db=5, protocol=protocol, socket_timeout=30) for port in (ours, real)]
    rng = random.Random(seeds_for(protocol)[0])

    def both(*words: bytes) -> None:
        one, other = (answer(client, list(words)) for client in clients)
        assert one == other, b" ".join(words).decode("latin-1")

    for _ in range(12):
        both(b"flushdb")
        members = rng.sample(NUMBERS, 7) + rng.choices([b"a", b"B", b"7 ", b"nan", b"1x"], k=rng.random() < 0.3)
        both(b"rpush", b"list", *members, members[0])
        both(b"sadd", b"set", *members)
        both(b"zadd", b"zset", *(word for member in members for word in (rng.choice(SCORES), member)))
        for member, weight in zip(members[1:], rng.sample(NUMBERS, len(members)), strict=False):
            both(b"set", b"w:" + member, weight)
            both(b"hset", b"h:" + member, b"f", weight[::-1] if rng.random() < 0.1 else weight)
        for _ in range(60):
            key = rng.choice(("list", "zset", "set") * 3 + ("none", "w:1"))
            options = rng.sample(forms, rng.randrange(5))
            by = [option for option in options if option.startswith("by")]
            if ("alpha" in options and by and key != "list") or (key == "set" and "by nosort" in by):
                continue  # The order of equal weights would depend on Redis's hash tables.
            if "alpha" in options and by and any(option.startswith("limit") for option in options):
                continue  # Its partial sort is not stable.
            words = [rng.choice((b"sort", b"sort", b"sort_ro")), key.encode(), *form_of(rng, " ".join(options))]
            how = rng.randrange(4)
            if how == 0:
                for each in ([b"multi"], words, [b"exec"]):
                    both(*each)
            else:
                both(*(as_script(words) if how == 1 else words))
            if "store" in " ".join(options):
                both(b"command", b"getkeys", b"sort", *words[1:])
                both(b"lrange", b"out", b"0", b"-1")
        for command in ("sort list by", "sort list limit 1", "sort list alpha store list", "lrange list 0 -1"):
            both(*command.encode().split())
    for client in clients:
        client.disconnect()


def test_sort_of_large_collections_gets_the_same_replies(cold: int, real: int) -> None:
    members = [b"%d" % number for number in random.Random(1).sample(range(10**9), 3000)]
    commands = [
        [b"flushdb"], [b"rpush", b"list", *members], [b"sadd", b"set", *members],
        [b"zadd", b"zset", *(word for member in members for word in (member[::-1], member))],
        [b"mset", *(word for member in members[:900] for word in (b"w:" + member, member[1:]))],
        [b"hset", b"h:" + members[0], *(word for member in members for word in (member, member))],
    ]  # fmt: skip
    for key in (b"list", b"set", b"zset"):
        for options in (
            b"desc",
            b"by w:* get h:*->" + members[1],
            b"by w:* store out",
            b"by no desc limit 9 99 store out",
        ):
            commands += [[b"sort", key, *options.split()], [b"lrange", b"out", b"0", b"-1"]]
    clients = [redis.Connection(port=port, db=5, socket_timeout=90) for port in (cold, real)]
    for words in commands:
        one, other = (answer(client, words) for client in clients)
        assert one == other, words[:9]
    for client in clients:
        client.disconnect()


LARGE_STRINGS = """
    set k A xx | set k A get | set k B xx get exat 4000000000 | expiretime k | set k A keepttl get | expiretime k
    set k B nx get | set k B pxat 4000000000001 | pexpiretime k | persist k | ttl k | pexpire k 900000 | expire k 9 gt
    expire k 5000 xx | expireat k 4000000001 | pexpireat k 4000000002000 | getex k exat 4000000003 | rename k l
    expiretime l | exists k | getex l persist | copy l k | renamenx k l | getset k A | move k 3 | setnx k A | getdel k
    psetex k 900000 A | msetnx m A n B | mget k m n | multi | set k B ex 900 | get k | rename l m | persist k | exec
    watch m | multi | set m A | expire m 900 nx | strlen n | exec | mget k l m | pexpire m -1 | get m
    eval return(redis.call('set',KEYS[1],ARGV[1])) 1 s A | eval return(redis.call('rename','s','t')) 0 | get t
"""


def test_large_strings_get_the_same_replies(ours: int, real: int) -> None:
    values = {name: random.Random(name).randbytes((8 << 20) + 1) for name in (b"A", b"B")}
    clients = [redis.Connection(port=port, db=4, socket_timeout=90) for port in (ours, real)]
    for command in re.split(r"[|\n]", LARGE_STRINGS.strip()):
        one, other = (
            answer(client, [values.get(word, word) for word in command.encode().split()]) for client in clients
        )
        is_same = one == other  # pytest would take minutes to describe the difference.
        assert is_same, f"{command}: {one!r:.200}"
    for client in clients:
        client.disconnect()


@pytest.mark.parametrize("protocol", [2, 3])
def test_scripts_return_the_same_typed_replies(ours: int, real: int, protocol: int) -> None:
    pair = [Raw(port, protocol) for port in (ours, real)]
    for reply in (
        b"{double=3.5}", b"{double=3}", b"{double='x'}", b"{map={a={double=1.5}}}", b"{map={[{1}]=false}}", b"{map=1}",
        b"{set={a=true}}", b"{big_number='1\\r\\n2'}", b"{verbatim_string={format='md', string='a'}}", b"{ok='a\\nb'}",
    ):  # fmt: skip
        for raw in pair:
            raw.say([b"eval", b"#!lua flags=\nreturn " + reply, b"0"])
        assert pair[0].heard() == pair[1].heard(), reply
    for raw in pair:
        raw.socket.close()


LONG = """
    xadd X * w w | xadd X * w w | xadd X maxlen ~ 300 * w w | xdel X I I I | xtrim X maxlen 300 | xrange X I + count n
    xrevrange X I - count n | xlen X | xreadgroup group G C count 99 streams X > | xreadgroup group G C streams X X > >
    xreadgroup group G C count n streams X I | xreadgroup group G C noack count n streams X > | xack X G I I I I I I
    xack X G I I I I I I | xpending X G | xpending X G I + 9 | xpending X G - I 300 C | xclaim X G C 0 I I I
    xclaim X G C 0 I I I justid | xclaim X G C 0 I I force retrycount 7 | xautoclaim X G C 0 I count 40
    xautoclaim X G C 0 I justid | xautoclaim X G C 99999 0 count 9 | xclaim X G C 99999 I I I | xgroup setid X G I
    xgroup delconsumer X G C | xgroup destroy X G
    xgroup create X G I | xgroup create X G 0 | xinfo groups X | xinfo consumers X G | xinfo stream X
    xinfo stream X full count 5 | xadd X minid 9 * w w | rename X X | copy X X replace
"""


def test_long_streams_with_groups_get_the_same_replies(cold: int, real: int) -> None:
    """So long that neither the entries nor the pending ones fit into the stream's own record."""
    forms = [form.strip() for line in LONG.splitlines() for form in line.split("|") if form.strip()]
    ids = [b"%d" % number for number in range(1, 701)]
    for seed in seeds_for(2):
        rng = random.Random(seed)
        clients = [redis.Connection(port=port, db=9, socket_timeout=30) for port in (cold, real)]
        begin = [[b"flushdb"], [b"multi"]]
        begin += [
            [b"xgroup", b"create", b"x%d" % (at % 2 + 1), b"g%d" % (at // 2 + 1), b"0", b"mkstream"] for at in range(4)
        ]
        begin += [[b"xadd", b"x%d" % rng.choice((1, 2)), each, b"n", each] for each in ids]
        for client in clients:
            client.send_packed_command(client.pack_commands([*begin, [b"exec"]]))
            assert [client.read_response() for _ in [*begin, b"exec"]][-1][-1] == b"700-0"
        log: list[object] = []
        for number in range(701, 1001):
            words = [b"%d" % number if word == b"*" else word for word in form_of(rng, rng.choice(forms), ids)]
            one, other = (answer(client, words) for client in clients)
            log.append((words, str(other)[:200]))
            assert one == other, f"seed {seed}: {log[-6:]}\nours: {one!r}\nRedis: {other!r}"
        for client in clients:
            client.disconnect()


LARGE = """
    hset H M+ M+ | hset H M M | hdel H M+ | hget H M | hmget H M+ | hgetall H | hlen H | hincrby H M n | hsetnx H M w
    sadd S M+ | sadd S M | srem S M+ | smembers S | smismember S M+ | smove S S M | sinter S S | sdiff S S | scard S
    sunionstore S S S | sdiffstore S S S | sintercard 2 S S | zadd Z sM+ | zadd Z gt ch sM+ | zincrby Z s M | zrem Z M+
    zrank Z M | zrevrank Z M | zrange Z n n withscores | zrange Z (s s byscore limit n n | zrevrangebyscore Z s s
    zcount Z s (s | zpopmin Z n | zpopmax Z | zremrangebyscore Z s (s | zremrangebyrank Z n n | zinter 2 Z S withscores
    zunionstore Z 2 Z S | zrangestore Z Z n n | zmpop 2 Z Z max count n | rename H H | copy Z Z replace | rename S S
    del H | del S | del Z | hget Z M | type S | expire H 1000 | persist H
"""


def test_collections_that_grow_and_shrink_get_the_same_replies(cluster: ClusterOfThreads, cold: int, real: int) -> None:
    """The members are so long that a few commands turn a collection into a tree, or fill that tree's buffer."""
    forms = [form.split() for line in LARGE.splitlines() for form in line.split("|") if form.strip()]
    native = cluster.client()
    stored = cluster.client()
    stored._core.adapter_options = AdapterOptions(wants_manifests=True)
    for seed in seeds_for(2)[:1]:
        rng = random.Random(seed)
        seen = set()
        clients = [redis.Connection(port=port, db=9, socket_timeout=30) for port in (cold, real)]
        assert [answer(client, [b"flushdb"]) for client in clients] == [b"OK"] * 2
        for _ in range(700):
            words = []
            count = rng.randint(1, 60)
            for part in rng.choice(forms):
                if part in ("H", "S", "Z"):
                    words.append(f"{part}{rng.randrange(2)}".encode())
                elif "M" in part:
                    for _ in range(count if "+" in part else 1):
                        words += [rng.choice(SCORES)] * ("s" in part) + [b"%0300d" % rng.randrange(200)]
                else:
                    words += form_of(rng, part)
            script = rng.random() < 0.3 and words[0].decode().upper() in ONE_KEY
            one, other = (answer(client, words, script=script) for client in clients)
            assert one == other, f"seed {seed}: {[word[-9:] for word in words]}"
            if entry := stored.get_entry(f"resp:db9:{words[1].decode()}"):
                seen.add(entry.value[len(MARK) : len(MARK) + 1])
        assert seen == {b"h", b"s", b"z", b"H", b"S", b"Z"}, "each type had its small and its large form"
        assert answer(clients[0], [b"sadd", b"many", *(b"%d" % number for number in range(5000))]) == 5000
        assert read(native.get("resp:db9:many")) == {b"%d" % number for number in range(5000)}
        for client in clients:
            client.disconnect()


def test_imported_keys_give_the_same_replies_as_the_source(cluster: ClusterOfThreads, ours: int, real: int) -> None:
    source = redis.Redis(port=real, db=8)
    with source.pipeline() as fill:
        for number in range(1, 3001):
            fill.xadd("long", {"n": number, "text": "x" * 50}, f"{number}-7")
        for stream in ("long", "short"):
            fill.xgroup_create(stream, "g", "0", mkstream=True)
            fill.xgroup_create(stream, "late", "$")
        for consumer in ("c1", "c2", "c1", "c2"):
            fill.xreadgroup("g", consumer, {"long": ">"}, count=500)
        fill.xack("long", "g", "3-7", "900-7").xdel("long", "5-7", "2999-7").xadd("short", {"a": 1}).expire(
            "short", 1000
        )
        fill.rpush("list", *[bytes([number]) * 3_000_000 for number in range(4)])
        fill.execute()
    command = [sys.executable, "-m", "agi.core.dht.cli", "load", f"redis://127.0.0.1:{real}/8", "--json"]
    done = subprocess.run(
        [*command, "--connect", ",".join(cluster.addresses)], capture_output=True, check=True, timeout=60
    )
    assert json.loads(done.stdout)["loaded"] == 3
    clients = [redis.Connection(port=port, db=8, socket_timeout=30) for port in (ours, real)]
    for question in (
        "xinfo stream long full", "xinfo stream short full", "xpending long g", "xpending long g - + 5000", "xlen long",
        "xrange long 4 6", "xrevrange long + - count 3", "xreadgroup group g c2 count 3 streams long >",
        "xreadgroup group g c1 streams long 0", "xack long g 1 1-7 2000-7", "xinfo groups long",
        "lrange list 1 2",
    ):  # fmt: skip
        one, other = (answer(client, question.encode().split()) for client in clients)
        assert one == other, question
    assert 900 < redis.Redis(port=ours, db=8).ttl("short") <= 1000
    for client in clients:
        client.disconnect()


def test_large_collections_survive_load_dump_and_load(
    cluster: ClusterOfThreads, ours: int, real: int, tmp_path: Path
) -> None:
    def cli(*words: str) -> bytes:
        command = [sys.executable, "-m", "agi.core.dht.cli", *words, "--connect", ",".join(cluster.addresses)]
        return subprocess.run(command, capture_output=True, check=True, timeout=120).stdout

    def contents(client: redis.Redis) -> list[object]:
        return [client.hgetall("hash"), client.smembers("set"), client.zrange("scores", 0, -1, withscores=True)]

    source, target = (redis.Redis(port=port, db=7, socket_timeout=60) for port in (real, ours))
    source.hset("hash", mapping={number: bytes([number]) * 100_000 for number in range(90)})
    source.sadd("set", *range(5000))
    source.zadd("scores", {str(number): -number for number in range(5000)})
    cli("load", f"redis://127.0.0.1:{real}/7")
    (tmp_path / "backup.jsonl").write_bytes(cli("dump", "resp:db7:"))
    with SyncDHTClient() as native:
        native.connect(cluster.addresses)
        assert [whole.entry.value.startswith(HEADS) for whole in native.iterate_whole("resp:db7:")] == [True] * 3
        assert native.delete_prefix("resp:db7:") == 3
        assert not list(native.iterate_keys("resp:node:resp%3Adb7"))
    cli("load", str(tmp_path / "backup.jsonl"))
    assert contents(target) == contents(source)


def described(port: int) -> dict[bytes, object]:
    """Returns each command's flags and key positions."""
    client = redis.Connection(port=port)
    client.send_command("COMMAND")
    return {name: (sorted(flags), *places) for name, _, flags, *places, _, _, _, _ in client.read_response()}


def test_commands_are_described_as_in_redis(ours: int, real: int) -> None:
    """Redis Cluster clients route commands by this information."""
    found = described(ours)
    wanted = described(real)
    del found[b"sentinel"]  # Redis has this command only in Sentinel mode.
    assert found == {name: wanted[name] for name in found}
    others = {name.decode().upper() for name in wanted if name not in found}
    assert others - LEFT_OUT.keys() == {"PFDEBUG", "PFSELFTEST", "RESTORE-ASKING"}, "say why they are left out"


HEARING = """
    subscribe k+ | subscribe k k k | psubscribe k* | psubscribe k+ | psubscribe *[12] | ssubscribe k | unsubscribe k
    unsubscribe | punsubscribe k* | punsubscribe | sunsubscribe | sunsubscribe k | ping | ping w | get k | subscribe
    echo w | unsubscribe | punsubscribe | sunsubscribe
"""
PUBLISHING = """
    publish k w | publish k w | publish k w | spublish k w | pubsub numpat | pubsub numsub k k | pubsub shardnumsub k
    publish k
"""


class Raw:
    """A connection whose replies are compared byte by byte, because messages come between them."""

    def __init__(self, port: int, protocol: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=20)
        self.turns = 0
        self.say([b"hello", b"%d" % protocol])
        self.heard()  # Each server reports its own name and ids.

    def say(self, words: list[bytes]) -> None:
        self.socket.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words))

    def heard(self) -> bytes:
        """Returns everything received before the reply to a final request."""
        self.turns += 1
        end = b"turn %d" % self.turns
        self.say([b"ping", end])
        data = b""
        while end not in data:
            part = self.socket.recv(65536)
            assert part, data
            data += part
        return data


@pytest.mark.parametrize("protocol", [2, 3])
def test_random_subscribers_receive_the_same_messages(ours: int, real: int, protocol: int) -> None:
    parts = [
        [form.strip() for line in text.splitlines() for form in line.split("|") if form.strip()]
        for text in (HEARING, PUBLISHING)
    ]
    for seed in seeds_for(protocol):
        rng = random.Random(seed)
        pairs = [[Raw(port, protocol) for port in (ours, real)] for _ in range(3)]
        log: list[object] = []
        for _ in range(300):
            pair, forms = rng.choice([(pairs[0], parts[1]), (pairs[1], parts[0]), (pairs[2], parts[0])])
            words = form_of(rng, rng.choice(forms))
            log.append((pairs.index(pair), words))
            for raw in pair:
                raw.say(words)
            for pair in pairs:
                one, other = (raw.heard() for raw in pair)
                if b"pmessage" in other or len(words) == 1:  # Redis does not order patterns or subscriptions.
                    one, other = (b"\r\n".join(sorted(heard.split(b"\r\n"))) for heard in (one, other))
                assert one == other, f"seed {seed}: {log[-6:]}\nours: {one!r}\nRedis: {other!r}"
        for raw in itertools.chain(*pairs):
            raw.socket.close()


def test_wrong_argument_counts_are_refused_as_in_redis(ours: int, real: int) -> None:
    """Covers every command and subcommand of the port, with too few arguments and with one too many."""
    clients = [redis.Connection(port=port, socket_timeout=30) for port in (ours, real)]
    clients[1].send_command("COMMAND")
    known = described(ours)
    different = []
    for command in clients[1].read_response():
        for name, arity, *_ in (command[9] or [command]) if command[0] in known else []:
            if name in (b"zrank", b"zrevrank", b"command|getkeys"):  # Their arity changed in Redis 7.2.
                continue
            words = name.split(b"|")
            for count in (*range(len(words), abs(arity)), *([arity + 1] if arity > 0 else [])):
                clients[0].send_command(*words, *[b"1"] * (count - len(words)))
                try:
                    reply = clients[0].read_response()
                except redis.ResponseError as error:
                    reply = error
                if not re.search("wrong number of arguments|unknown subcommand|not supported", str(reply)):
                    different.append(f"{name.decode()} with {count} words: {reply!s:.60}")
    assert not different, "\n".join(different)
    for question in (b"config set notify-keyspace-events", b"config set notify-keyspace-events A x"):
        one, other = (answer(client, question.split()) for client in clients)
        assert one == other, question
    for client in clients:
        client.disconnect()

"""Lua scripts are atomic and sandboxed."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster
from redis_callers import Caller

from agi.core.dht.client.api.transactions.adapter import AdapterTransaction
from agi.core.dht.errors import AccessDenied
from agi.core.dht.protocol.registers.transaction_terms import KEYS_MAX
from agi.core.dht.redis.commands import scripting
from agi.core.dht.redis.commands.dispatch import run
from agi.core.dht.redis.engine import atomic, executor
from agi.core.dht.redis.engine.listings import Listing
from agi.core.dht.redis.lua import runner
from agi.core.dht.redis.lua.worker import KeyCopy, ScriptRequest
from agi.core.dht.redis.lua.worker import run as run_here
from agi.core.dht.redis.resp.replies import RedisError
from agi.core.dht.transactions.attempt import Attempt
from agi.core.dht.transactions.groups import FUNCTION_S
from agi.core.dht.transactions.key_locks import KeyLocks

pytestmark = pytest.mark.real_time
ADD = "redis.call('set', KEYS[1], (redis.call('get', KEYS[1]) or 0) + ARGV[1]) return redis.call('get', KEYS[1])"
ENDLESS = "while true do pcall(function() while true do end end) end"


def said(text: str, *argv: bytes, stored: bytes | None = None) -> bytes:
    """Runs a script on the key `k` in this process, and returns its reply."""
    return run_here(
        ScriptRequest(text.encode(), [b"k"], list(argv), {"k": KeyCopy(stored)}, "", 1_000, 2, False, {b"k*": []})
    ).reply


@pytest.mark.parametrize(
    ("text", "reply"),
    [
        ("return {1.9, 'x', true, false, {}, nil, 3}", b"*5\r\n:1\r\n$1\r\nx\r\n:1\r\n$-1\r\n*0\r\n"),
        ("return redis.call('hget', KEYS[1], 'f')", b"-WRONGTYPE "),
        ("return type(redis.pcall('hget', KEYS[1], 'f').err)", b"$6\r\nstring"),
        ("return cjson.encode(cjson.decode(ARGV[1]))", b'$24\r\n{"a":[1,null,{"b":1.5}]}'),
        ("return cmsgpack.unpack(cmsgpack.pack({KEYS[1], 2}))", b"*2\r\n$1\r\nk\r\n:2"),
        ("return {cmsgpack.unpack_one(cmsgpack.pack(1, 'b'), 1)}", b"*2\r\n:-1\r\n$1\r\nb\r\n"),
        ("return cjson.encode({1/3, nil, 'a/b'})", b'$30\r\n[0.33333333333333,null,"a\\/b"]'),
        ("return cjson.encode(cjson.decode('[\"' .. string.char(255) .. '\"]'))", b'$5\r\n["\xff"]'),
        ("local _, why = pcall(redis.call, 'hget', KEYS[1], 'f') return why", b"$65\r\nWRONGTYPE "),
        ("return loadstring('return KEYS[1]')()", b"$1\r\nk\r\n"),
        ("return redis.REDIS_VERSION_NUM >= 0x070000 and redis.REDIS_VERSION", b"$5\r\n7."),
        ("local a = {} for i = 1, 7998 do a[i] = 'k' end return redis.call('exists', unpack(a))", b":7998\r\n"),
        ("return setmetatable({5}, {__index = error})", b"*1\r\n:5\r\n"),
        ("return _G", b"*0\r\n"),
        ("return 'bad: ' .. select(2, pcall(cjson.decode, '{x'))", b"$"),
        ("return 'bad: ' .. select(2, pcall(cmsgpack.unpack, '\\146'))", b"$28\r\nbad: Missing bytes in input."),
        ("return cmsgpack.unpack('\\146')", b"-ERR Missing bytes in input."),
        ("return cjson.decode('\"a\\nb\"')", b"$3\r\na\nb"),
        ("for name, run in pairs(math) do if name == 'floor' then return run(2.5) end end", b":2"),
        ("return redis.status_reply('a\\r\\n+b\\255')", b"+a  +b\xff\r\n"),
        (
            "return {redis.call('scan', 0, 'match', 'k*', 'type', 'hash')[2], "
            "redis.call('scan', 0, 'match', 'k*', 'type', 'STRING')[2]}",
            b"*2\r\n*0\r\n*1\r\n$1\r\nk\r\n",
        ),
        ("return {bit.band(12, 10), bit.tohex(-1), bit.arshift(-8, 1)}", b"*3\r\n:8\r\n$8\r\nffffffff\r\n:-4"),
        ("return type(os.clock())", b"$6\r\nnumber"),
        ("return redis.error_reply('')", b"-ERR\r\n"),
        ("return redis.sha1hex()", b"-ERR wrong number of arguments"),
        ("x = 1", b"-ERR user_script:1: Attempt to modify a readonly table"),
        ("redis.call = nil", b"-ERR user_script:1: Attempt to modify a readonly table"),
        ("return redis.call('scan', 0, 'match', 'k*', 'count', 5)", b"*2\r\n$1\r\n0\r\n*1\r\n$1\r\nk\r\n"),
        ("return io.open('/etc/passwd')", b"-ERR user_script:1: Script attempted to access nonexistent global"),
        ("return redis.call.__globals__", b"-ERR user_script:1: attempt to index"),
        ("return cjson.null.__class__", b"-ERR "),
        ("local sum = 0 for n = 1, 12000000 do sum = sum + n end return 1", b":1\r\n"),
        ("if not redis.call('get', 'not loaded') then while true do end end", b"-ERR the trial run has ended"),
        ("return string.rep('x', 1e8)", b"-ERR not enough memory: a script may use at most 64 MiB"),
        ("\x1bLua", b"-ERR Error compiling script"),
        ("return redis.call('swapdb', 0, 1)", b"-ERR 'swapdb' cannot run in a script here"),
        ("local t = {} t[1] = t return t", b"-ERR reached lua stack limit"),
    ],
)
def test_scripts_reply_as_in_redis_and_are_sandboxed(text: str, reply: bytes) -> None:
    assert said(text, b'{"a":[1,null,{"b":1.5}]}', stored=b"text").startswith(reply)


def test_scripts_share_no_state() -> None:
    said("getmetatable('').__index = nil")
    assert said("return redis.call('get', KEYS[1]) .. ('y'):rep(2)", stored=b"x") == b"$3\r\nxyy\r\n"


async def scripted(caller: Caller, *words: str) -> Any:
    return await run(caller.session, words[0], [word.encode() for word in words])


async def test_script_is_atomic_across_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executor, "STEP_S", 60.0)
    async with Cluster(3) as cluster:
        callers = [Caller(await cluster.client(host=f"host{i}")) for i in range(2)]
        await callers[0]("SET n 0 PX 100000")
        await asyncio.gather(*(scripted(caller, "EVAL", ADD, "1", "n", "2") for caller in callers for _ in range(10)))
        assert await callers[0]("GET n") == b"40"
        assert await callers[0]("TTL n") == -1
        assert await scripted(callers[0], "EVAL", "return redis.call('get', 'n')", "0") == b"$2\r\n40\r\n"
        lists = "redis.call('set', 'new', 1) redis.call('del', 'n') return redis.call('keys', 'n*')"
        assert await scripted(callers[0], "EVAL", lists, "1", "new") == b"*1\r\n$3\r\nnew\r\n"
        await callers[0]("SET n 40")
        failed = await scripted(callers[0], "EVAL", "redis.call('del', KEYS[1]) error('no')", "1", "n")
        assert failed.startswith(b"-ERR")
        assert await callers[0]("GET n") == b"40"
        await callers[0]("SUBSCRIBE news")
        for last in ("error('no')", "return redis.call('get', 'n')"):  # The second script is re-run to load its key.
            await scripted(callers[0], "EVAL", f"redis.call('publish', 'news', ARGV[1]) {last}", "0", last)
        assert [heard.split(b"\r\n")[-2] for heard in callers[0].heard] == [last.encode()]
        for caller in callers:
            await caller.session.port.scripts.close()


async def test_a_script_lists_the_keys_of_its_transaction_in_its_database() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        for command in ("SET old 1", "MULTI", "DEL old", "SET new 1", "SELECT 1", "SET other 1", "SELECT 0"):
            await ask(command)
        await ask("EVAL return(redis.call('keys','*')) 0")
        assert (await ask("EXEC"))[-1] == b"*1\r\n$3\r\nnew\r\n"
        await ask.session.port.scripts.close()


PROMOTE = """
local due = redis.call('zrangebyscore', KEYS[1], 0, 1000)
for _, job in ipairs(due) do redis.call('hincrby', 'job:' .. job, 'runs', 1) redis.call('lpush', KEYS[2], job) end
redis.call('zrem', KEYS[1], unpack(due))
return redis.call('incr', 'undeclared') and #due
"""


def count_runs(monkeypatch: pytest.MonkeyPatch, caller: Caller) -> list[ScriptRequest]:
    scripts = caller.session.port.scripts
    runs = []
    run_script = scripts.run
    monkeypatch.setattr(scripts, "run", lambda work, *more: runs.append(work) or run_script(work, *more))
    return runs


async def test_script_discovers_its_keys_in_one_trial_run_and_remembers_them(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        runs = count_runs(monkeypatch, ask)
        counts = []
        for _ in range(5):
            runs.clear()
            await scripted(ask, "EVAL", "for i = 1, 20 do redis.call('incr', KEYS[1] .. i) end", "1", "k")
            counts.append(len(runs))
        assert counts == [2, 2, 2, 1, 1]
        assert await ask("MGET k1 k20") == [b"5", b"5"]
        await ask.session.port.scripts.close()


ADMIT = """
for _ = 1, ARGV[1] do
  local job
  repeat job = redis.call('zpopmin', KEYS[1])[1]
  until not job or redis.call('exists', 'job:' .. job) == 1 and redis.call('exists', 'owner:' .. job) == 1
  if job then redis.call('rpush', 'admitted', job) end
end
return redis.call('llen', 'admitted')
"""
"""Like RQ's rate limit, it skips deleted jobs. To a trial run, all jobs look deleted."""


@pytest.mark.parametrize(("deleted", "admitted"), [(0, 1), (0, 5), (40, 1)])
async def test_a_script_that_skips_absent_keys_does_not_read_its_backlog(monkeypatch, deleted, admitted):
    async def keys_read(ask: Caller, waiting: int) -> int:
        await ask("ZADD waiting " + " ".join(f"{job} {job}" for job in range(waiting)))
        await ask("MSET " + " ".join(f"job:{job} 1 owner:{job} 1" for job in range(deleted, deleted + 50)))
        runs = count_runs(monkeypatch, ask)
        assert await scripted(ask, "EVAL", ADMIT, "1", "waiting", str(admitted)) == b":%d\r\n" % admitted
        assert await ask("LRANGE admitted 0 -1") == [b"%d" % (deleted + job) for job in range(admitted)]
        assert await ask("ZCARD waiting") == waiting - deleted - admitted
        return len(runs[-1].copies)

    counts = []
    for waiting in (2000, 4000):
        async with Cluster(1, factor=1) as cluster:
            ask = Caller(await cluster.client())
            counts.append(await keys_read(ask, waiting))
            await ask.session.port.scripts.close()
    assert counts[0] == counts[1]
    assert deleted or counts[0] <= KEYS_MAX  # It needs no bulk transaction.


async def test_a_script_discovers_many_keys_in_few_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    text = "local found = 0 for i = 1, 2000 do found = found + redis.call('exists', 'k' .. i) end return found"
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask("MSET k1 1 k33 1 k2000 1")
        runs = count_runs(monkeypatch, ask)
        assert await scripted(ask, "EVAL", text, "0") == b":3\r\n"
        assert len(runs) <= 4
        await ask.session.port.scripts.close()


RECOVER = """
for _, worker in ipairs(redis.call('smembers', KEYS[1])) do
  redis.call('del', 'acks:' .. worker .. ':a')
  if #redis.call('keys', 'acks:' .. worker .. ':*') == 0 then redis.call('srem', KEYS[1], worker) end
end
return redis.call('scard', KEYS[1])
"""
"""Like Dramatiq's recovery of the messages of dead workers."""


@pytest.mark.parametrize("workers", [1, 10, 300])
async def test_the_runs_of_a_script_do_not_grow_with_its_patterns(monkeypatch, workers):
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        for worker in range(workers):
            await ask(f"SADD dead {worker}")
            await ask(f"SET acks:{worker}:a 1")
        await ask("SET acks:0:b 1")
        runs = count_runs(monkeypatch, ask)

        assert await scripted(ask, "EVAL", RECOVER, "1", "dead") == b":1\r\n"

        assert len(runs) <= 16
        assert await ask("KEYS acks:*") == [b"acks:0:b"]
        await ask.session.port.scripts.close()


async def test_a_search_that_stops_early_lists_few_further_patterns(monkeypatch):
    script = "for i = 1, 5000 do local keys = redis.call('keys', i .. ':*'); if #keys > 0 then return keys[1] end end"
    read = Listing.read
    listed = []

    async def counted(listing):
        listed.append(listing)
        return await read(listing)

    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask("SET 4:x 1")
        monkeypatch.setattr(Listing, "read", counted)

        assert await scripted(ask, "EVAL", script, "0") == b"$3\r\n4:x\r\n"

        assert len(listed) <= 40
        await ask.session.port.scripts.close()


@pytest.mark.parametrize("may_list_all", [True, False])
async def test_a_pattern_that_only_a_trial_run_lists_has_no_effect(monkeypatch, may_list_all):
    script = """
    for _, name in ipairs({'a', 'b', 'c'}) do
      if #redis.call('keys', name .. '*') == 0 then return redis.call('keys', '*') end
    end
    return redis.call('set', 'new', 1)
    """
    read = Listing.read
    is_current = Listing.is_current
    listed = []
    validated = []

    async def read_if_permitted(listing):
        listed.append(listing._pattern)
        if listing._pattern == b"*" and not may_list_all:
            raise AccessDenied("not this")
        return await read(listing)

    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask("MSET a 1 b 1 c 1")
        monkeypatch.setattr(Listing, "read", read_if_permitted)
        monkeypatch.setattr(Listing, "is_current", lambda it, *more: validated.append(it) or is_current(it, *more))

        assert await scripted(ask, "EVAL", script, "0") == b"+OK\r\n"

        assert b"*" in listed
        assert {each._pattern for each in validated} == {b"a*", b"b*", b"c*"}
        await ask.session.port.scripts.close()


@pytest.mark.parametrize("size", [100, 3000], ids=["small", "tree"])
async def test_reruns_of_a_script_draw_the_same_members(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    text = "local ids = redis.call(ARGV[1], KEYS[1], 9) for i = 1, 9 do redis.call('incr', ids[i]) end return ids"
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask("SADD ready " + " ".join(f"job{number:08}" for number in range(size)))
        runs = count_runs(monkeypatch, ask)
        replies = {await scripted(ask, "EVAL", text, "1", "ready", name) for name in ("srandmember",) * 2 + ("spop",)}
        await ask.session.port.scripts.close()
        assert len(replies) == 3
        assert len(runs) == 6


async def test_time_ascends_in_the_order_in_which_scripts_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(atomic, "STEP_S", 60.0)
    text = "local t = redis.call('time') for i = 1, 2 do redis.call('rpush', KEYS[i], t[1] * 1e6 + t[2]) end"
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await asyncio.gather(*(scripted(ask, "EVAL", text, "2", "a", "b") for _ in range(12)))
        await ask.session.port.scripts.close()
        times = [int(each) for each in await ask("LRANGE a 0 -1")]
        assert len(times) == 12
        assert times == sorted(set(times))
        assert any(each % 1000 for each in times)


async def test_a_script_with_an_invalid_message_writes_nothing() -> None:
    text = "redis.call('incr', KEYS[1]) redis.call('publish', ('c'):rep(ARGV[1]), ('m'):rep(ARGV[2]))"
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        for channel, message in ((1, 9 << 20), (2000, 1)):
            with pytest.raises(RedisError, match=r"at most 8 MiB|too long"):
                await scripted(ask, "EVAL", text, "1", "n", str(channel), str(message))
        await ask.session.port.scripts.close()
        assert await ask("GET n") is None


async def test_a_script_that_fails_on_absent_keys_is_not_rerun_for_each(monkeypatch: pytest.MonkeyPatch) -> None:
    async def guarded(tx: AdapterTransaction, keys: list[str]) -> Any:
        if "k301" in keys:
            raise AccessDenied("this user may not read the key")
        return await read_ahead(tx, keys)

    read_ahead = AdapterTransaction.read_ahead
    monkeypatch.setattr(AdapterTransaction, "read_ahead", guarded)
    monkeypatch.setattr(atomic, "STEP_S", 60.0)
    for module in (atomic, scripting):
        monkeypatch.setattr(module, "KEYS_MAX", 4)
    text = "for i = 1, ARGV[1] do redis.call('set', 'sum', redis.call('get', 'sum') + redis.call('get', 'k' .. i)) end"
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask("MSET sum 0 " + " ".join(f"k{number} {number}" for number in range(1, 301)))
        runs = count_runs(monkeypatch, ask)
        await scripted(ask, "EVAL", text, "0", "300")
        assert len(runs) < 12
        assert await ask("GET sum") == b"45150"
        with pytest.raises(AccessDenied):
            await scripted(ask, "EVAL", text, "0", "301")
        assert await scripted(ask, "EVAL", "return redis.call('get', 'sum')", "0") == b"$5\r\n45150\r\n"
        await ask.session.port.scripts.close()


async def test_a_key_that_only_the_trial_run_uses_need_not_be_readable(monkeypatch: pytest.MonkeyPatch) -> None:
    async def guarded(tx: AdapterTransaction, keys: list[str]) -> Any:
        if "secret" in keys:
            raise AccessDenied("this user may not read the key")
        return await read_ahead(tx, keys)

    read_ahead = AdapterTransaction.read_ahead
    monkeypatch.setattr(AdapterTransaction, "read_ahead", guarded)
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        text = "return redis.call('get', 'k') or redis.call('get', 'secret')"
        with pytest.raises(AccessDenied):
            await scripted(ask, "EVAL", text, "0")
        await ask("SET k v")
        assert await scripted(ask, "EVAL", text, "0") == b"$1\r\nv\r\n"
        await ask.session.port.scripts.close()


async def test_script_with_many_keys_commits_beside_a_busy_producer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executor, "STEP_S", 60.0)
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        producer = Caller(await cluster.client(host="other"))
        jobs = [f"{number}{'x' * 60}" for number in range(300)]
        await ask("ZADD delayed " + " ".join(f"1 {job}" for job in jobs))
        runs = count_runs(monkeypatch, ask)
        added = 0
        promoting = asyncio.create_task(scripted(ask, "EVAL", PROMOTE, "2", "delayed", "wait"))
        while not promoting.done():
            await producer("LPUSH wait new")
            await producer("INCR undeclared")
            added += 1
        assert await promoting == b":300\r\n"
        assert len(runs) < 20
        assert await ask("LLEN wait") == 300 + added
        assert await ask("GET undeclared") == b"%d" % (added + 1)
        assert {await ask(f"HGET job:{job} runs") for job in jobs} == {b"1"}
        assert await ask("EXISTS delayed") == 0
        monkeypatch.setattr(atomic, "BULK_KEYS_MAX", 150)
        with pytest.raises(RedisError, match=r"at most 150 keys .* nothing was written"):
            await scripted(ask, "EVAL", "for i = 1, 151 do redis.call('set', i, i) end", "0")
        await ask.session.port.scripts.close()


@pytest.mark.parametrize("declared", [["0"], ["1", "k1"]])
async def test_readers_do_not_abort_a_script_that_commits_slowly(
    monkeypatch: pytest.MonkeyPatch, declared: list[str]
) -> None:
    """Its heartbeats are as late as on a busy machine, and its commit takes longer than the gap between them."""
    beat = KeyLocks._beat
    write_intents = Attempt._write_intents
    commits = []

    async def late_beat(locks: KeyLocks) -> None:
        await beat(locks)
        beaten.set()
        await asyncio.sleep(0.7)

    async def slow_intents(attempt: Attempt, keys: list[bytes], written: Any) -> None:
        await write_intents(attempt, keys, written)
        if b"k2" in keys:
            commits.append(attempt)
            await asyncio.wait_for(beaten.wait(), 30)
            reading.set()
            await asyncio.sleep(1.3)

    beaten = asyncio.Event()
    reading = asyncio.Event()
    monkeypatch.setattr("agi.core.dht.transactions.attempt.ONE_ROUND_KEYS", 0)
    monkeypatch.setattr(KeyLocks, "_beat", late_beat)
    monkeypatch.setattr(Attempt, "_write_intents", slow_intents)
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        reader = await cluster.client(host="other")
        script = "for i = 1, 140 do redis.call('incr', 'k' .. i) end"
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(scripted(ask, "EVAL", script, *declared))
            await reading.wait()
            assert await reader.get("k2", timeout=60) == b"1"
        assert len(commits) == 1
        assert await ask("MGET k1 k140") == [b"1", b"1"]
        await ask.session.port.scripts.close()


async def test_scripts_share_commits_although_the_worker_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    async def slow(*args: Any) -> Any:
        await asyncio.sleep(1.2 * FUNCTION_S)
        return await run_script(*args)

    run_script = runner.Scripts.run
    text = "redis.call('incr', KEYS[1]) return redis.call('incr', KEYS[2])"
    monkeypatch.setattr(runner.Scripts, "run", slow)
    monkeypatch.setattr(atomic, "STEP_S", 60.0)
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        replies = await asyncio.gather(*(scripted(ask, "EVAL", text, "2", "a", "b") for _ in range(8)))
        await ask.session.port.scripts.close()
        assert sorted(replies) == [b":%d\r\n" % number for number in range(1, 9)]
        assert ask.client._steps.groups.combined


async def test_script_load_reports_compile_errors() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        wrong = await scripted(ask, "SCRIPT", "LOAD", "return (")
        assert wrong.startswith(b"-ERR Error compiling script")
        assert await scripted(ask, "SCRIPT", "EXISTS", "x" * 40) == [0]
        sha = await scripted(ask, "SCRIPT", "LOAD", "#!lua flags=no-writes\nreturn redis.call(ARGV[1], KEYS[1])")
        assert await scripted(ask, "EVALSHA", sha.decode(), "1", "k", "get") == b"$-1\r\n"
        refused = await scripted(ask, "EVALSHA", sha.decode(), "1", "k", "incr")
        assert refused.startswith(b"-ERR Write commands are not allowed")
        for head in ("#!python", "#!lua flags=fast", "#!lua x=y"):
            with pytest.raises(RedisError, match="shebang"):
                await scripted(ask, "EVAL", f"{head}\nreturn 1", "0")
        await ask.session.port.scripts.close()


@pytest.mark.linux
async def test_endless_script_is_killed_and_others_still_run(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        scripts = ask.session.port.scripts
        sha = (await scripted(ask, "SCRIPT", "LOAD", ADD)).decode()
        assert await scripted(ask, "EVALSHA", sha, "1", "n", "1") == b"$1\r\n1\r\n"
        process = scripts._process
        assert process is not None
        place = Path(f"/proc/{process.pid}")
        assert {each.name for each in (place / "fd").iterdir()} == {"0", "1", "2"}
        assert any(
            line.split()[:5] == ["Max", "open", "files", "0", "0"]
            for line in (place / "limits").read_text().splitlines()
        )
        with monkeypatch.context() as hurried:
            hurried.setattr(runner, "SCRIPT_S", 0.5)
            with pytest.raises(RedisError, match="nothing was written"):
                await scripted(ask, "EVAL", f"redis.call('del', KEYS[1]) {ENDLESS}", "1", "n")
        assert process.returncode is not None
        assert await scripted(ask, "EVALSHA", sha, "1", "n", "1") == b"$1\r\n2\r\n"
        with monkeypatch.context() as broken:
            broken.setattr(runner, "MODULE", "agi.core.dht.redis.none")
            await scripts.close()
            with pytest.raises(RedisError, match="did not start"):
                await scripted(ask, "EVALSHA", sha, "1", "n", "1")
        await scripted(ask, "SCRIPT", "FLUSH")
        with pytest.raises(RedisError, match="NOSCRIPT"):
            await scripted(ask, "EVALSHA", sha, "1", "n", "1")
        await scripts.close()


def test_script_cache_evicts_the_least_recently_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "TEXTS_BYTES_MAX", 25)
    scripts = runner.Scripts()
    first = scripts.add(b"1" * 10)
    second = scripts.add(b"2" * 10)
    assert scripts.get(first) is not None
    third = scripts.add(b"3" * 10)
    assert [scripts.get(name) is None for name in (first, second, third)] == [False, True, False]


def test_random_numbers_differ_between_calls_but_not_between_reruns() -> None:
    def draw(seed: int) -> bytes:
        said("math.randomseed(1)")  # As in a new worker.
        work = ScriptRequest(b"return math.random(1e9)", [], [], {}, "", 0, 2, False, seed=seed)
        reply = run_here(work).reply
        assert run_here(work).reply == reply
        return reply

    assert draw(1) != draw(2)

"""Every public call works on a chunked value as a whole, or refuses it. None shows its manifest."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
from cluster import WAIT_S, Cluster, ThreadedCluster
from node.console_support import _ask, _console
from node.served import failure, serving
from redis_callers import Caller
from waiting import HANG_S
from wine import large_grpc_messages

from agi.core.dht import (
    BatchError,
    DHTClient,
    InvalidRequest,
    InvalidValue,
    NotACounter,
    StorageCorrupt,
    SyncCache,
    SyncDHTClient,
    SyncTransaction,
    TimedOut,
    Unavailable,
    VersionConflict,
)
from agi.core.dht.client.api import large_values, scan
from agi.core.dht.client.api.base import core_of
from agi.core.dht.parts import large
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.redis.resp.replies import RedisError
from agi.core.dht.types import VALUE_BYTES_MAX
from lab.chunked import delete_chunked, put_chunked

KEY = "v:k"
OLD = random.Random(0).randbytes(VALUE_BYTES_MAX + 5)
NEW = OLD[::-1]
SHORT = OLD[:5000]
"""A value that `put_chunked` splits once the fixture `small_chunks` is in use."""

FOR_OPERATORS = (".api.admin.membership", ".api.admin.repair", ".api.admin.snapshots", ".api.admin.status")
WITHOUT_VALUES = {
    *("open", "connect", "close", "config", "ring", "on_member_status"),
    *("lock", "try_lock", "lock_status", "semaphore", "barrier", "all_gather", "queues", "stream", "rate_limit"),
}
CHECKS: dict[str, Callable[[SyncDHTClient], None]] = {}
"""The check of each public call. It starts with OLD under KEY."""


def checks(names: str) -> Callable[[Callable[[SyncDHTClient], None]], None]:
    return lambda check: CHECKS.update(dict.fromkeys(names.split(), check))


@checks("wait_for")
def _(client: SyncDHTClient) -> None:
    assert client.wait_for(KEY) == OLD


def same(found: object, wanted: object) -> bool:
    """Compares in a function, because pytest would take minutes to describe a difference."""
    return found == wanted


@checks("get get_entry get_many get_entries exists open_reader")
def _reads(client: SyncDHTClient) -> None:
    assert same(client.get(KEY), OLD)
    assert same(client.get(KEY, consistency="linearizable"), OLD)
    assert client.exists(KEY)
    assert same(client.get_many([KEY, "none"]), {KEY: OLD, "none": None})
    entry = client.get_entry(KEY)
    reader = client.open_reader(KEY)
    assert entry
    assert same(entry.value, OLD)
    assert same(client.get_entries([KEY]), {KEY: entry})
    assert reader
    assert reader.version == entry.version
    assert reader.read(offset=len(OLD) - 9) == OLD[-9:]
    with client.lock("l") as lock:
        assert same(client.get(KEY, fence=lock), OLD)


@checks("scan iterate iterate_entries iterate_keys iterate_whole count_keys")
def _scans(client: SyncDHTClient) -> None:
    client.put_many({"v:a": b"1", "v:z": b"2"})
    wanted = [("v:a", b"1"), (KEY, OLD), ("v:z", b"2")]
    assert same(client.scan("v:"), wanted)
    assert client.count_keys("v:") == len(wanted)
    assert same(list(client.iterate("v:", reverse=True)), wanted[::-1])
    assert same([(entry.key, entry.value) for entry in client.iterate_entries("v:")], wanted)
    assert same([(each.entry.key, each.entry.value) for each in client.iterate_whole("v:")], wanted)
    assert list(client.iterate_keys("v:")) == ["v:a", KEY, "v:z"]


@checks("put put_many open_writer")
def _writes(client: SyncDHTClient) -> None:
    version = client.put(KEY, NEW, ttl_seconds=60)
    for refused in ({"if_absent": True}, {"if_version": version - 1}):
        with pytest.raises(VersionConflict):
            client.put(KEY, OLD, **refused)
    before = client.get_entry(KEY)
    assert before
    assert before.version == version
    assert same(before.value, NEW)
    client.put(KEY, memoryview(OLD), if_version=version, keep_ttl=True)  # type: ignore[arg-type]
    after = client.get_entry(KEY)
    assert after
    assert after.expires_ms == before.expires_ms
    assert same(after.value, OLD)
    with pytest.raises(InvalidValue):
        client.put_many({KEY: NEW, "v:a": "text"})  # type: ignore[dict-item]
    assert same(client.get(KEY), OLD)
    versions = client.put_many({KEY: NEW, "v:a": b"1"})
    assert list(versions) == [KEY, "v:a"]
    assert all(versions.values())
    assert same(client.get_many(versions), {KEY: NEW, "v:a": b"1"})
    with client.open_writer(KEY, if_version=versions[KEY]) as writer:
        writer.write(OLD[: 2 << 20])
    put_chunked(client, "v:a", OLD[: 2 << 20])
    assert same(client.get(KEY), OLD[: 2 << 20])
    assert same(client.get("v:a"), OLD[: 2 << 20])
    assert len(list(client.iterate_keys("large:"))) == 4


@checks("update compare_and_set incr touch")
def _changes(client: SyncDHTClient) -> None:
    assert client.touch(KEY, 60)
    before = client.get_entry(KEY)
    assert before
    assert before.expires_ms
    assert same(client.update(KEY, lambda value: value and value[::-1], keep_ttl=True), NEW)
    after = client.get_entry(KEY)
    assert after
    assert after.expires_ms == before.expires_ms
    assert same(after.value, NEW)
    with pytest.raises(NotACounter):
        client.incr(KEY)
    for expected in (OLD, b"short"):
        with pytest.raises(VersionConflict) as refused:
            client.compare_and_set(KEY, expected, b"1")
        assert refused.value.version == after.version
    client.compare_and_set(KEY, NEW, b"1")
    assert client.get(KEY) == b"1"
    assert not list(client.iterate_keys("large:"))
    client.update(KEY, lambda value: OLD + (value or b""))
    assert same(client.get(KEY), OLD + b"1")
    assert client.update(KEY, lambda value: None) is None
    assert not list(client.iterate_keys())


@checks("delete delete_many delete_prefix")
def _deletes(client: SyncDHTClient) -> None:
    assert client.delete_prefix("v:") == 1
    assert not list(client.iterate_keys())
    for delete in (client.delete, lambda key: client.delete_many([key])[key], partial(delete_chunked, client)):
        put_chunked(client, KEY, OLD[: 2 << 20])
        assert delete(KEY)
        assert client.get(KEY) is None


@checks("transact " + " ".join(f"SyncTransaction.{name}" for name in ("get", "get_many", "put", "delete", "expect")))
def _transactions(client: SyncDHTClient) -> None:
    for refused in (lambda tx: tx.get(KEY), lambda tx: tx.get_many([KEY]), lambda tx: tx.put(KEY, NEW)):
        with pytest.raises(InvalidRequest, match=f"in chunks|{VALUE_BYTES_MAX} bytes"):
            client.transact(refused)
    reader = client.open_reader(KEY)
    assert reader
    client.transact(lambda tx: (tx.expect(KEY, reader.version), tx.delete(KEY)))
    assert client.get(KEY) is None


@checks("watch copy cache SyncCache.get SyncCache.get_many SyncCache.close")
def _followers(client: SyncDHTClient) -> None:
    with client.watch(KEY) as watch, client.copy("") as copy, client.cache("") as cache:
        assert same(watch.next(WAIT_S).value, OLD)
        assert watch.next(WAIT_S).complete
        assert same(dict(copy), {KEY: OLD})
        assert same(cache.get(KEY), OLD)
        version = client.put(KEY, NEW)
        copy.catch_up(WAIT_S)
        assert same(watch.next(WAIT_S), (KEY, NEW, version, False))
        assert same(dict(copy), {KEY: NEW})
        assert same(cache.get_many([KEY]), {KEY: NEW})


@checks("map")
def _views(client: SyncDHTClient) -> None:
    view = client.map("v:")
    assert same(view.setdefault("k", b""), OLD)
    view["k"] = NEW
    assert same(view.popitem(), ("k", NEW))
    assert not list(client.iterate_keys())
    view = client.map()
    items = {"a": b"1", "large:q": b"2", KEY: OLD}
    view.update(items)
    with client.open_writer("unfinished") as writer:
        writer.write(bytes(17 << 20))
        assert list(view) == list(items)
        assert same(dict(view.items()), items)
        assert len(client.map("large:")) == 1
        assert same([view.popitem() for _ in items], list(items.items()))
        assert not view


@checks("queue collection drop_collection")
def _features(client: SyncDHTClient) -> None:
    with pytest.raises(InvalidValue, match="job body must be at most"):
        client.queue("q").add(OLD)
    items = client.collection("c:", dims=1)
    client.put("c:a", items.packed([1], OLD))
    assert items.update_fields("a", {"n": 1})
    assert same([hit.value for hit in items.search([1], where={"n": 1})], [OLD])
    assert client.drop_collection("c:")
    assert len(list(client.iterate_keys("large:"))) == 9


def test_every_public_call_has_a_check() -> None:
    for_operators = [base for base in DHTClient.__mro__ if base.__module__.endswith(FOR_OPERATORS)]
    names = set(dir(SyncDHTClient)).difference(*map(vars, for_operators))
    names |= {f"{kind.__name__}.{name}" for kind in (SyncTransaction, SyncCache) for name in dir(kind)}
    public = {name for name in names if not name.rpartition(".")[2].startswith("_")}
    assert public - WITHOUT_VALUES == set(CHECKS), "each call needs a check with a large value in this file"


@pytest.fixture
def client() -> Iterator[SyncDHTClient]:
    nodes = ThreadedCluster(1)
    with nodes.client(timeout=WAIT_S) as client:
        yield client
    nodes.stop()


@pytest.mark.real_time
@pytest.mark.parametrize("check", dict.fromkeys(CHECKS.values()))
def test_calls_take_and_return_whole_values(client: SyncDHTClient, check: Callable[[SyncDHTClient], None]) -> None:
    client.put(KEY, OLD)
    check(client)


@pytest.fixture
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_values, "CHUNK_BYTES", 1000)


async def expiries(client: DHTClient, key: str = KEY) -> list[float]:
    """Returns when a key expires, and then each chunk."""
    entries = [await core_of(client).read_entry(key, None, None), *[e async for e in client.iterate_entries("large:")]]
    return [entry.expires_ms or float("inf") for entry in entries if entry]


@pytest.mark.usefixtures("small_chunks")
@pytest.mark.parametrize("key", [KEY, "k" * 1000])
async def test_chunks_outlive_their_value_whatever_touch_does(key: str) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client(host="other")
        ids = set()
        await put_chunked(client, key, SHORT, ttl_seconds=100)
        for ttls in ((50,), (1000,), (5000, 2000, 3000), (None,), (10,)):
            assert all(await asyncio.gather(*((client, other)[n % 2].touch(key, ttl) for n, ttl in enumerate(ttls))))
            value, *chunks = await expiries(client, key)
            assert len(chunks) == (5 if large.is_collectable(key) else 6), "a long key has an owner record"
            assert min(chunks) >= value
            assert await client.get(key) == SHORT
            assert any(
                value - core_of(client).time.version_ms() == pytest.approx((ttl or value) * 1000, abs=9000)
                for ttl in ttls
            )
            ids.add((await client.scan("large:", 1))[0].key)
            if not large.is_collectable(key) and ttls[0] in (1000, 5000):
                assert max(chunks) < float("inf"), "the nodes would be slow to collect these chunks"
        assert len(ids) == 2 or not large.is_collectable(key), "only the first extension copies the value"


@pytest.mark.usefixtures("small_chunks")
async def test_a_value_does_not_expire_while_touch_copies_it(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        read = large.read_range
        await put_chunked(client, KEY, SHORT, ttl_seconds=20)

        async def slowly(*given: Any) -> bytes | None:
            cluster.clocks[0].ahead_ms = 30_000
            return await read(*given)

        monkeypatch.setattr(large, "read_range", slowly)
        assert await client.touch(KEY, 3600)
        assert await client.get(KEY) == SHORT


@pytest.mark.usefixtures("small_chunks")
async def test_concurrent_updates_of_a_chunked_value_are_all_applied(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("large_values", "conditional"):
        monkeypatch.setattr(f"agi.core.dht.client.api.{module}.is_oversized", lambda value: len(value or b"") > 1000)
    async with Cluster(3) as cluster:
        clients = [await cluster.client(timeout=WAIT_S), await cluster.client(host="other", timeout=WAIT_S)]
        await put_chunked(clients[0], KEY, SHORT)
        await asyncio.gather(*(clients[n % 2].update(KEY, lambda value, n=n: value + b"%d" % n) for n in range(6)))
        value = await clients[0].get(KEY)
        assert value
        assert value.startswith(SHORT)
        assert sorted(value[5000:]) == list(b"012345")
        assert len(await expiries(clients[0])) == 7
        calls = list[bytes]()
        await asyncio.gather(*(clients[0].update(KEY, lambda old: calls.append(old) or old + b"x") for _ in range(8)))
        assert calls == [value + b"x" * n for n in range(8)], "one client's updates must not compete"


@pytest.mark.usefixtures("small_chunks")
async def test_calls_queued_behind_a_failing_update_time_out_with_it() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        values = large_values.LargeValues(client)
        attempts = list[int]()

        async def attempt(*_: object) -> None:
            attempts.append(1)
            await asyncio.sleep(0.05)
            raise Unavailable("no answer")

        first = values._retry_on_conflict(KEY, values.write_terms(KEY, None, WAIT_S), attempt)
        others = [values._retry_on_conflict(KEY, values.write_terms(KEY, None, 0.01), attempt) for _ in range(3)]
        errors = await asyncio.gather(first, *others, return_exceptions=True)
        assert len(attempts) == 1
        assert [type(error) for error in errors] == [Unavailable] + [TimedOut] * 3


async def test_a_value_may_start_like_a_manifest() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        manifest = large.packed(large.LargeHead(5, 1, "0" * 16))
        for value in (large.MARK, large.MARK + b"x", large.packed(large.LargeHead(5, 0, "0" * 16))):
            await client.put(KEY, value, ttl_seconds=100)
            assert await client.touch(KEY, 200)
            assert await client.scan() == [(KEY, value)]
            reader = await client.open_reader(KEY)
            assert reader
            assert await reader.read() == value
            async with client.watch(KEY) as watch:
                assert (await watch.next(WAIT_S)).value == value
            await client.compare_and_set(KEY, value, b"plain")
        for value in (manifest, manifest + b"!", manifest):
            await client.update(KEY, lambda _, value=value: value)
            assert await client.get(KEY) == value


async def test_an_inline_manifest_that_an_earlier_version_stored_is_a_value_too() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client(once=["v:"])
        await client.put(KEY, large.packed(large.LargeHead(3, 1 << 20, small=b"old")), ttl_seconds=50)
        assert await client.touch(KEY, 100)
        assert await client.get(KEY) == await client.get(KEY) == b"old"
        await client.compare_and_set(KEY, b"old", b"new")
        assert await client.get(KEY, consistency="linearizable") == b"new"


@pytest.mark.usefixtures("small_chunks")
async def test_scans_and_watches_hold_few_values_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.parts.reassembly.BATCH_BYTES_MAX", 4000)
    monkeypatch.setattr("agi.core.dht.watch.inbox.READY_BYTES_MAX", 9000)
    monkeypatch.setattr(scan, "VALUE_BYTES_MAX", 1000)
    monkeypatch.setattr(scan, "LARGE_VALUES_BYTES_MAX", 12_000)
    read = large.read_range
    reads = list[Any]()
    monkeypatch.setattr(large, "read_range", lambda *given: reads.append(given) or read(*given))
    async with Cluster(1) as cluster:
        client = await cluster.client()
        for n in range(8):
            await put_chunked(client, f"v:{n}", SHORT)
        async for key, value in client.iterate("v:"):
            assert value == SHORT
            assert len(reads) == int(key[2:]) + 1
        assert len(await client.scan("v:", 2)) == 2
        reads.clear()
        with pytest.raises(InvalidRequest, match="found 15000: use iterate"):
            await client.scan("v:", 3)
        assert not reads
        async with client.watch(prefix="v:") as watch:
            for taken in range(1, 9):
                assert (await watch.next(WAIT_S)).value == SHORT
                await asyncio.sleep(0.005)
                assert len(reads) <= taken + 3


@pytest.mark.usefixtures("small_chunks")
async def test_value_with_missing_chunks_raises_but_can_be_overwritten() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        await put_chunked(client, KEY, SHORT)
        await client.delete((await client.scan("large:", 1))[0].key)
        async with client.watch(KEY) as watch:
            for read in (client.get(KEY), client.scan("v:"), client.update(KEY, lambda value: value), watch.next()):
                with pytest.raises(StorageCorrupt, match="chunks of 'v:k' are missing"):
                    await read
        with pytest.raises(BatchError):
            await client.get_many([KEY])
        await put_chunked(client, KEY, b"new")
        assert await client.scan() == [(KEY, b"new")]


@pytest.mark.real_time
@large_grpc_messages
async def test_grpc_and_the_console_show_the_value_or_mark_it_as_omitted() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        client = await cluster.client(timeout=HANG_S)
        stub = served.stub
        middle = b"ab" * 600_000
        await client.put(KEY, OLD, ttl_seconds=100)
        await put_chunked(client, "v:m", middle)
        assert same((await stub.Get(pb.GetRequest(key="v:m"))).record.value, middle)
        assert "is larger" in (await failure(stub.Get(pb.GetRequest(key=KEY))))[1].message
        first, second = (await stub.BatchGet(pb.BatchGetRequest(keys=[KEY, "v:m"]))).results
        assert "is larger" in first.error.message
        assert same(second.record.value, middle)
        entries = (await stub.Scan(pb.ScanRequest(prefix="v:"))).entries
        assert same([(each.large, each.record.value) for each in entries], [(True, b""), (False, middle)])
        stream = stub.Watch(pb.WatchRequest(key=KEY))
        assert (await stream.read()).left_out == KEY
        stream.cancel()
        assert "chunked value" in (await failure(stub.Touch(pb.TouchRequest(key=KEY))))[1].message
        assert (await stub.Touch(pb.TouchRequest(key=KEY, ttl_ms=50_000))).found
        shown = {"value": "ab" * 32_768, "bytes": len(middle)}
        assert same(await _ask(_console(cluster), "/console/value", "key=v:m"), (200, shown))
        await stub.CompareAndSet(pb.CompareAndSetRequest(key="v:m", expected=middle, value=b"new"))


@pytest.mark.usefixtures("small_chunks")
@pytest.mark.parametrize(
    "command",
    [
        "GET k", "MGET k", "STRLEN k", "GETRANGE k 998 1002", "TYPE k", "APPEND k x", "SETRANGE k 3 x", "GETDEL k",
        "GETSET k x", "SET k x GET", "GETEX k EX 900", "GETEX k PERSIST", "EXPIRE k 900", "PEXPIRE k 900000 GT",
        "PERSIST k", "RENAME k j", "COPY k j", "INCR k", "SETNX k x", "HGET k f", "LPUSH k x", "BITCOUNT k",
    ],
)  # fmt: skip
async def test_redis_commands_treat_a_chunked_string_like_a_plain_one(command: str) -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(await cluster.client())
        results = []
        for put in (client.put, partial(put_chunked, client)):
            await client.delete("j")
            await put("k", SHORT, ttl_seconds=100)
            try:
                reply = await ask(command)
            except RedisError as error:
                reply = str(error)
            for clock in cluster.clocks:
                clock.ahead_ms += 200_000
            results.append((reply, await client.get_many(["k", "j"])))
        assert results[0] == results[1]


@pytest.mark.usefixtures("small_chunks")
async def test_redis_commands_fetch_only_the_chunks_that_they_need(monkeypatch: pytest.MonkeyPatch) -> None:
    needed = dict.fromkeys(("TYPE k", "STRLEN k", "EXPIRETIME k", "SETNX k x", "SET k x XX", "SET k x xx keepttl"), 0)
    needed |= {"GETRANGE k 998 1002": 2, "SUBSTR k -3 9999": 1, "GETRANGE k 9000 9001": 0, "GETRANGE k -1 -5": 0}
    needed |= {"TTL k": 0, "MEMORY USAGE k": 0, "GETRANGE k 1500 7": 0, "SET k x XX get": 5}
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        port = await cluster.client()
        ask = Caller(port)
        read = core_of(port).read_quorum_many
        fetched = list[bytes]()
        monkeypatch.setattr(
            type(core_of(port)),
            "read_quorum_many",
            lambda _, keys, timeout: fetched.extend(keys) or read(keys, timeout),
        )
        for command, count in needed.items():
            results = []
            for put in (client.put, partial(put_chunked, client)):
                await put("k", SHORT)
                fetched.clear()
                results.append((await ask(command), len(fetched), await client.get("k")))
            assert results[1] == (results[0][0], count, results[0][2]), command

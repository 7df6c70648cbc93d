"""Large values: readers see a complete value or none, and no chunks are leaked."""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import random
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from cluster import WAIT_S, Cluster
from waiting import until

from agi.core.dht import ClientClosed, DHTClient, InvalidKey, InvalidTTL, InvalidValue, StorageCorrupt, Unavailable
from agi.core.dht.client.api import large_values, scan
from agi.core.dht.client.api.base import core_of
from agi.core.dht.client.api.large_values import chunk_store
from agi.core.dht.client.api.large_values.chunk_store import ChunkStore
from agi.core.dht.errors import BatchError, OutcomeUnknown, StorageFull
from agi.core.dht.parts.large import OUTLIVE_S, WORK_PREFIX
from agi.core.dht.parts.reassembly import MANIFESTS
from agi.core.dht.protocol.registers.consensus import IF_VERSION, PUT, State
from agi.core.dht.protocol.registers.exactly_once import outcome
from agi.core.dht.protocol.registers.operations import apply
from agi.core.dht.protocol.wire.messages import Message, Op, Put, ReplicaPut, ReplicaReadReply
from agi.core.dht.runtime import transfer_window
from agi.core.dht.types import VALUE_BYTES_MAX
from lab.chunked import delete_chunked, put_chunked


@pytest.fixture(autouse=True)
def _small_pieces(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(large_values, "CHUNK_BYTES", 1000)
    monkeypatch.setattr(large_values, "GROUP", 4)
    yield


def some(size: int, seed: int = 0) -> bytes:
    return random.Random(seed).randbytes(size)


async def keys(client: DHTClient) -> list[str]:
    return [key async for key in client.iterate_keys()]


@pytest.mark.parametrize("size", [0, 1, 1000, 1001, 10_000, 10_999])
async def test_a_large_value_round_trips_and_leaks_no_chunks(size: int) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        assert await client.get("k", consistency="linearizable") is None
        assert await delete_chunked(client, "k") is False
        for seed in range(2):
            await put_chunked(client, "k", some(size, seed))
            assert await client.get("k", consistency="linearizable") == some(size, seed)
            assert len(await keys(client)) == 1 + (-(-size // 1000) if size > 1000 else 0)
        assert await delete_chunked(client, "k") is True
        assert await client.get("k", consistency="linearizable") is None
        assert await keys(client) == []


async def test_put_large_accepts_a_value_above_the_put_limit(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.undo()
    value = some(VALUE_BYTES_MAX + 12_345)
    (tmp_path / "file").write_bytes(value)
    async with Cluster(3) as cluster:
        client = await cluster.client()
        with (tmp_path / "file").open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
            await put_chunked(client, "k", mapped)  # type: ignore[arg-type]  # a buffer will do
        assert await client.get("k", consistency="linearizable") == value


async def test_plain_and_large_values_replace_each_other() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", b"plain")
        assert await client.get("k", consistency="linearizable") == b"plain"
        for value in (some(5000), b"small", some(3000), b""):
            await put_chunked(client, "k", value)
            assert await client.get("k", consistency="linearizable") == value
        assert await keys(client) == ["k"]
        for undone in (client.put("k", b"plain"), client.delete("k")):
            await put_chunked(client, "k", some(3000))
            await undone
            assert len(await keys(client)) >= 3
            await delete_chunked(client, "k")
            assert await keys(client) == []


async def test_chunks_expire_with_their_manifest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.uploads.upload.OUTLIVE_S", 0.2)
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await put_chunked(client, "k", some(5000), ttl_seconds=0.6)
        assert await client.get("k", consistency="linearizable") == some(5000)
        assert len(await keys(client)) == 6
        await asyncio.sleep(0.65)
        assert await client.get("k", consistency="linearizable") is None
        await asyncio.sleep(0.3)
        assert await keys(client) == []
        cluster.rule(lambda src, dst, message: (0.05,) if isinstance(message, ReplicaPut) else None)
        with pytest.raises(Unavailable, match="TTL expired"):
            await put_chunked(client, "k", some(5000), ttl_seconds=0.1)
        assert await keys(client) == []


async def test_readers_and_writers_that_race_see_whole_values() -> None:
    async with Cluster(3) as cluster:
        clients = [await cluster.client(), await cluster.client(host="other")]
        values = {some(2000 + 500 * seed, seed) for seed in range(10)}
        await put_chunked(clients[0], "k", some(2000))
        reading = True

        async def read(client: DHTClient) -> int:
            count = 0
            while reading:
                assert await client.get("k", consistency="linearizable") in values
                count += 1
            return count

        readers = [asyncio.create_task(read(client)) for client in clients]
        for _ in range(3):
            await asyncio.gather(*(put_chunked(clients[i % 2], "k", value) for i, value in enumerate(values)))
        reading = False
        assert min(await asyncio.gather(*readers)) > 0
        kept = await clients[0].get("k", consistency="linearizable")
        assert kept in values
        assert len(await keys(clients[0])) == 1 + -(-len(kept) // 1000)
        assert await delete_chunked(clients[1], "k")
        assert await keys(clients[0]) == []


async def test_a_large_put_survives_a_node_crash() -> None:
    async with Cluster(3, hasty=True) as cluster:
        client = await cluster.client()
        await put_chunked(client, "k", some(50_000, 1))
        stored = asyncio.create_task(put_chunked(client, "k", some(80_000, 2)))
        await asyncio.sleep(0.005)
        await cluster.down(1)
        await stored
        assert await client.get("k", consistency="linearizable") == some(80_000, 2)
        assert len(await keys(client)) == 81


async def test_a_call_that_fails_keeps_the_old_value_and_cleans_up() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(retry_count=0)
        await put_chunked(client, "k", some(3000, 1))
        before = await keys(client)
        sent = 0

        def rule(src: str, dst: str, message: Message) -> tuple[float, ...] | None:
            nonlocal sent
            if isinstance(message, Put | ReplicaPut) and message.keys[0].startswith(b"large:piece"):
                sent += 1
                # The first group of chunks reaches all three nodes; the others reach none.
                return None if sent <= 3 else ()
            return None

        heal = cluster.rule(rule)
        with pytest.raises(Unavailable, match="the old value is unchanged"):
            await put_chunked(client, "k", some(9000, 2), timeout=0.3)
        heal()
        assert await client.get("k", consistency="linearizable") == some(3000, 1)
        assert await keys(client) == before


@pytest.mark.parametrize("broken", ["first put", "replacement", "deletion"])
async def test_the_chunks_of_a_killed_caller_are_orphans_once_its_lease_ends(
    broken: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client(host="other")
        if broken != "first put":
            await put_chunked(client, "k", some(5000, 1))

        reached = asyncio.Event()

        async def killed(*_: object) -> None:
            reached.set()
            await asyncio.sleep(3600)

        with monkeypatch.context() as patched:
            patched.setattr(ChunkStore, "replace" if broken == "first put" else "delete", killed)
            work = delete_chunked(client, "k") if broken == "deletion" else put_chunked(client, "k", some(4000, 2))
            call = asyncio.create_task(work)
            await asyncio.wait_for(reached.wait(), WAIT_S)
            call.cancel()
        left = await keys(other)
        assert any(key.startswith(WORK_PREFIX) for key in left)
        await ChunkStore(other).delete_orphans("k")
        upload = next(key for key in left if key.startswith(WORK_PREFIX)).rpartition(":")[2]
        assert {key for key in left if upload in key} <= set(await keys(other)), (
            "a recent work record may belong to a running call"
        )
        await asyncio.sleep(0.02)
        monkeypatch.setattr(chunk_store, "ABANDONED_MS", 10)
        await ChunkStore(other).delete_orphans("k")
        value = await other.get("k", consistency="linearizable")
        assert value == {"first put": None, "replacement": some(4000, 2), "deletion": None}[broken]
        assert len(await keys(other)) == (5 if value else 0)


async def test_a_large_cluster_sends_each_chunk_once_and_passes_over_a_replica_without_it() -> None:
    value = some(20_000, 1)
    copies = []
    lacking = []

    def count(src: str, dst: str, message: Message) -> None:
        if isinstance(message, ReplicaReadReply):
            is_chunk = [record is not None and len(record) > 1000 for record in message.records]
            copies.extend(filter(None, is_chunk))
            if src in lacking:
                message.records = [
                    None if chunk else each for chunk, each in zip(is_chunk, message.records, strict=True)
                ]

    async with Cluster(6) as cluster:
        client = await cluster.client()
        await put_chunked(client, "k", value)
        await asyncio.sleep(1)
        cluster.rule(count)
        for get in (client.get, partial(client.get, consistency="linearizable")):
            copies.clear()
            assert await get("k") == value
            assert 0 < len(copies) <= 20
        for number in range(6):
            lacking[:] = [f"n{number}"]
            assert await client.get("k", consistency="linearizable") == value


async def test_missing_chunks_are_an_error_and_not_a_shorter_value() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await put_chunked(client, "k", some(5000))
        await client.delete((await keys(client))[-1])
        with pytest.raises(StorageCorrupt, match="are missing"):
            await client.get("k", consistency="linearizable")


async def test_bad_arguments_change_nothing() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        with pytest.raises(InvalidKey):
            await put_chunked(client, "", b"1")
        with pytest.raises(InvalidTTL):
            await put_chunked(client, "k", b"1", ttl_seconds=-1)
        for value in ("text", None, [1], memoryview(bytes(10))[::2]):
            with pytest.raises(InvalidValue):
                await put_chunked(client, "k", value)  # type: ignore[arg-type]
        assert await keys(client) == []


async def test_a_put_whose_chunks_were_collected_during_a_stall_keeps_the_old_value(monkeypatch) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        await put_chunked(client, "k", b"old")
        store = ChunkStore.put

        async def stalling(self, items, *rest):
            stored = await store(self, items, *rest)
            if len(items) > 1:  # What another client's cleanup does meanwhile.
                await client.delete_many([key async for key in client.iterate_keys("large:")])
                monkeypatch.setattr("agi.core.dht.uploads.upload.ABANDONED_MS", -1)
            return stored

        monkeypatch.setattr(large_values, "CHUNK_BYTES", 100)
        monkeypatch.setattr(ChunkStore, "put", stalling)
        with pytest.raises(Unavailable, match="garbage-collected"):
            await put_chunked(client, "k", bytes(300))
        assert await client.get("k", consistency="linearizable") == b"old"


async def learn_the_time(cluster, *clients) -> None:
    await until(lambda: all(core_of(each).time.version_ms() > cluster.clocks[0].wall_ms() - 60_000 for each in clients))


@pytest.mark.parametrize("cleaner", ["delete with chunks", "during the commit"])
async def test_paused_writers_commit_a_whole_value_or_fail(cleaner: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        other = await cluster.client(host="other", coordinated=True)
        writers = [client.open_writer("k") for _ in range(3)]
        for writer in writers:
            await writer.write(some(5000))
        await client.put_many({f"{WORK_PREFIX}!": b"\xff", f"{WORK_PREFIX}!!": b"", f"{WORK_PREFIX}!!!": b"foreign"})
        cluster.clocks[0].ahead_ms += 2 * chunk_store.ABANDONED_MS
        await learn_the_time(cluster, client, other)
        if cleaner == "during the commit":
            commit = writers[0]._upload.commit

            async def late(*given: Any) -> int:
                await ChunkStore(other).delete_orphans("k")
                return await commit(*given)

            monkeypatch.setattr(writers[0]._upload, "commit", late)
            await writers.pop(0).commit()
        else:
            await delete_chunked(other, "k")
        for writer in writers:
            with pytest.raises(Unavailable, match="garbage-collected"):
                await writer.commit()
        assert await client.get("k") == (some(5000) if len(writers) == 2 else None)


@pytest.mark.parametrize("old", [None, b"old"])
@pytest.mark.parametrize("collected", [False, True])
async def test_a_writer_may_pause_just_before_it_sends_its_manifest(
    old: bytes | None, collected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        other = await cluster.client(host="other", coordinated=True)
        if old:
            await client.put("k", old)
        execute = core_of(client).execute

        async def paused(op: Op, *rest: Any) -> Any:
            monkeypatch.setattr(core_of(client), "execute", execute)
            cluster.clocks[0].ahead_ms += 2 * chunk_store.ABANDONED_MS
            if collected:
                await learn_the_time(cluster, other)
                await ChunkStore(other).delete_orphans("k")
            return await execute(op, *rest)

        monkeypatch.setattr(core_of(client), "execute", paused)
        with pytest.raises(Unavailable, match="garbage-collected") if collected else contextlib.nullcontext():
            await put_chunked(client, "k", some(5000))
        assert await client.get("k") == (old if collected else some(5000))
        assert len(await keys(client)) == (bool(old) if collected else 6)


async def test_a_pause_does_not_let_a_manifest_outlive_its_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        execute = core_of(client).execute

        async def paused(*given: Any) -> Any:
            cluster.clocks[0].ahead_ms = 600_000
            return await execute(*given)

        monkeypatch.setattr(core_of(client), "execute", paused)
        await put_chunked(client, "k", some(5000), ttl_seconds=3600)
        manifest, *chunks = [entry.expires_ms or 0 async for entry in client.iterate_entries()]
        assert len(chunks) == 5
        assert 0 < min(chunks) - manifest < 2000 * OUTLIVE_S


def test_a_late_retry_is_refused_for_every_coordinator() -> None:
    """The coordinator that received it first may have a slower clock."""
    op = Op(b"n" * 16, b"k", PUT, IF_VERSION, b"new", version=5, retry=True, deadline_ms=100)
    assert apply(op, b"k", State(5, b"old"), 100, lambda last: last + 1)[0].value == b"new"
    state, result = apply(op, b"k", State(5, b"old"), 101, lambda last: last + 1)
    assert state.value == b"old"
    assert result.error
    first = outcome(op, state, state, None, 0, 0, late=False)
    assert first is not None
    assert first.error


@pytest.mark.parametrize("fails", [False, True])
async def test_concurrent_uploads_share_a_window(fails: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer_window, "WINDOW_BYTES", 8000)
    store = ChunkStore.put
    sending = list[int]()
    most = list[int]()

    async def counting(self: ChunkStore, items: dict[str, bytes], *rest: Any) -> Any:
        if len(items) == 1:
            return await store(self, items, *rest)
        sending.append(len(items))
        most.append(sum(sending))
        try:
            if fails:
                cluster.pass_time(60_000)
                await asyncio.sleep(0.3)
                raise Unavailable("no answer")
            return await store(self, items, *rest)
        finally:
            sending.pop()

    monkeypatch.setattr(ChunkStore, "put", counting)
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        puts = (put_chunked(client, f"k{n}", some(8000), timeout=0.25 if fails else None) for n in range(6))
        results = await asyncio.gather(*puts, return_exceptions=True)
        assert [type(each) for each in results] == [Unavailable if fails else type(None)] * 6
        assert max(most) == 8
        assert len(most) == (2 if fails else 12)


@pytest.mark.parametrize("failing_s", [0, 1, 10])
async def test_only_a_slow_failure_fails_the_transfers_behind_it(failing_s: int) -> None:
    now = [0.0]
    window = transfer_window.TransferWindow(lambda: now[0], 1)

    async def transfer(seconds: float, error: Exception | None = None) -> None:
        async with window.reserve_bytes(1, 10):
            await asyncio.sleep(0)
            now[0] += seconds
            if error is not None:
                raise error

    calls = transfer(9), transfer(9), transfer(failing_s, Unavailable("its TTL has expired")), transfer(1), transfer(1)
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert [each is None for each in results] == [True, True, False, failing_s < 10, failing_s < 10]


async def test_delete_large_frees_all_chunks_of_a_long_key() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        key = "k" * 1000
        await put_chunked(client, key, some(2000))
        await client.put(key, b"small")
        await put_chunked(client, key, some(2000))
        assert await delete_chunked(client, key)
        assert await keys(client) == []


def refuse_puts(client: DHTClient, monkeypatch: pytest.MonkeyPatch) -> None:
    async def full(items: dict[str, bytes], **_: Any) -> None:
        raise BatchError(dict.fromkeys(items, StorageFull("the store is full")))

    monkeypatch.setattr(client, "put_many", full)
    monkeypatch.setattr(chunk_store, "PAUSE_S", 0)


async def test_a_full_store_accepts_deletes_of_large_values(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        for key in "abcd":
            await put_chunked(client, key, some(3000))
        await client.put("d", b"small")
        refuse_puts(client, monkeypatch)
        assert await delete_chunked(client, "a")
        assert await delete_chunked(client, "d")
        await client.update("b", lambda _: None)
        await client.compare_and_set("c", some(3000), None)
        assert await keys(client) == []


async def test_a_touch_that_fails_halfway_does_not_claim_to_have_written_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        await put_chunked(client, "k", some(3000), ttl_seconds=86_400)
        refuse_puts(client, monkeypatch)
        with pytest.raises(OutcomeUnknown, match="only in part: the store is full"):
            await client.touch("k", None)


@pytest.mark.parametrize("kind", [Unavailable, OutcomeUnknown])
async def test_chunks_are_retried_until_the_timeout(kind: type[Unavailable], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_store, "PAUSE_S", 0.001)
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        put_many = client.put_many
        refusals = 3 * chunk_store.ATTEMPTS

        async def busy(items: dict[str, bytes], **options: Any) -> dict[str, int]:
            nonlocal refusals
            refusals = refusals - 1
            if refusals >= 0:
                raise BatchError(dict.fromkeys(items, kind("the link is full")))
            return await put_many(items, **options)

        monkeypatch.setattr(client, "put_many", busy)
        await put_chunked(client, "k", some(3000), timeout=WAIT_S)
        refusals = 10**9
        with pytest.raises(kind, match="the link is full"):
            await put_chunked(client, "k", some(3000, seed=1), timeout=0.1)
        assert await client.get("k") == some(3000)


async def test_the_timeout_applies_to_every_request(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        core = core_of(client)
        timeouts = set[float | None]()
        admit = core.admit
        page = scan.scan_page
        monkeypatch.setattr(core, "admit", lambda *given, **named: timeouts.add(given[1]) or admit(*given, **named))
        monkeypatch.setattr(scan, "scan_page", lambda *given: timeouts.add(given[2]) or page(*given))
        for value in (some(3000), some(3000), b"small"):
            await put_chunked(client, "k", value, timeout=77)
        await delete_chunked(client, "k", timeout=77)
        assert timeouts == {77}


async def test_a_write_at_all_can_be_read_from_one_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_values, "CHUNK_BYTES", 1 << 20)
    monkeypatch.setattr(chunk_store, "PAUSE_S", 0)
    value = some(VALUE_BYTES_MAX + 1)
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", value, consistency="ALL")
        await cluster.down(0)
        with pytest.raises(Unavailable):
            await client.put("other", value, consistency="ALL", timeout=0.1)
        with pytest.raises(BatchError):
            await client.put_many({"other": value}, consistency="ALL", timeout=0.1)
        await cluster.down(1)
        reader = await client.open_reader("k", consistency="ONE")
        assert reader is not None
        assert await reader.read(offset=0, size=5) == value[:5]
        assert await client.get("k", "ONE") == value
        assert await client.get_many(["k"], consistency="ONE") == {"k": value}
        assert await client.scan("k", consistency="ONE") == [("k", value)]


async def test_a_small_stream_frees_the_chunks_that_the_nodes_cannot_collect() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        key = "%" * 400
        await put_chunked(client, key, some(3000))
        async with client.open_writer(key) as writer:
            await writer.write(b"small")
        assert await keys(client) == [key]


@pytest.mark.parametrize("mark", MANIFESTS)
async def test_data_that_looks_like_any_manifest_is_escaped(mark: bytes) -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        value = mark + b"data"
        await put_chunked(client, "a", value)
        await client.update("b", lambda _: value)
        assert await client.get_many(["a", "b"]) == {"a": value, "b": value}
        await client.put("raw", value)
        with contextlib.suppress(StorageCorrupt):
            assert await client.get("raw") == value


@pytest.mark.parametrize("size", [1, 17 << 20])
async def test_a_writer_reports_that_its_client_is_closed(size: int) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        writer = client.open_writer("k")
        await writer.write(bytes(size))
        await client.close()
        with pytest.raises(ClientClosed):
            await writer.commit()

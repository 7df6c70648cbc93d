"""Readers and writers: a value appears whole or not at all, and is read by range from one version."""

from __future__ import annotations

import array
import asyncio
import gc
import io
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster import WAIT_S, Cluster, ThreadedCluster
from waiting import until

from agi.core.dht import (
    DHTClient,
    InvalidKey,
    InvalidRequest,
    InvalidTTL,
    InvalidValue,
    StorageCorrupt,
    VersionConflict,
)
from agi.core.dht.client.api import large_values
from agi.core.dht.client.api.base import core_of
from agi.core.dht.parts import large, streaming
from agi.core.dht.protocol.wire.messages import Message, RegisterAccept
from lab.chunked import delete_chunked, put_chunked


@pytest.fixture(autouse=True)
def _small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_values, "CHUNK_BYTES", 100)
    monkeypatch.setattr(large_values, "GROUP", 4)
    monkeypatch.setattr(large_values, "STEP_BYTES", 300)
    monkeypatch.setattr(streaming, "STEP_BYTES", 300)
    monkeypatch.setattr(large, "CHUNKS_PER_READ", 3)


def some(size: int, seed: int = 0) -> bytes:
    return random.Random(seed).randbytes(size)


async def keys(client: DHTClient, prefix: str = "") -> list[str]:
    return [key async for key in client.iterate_keys(prefix)]


async def test_any_writes_and_ranges_behave_like_bytes() -> None:
    rng = random.Random(1)
    async with Cluster(1) as cluster:
        client = await cluster.client()
        assert await client.open_reader("k") is None
        for value in [large.MARK + b"?", *map(some, (0, 1, 100, 101, 400, 401, 800, 1234))]:
            source = io.BytesIO(value)
            async with client.open_writer("k") as writer:
                while data := source.read(rng.choice((1, 37, 100, 450))):
                    assert await writer.write(data) == len(data)
                    assert len(writer._chunks) <= 4
            reader = await client.open_reader("k")
            assert reader is not None
            assert (reader.size, reader.version) == (len(value), writer.version)
            assert await reader.read() == await client.get("k", consistency="linearizable") == value
            for _ in range(15):
                offset = rng.randrange(len(value) + 20)
                size = rng.choice((0, 1, 100, 350, 2000))
                wanted = value[offset : offset + size]
                buffer = bytearray(size)
                file = io.BytesIO()
                assert await reader.read(offset=offset, size=size) == wanted
                assert (
                    await reader.read_into(buffer, offset) == await reader.write_to(file, offset, size) == len(wanted)
                )
                assert buffer == wanted.ljust(size, b"\0")
                assert file.getvalue() == wanted
            assert len(await keys(client)) == 1 + (-(-len(value) // 100) if len(value) > 100 else 0)


async def test_a_range_fetches_only_its_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        await put_chunked(client, "k", some(2000))
        reader = await client.open_reader("k")
        core = core_of(client)
        asked = []
        read = core.read_quorum_many
        monkeypatch.setattr(
            core, "read_quorum_many", lambda keys, timeout: asked.append(len(keys)) or read(keys, timeout)
        )
        assert reader is not None
        assert await reader.read(offset=1050, size=100) == some(2000)[1050:1150]
        assert asked == [2]
        assert await reader.read() == some(2000)
        assert max(asked) == 3


async def test_a_small_value_is_one_plain_put() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        sent = list[Message]()
        cluster.rule(lambda src, dst, message: sent.append(message))
        async with client.open_writer("k", ttl_seconds=60) as writer:
            await writer.write(array.array("I", range(25)))
        entry = await core_of(client).read_entry("k", None, None)
        assert entry is not None
        assert entry.value == array.array("I", range(25)).tobytes()
        assert entry.expires_ms
        assert not any(isinstance(message, RegisterAccept) and b"k" in message.keys for message in sent)


@pytest.mark.parametrize("size", [10, 1000])
async def test_only_a_clean_exit_commits(size: int) -> None:
    class Broken(io.BytesIO):
        def read(self, size: int | None = -1) -> bytes:
            return super().read(size) or 1 // 0  # type: ignore[return-value]

    async with Cluster(1) as cluster:
        client = await cluster.client()
        await client.put("k", b"old")
        with pytest.raises(ZeroDivisionError):
            async with client.open_writer("k") as writer:
                await writer.write(some(size))
                assert await client.get("k", consistency="linearizable") == b"old"
                raise ZeroDivisionError
        async with client.open_writer("k") as writer:
            await writer.write(some(size))
            await writer.abort()
        for fail in (lambda: writer.write("text"), lambda: writer.write_from(Broken(some(size)))):  # type: ignore[arg-type]
            with pytest.raises(InvalidRequest, match="an earlier call failed"):
                async with client.open_writer("k") as writer:
                    await writer.write(some(size))
                    with pytest.raises((InvalidValue, ZeroDivisionError)):
                        await fail()
        writer = client.open_writer("k")
        await writer.write(some(size))
        writing = asyncio.create_task(writer.write(some(5000)))
        await asyncio.sleep(0)
        with pytest.raises(InvalidRequest, match="one call at a time"):
            await writer.commit()
        await writer.abort()
        with pytest.raises(InvalidRequest, match="aborted"):
            await writing
        assert await client.get("k", consistency="linearizable") == b"old"
        assert await keys(client) == ["k"]


@pytest.mark.parametrize("size", [10, 1000])
async def test_a_condition_has_one_winner_and_the_losers_leave_nothing(size: int) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        condition: dict[str, Any] = {"if_absent": True}
        for _ in range(2):
            writers = [client.open_writer("k", **condition) for _ in range(4)]
            for seed, writer in enumerate(writers):
                await writer.write(some(size, seed))
            ends = await asyncio.gather(*(writer.commit() for writer in writers), return_exceptions=True)
            (won,) = [seed for seed, end in enumerate(ends) if not isinstance(end, VersionConflict)]
            assert await client.get("k", consistency="linearizable") == some(size, won)
            assert len(await keys(client)) == 1 + size // 100
            condition = {"if_version": ends[won]}
        with pytest.raises(VersionConflict, match="the key exists"):
            await client.open_writer("k", if_absent=True).write(some(1000))


async def test_a_reader_never_mixes_versions() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        for change, what in (
            (lambda: put_chunked(client, "k", some(900, 1)), "replaced"),
            (lambda: delete_chunked(client, "k"), "deleted"),
        ):
            await put_chunked(client, "k", some(900))
            reader = await client.open_reader("k")
            assert reader is not None
            assert await reader.read(offset=0, size=10) == some(900)[:10]
            await change()
            with pytest.raises(VersionConflict, match=what):
                await reader.read(offset=10)
        await put_chunked(client, "k", some(900))
        await client.put((await keys(client))[-1], b"short")
        reader = await client.open_reader("k")
        with pytest.raises(StorageCorrupt, match="are missing"):
            await reader.read_into(bytearray(900))  # type: ignore[union-attr]


async def test_an_idle_writer_renews_its_work_record_until_it_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.uploads.upload.ABANDONED_MS", 40)
    async with Cluster(1) as cluster:
        client = await cluster.client()
        writer = client.open_writer("k")
        renewals = []
        await writer.write(some(1000))
        write = writer._store.put_if_version
        writer._store.put_if_version = lambda *given: renewals.append(1) or write(*given)  # type: ignore[method-assign]
        await until(lambda: len(renewals) >= 2)
        await until(lambda: writer._upload._renewal.done())  # type: ignore[union-attr]  # noqa: F821
        count = len(renewals)
        del writer
        gc.collect()
        await asyncio.sleep(0.05)
        assert len(renewals) == count
        assert await client.get("k", consistency="linearizable") is None


async def test_a_cancelled_writer_does_not_wait_for_an_unreachable_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_values, "CLEANUP_TIMEOUT_S", 0.01)
    async with Cluster(1) as cluster:
        client = await cluster.client(timeout=10 * WAIT_S)
        writer = client.open_writer("k")
        await writer.write(some(1000))
        heal = cluster.rule(lambda src, dst, message: ())
        writing = asyncio.create_task(writer.write(some(1000)))
        await asyncio.sleep(0)
        writing.cancel()
        await until(writing.done)
        heal()
        assert writing.cancelled()
        assert writer.closed


async def test_bad_arguments_are_refused() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        for error, key, named in (
            (InvalidKey, "", {}),
            (InvalidTTL, "k", {"ttl_seconds": -1}),
            (InvalidRequest, "k", {"if_version": 0}),
            (InvalidRequest, "k", {"if_version": 1, "if_absent": True}),
            (InvalidRequest, "k", {"fence": "lock"}),
            (InvalidRequest, "k", {"timeout": -1}),
        ):
            with pytest.raises(error):
                client.open_writer(key, **named)
        await client.put("k", b"value")
        reader = await client.open_reader("k")
        assert reader is not None
        for call in (
            reader.read(offset=-1),
            reader.read(offset=0, size=-1),
            reader.read(offset=0.5),
            reader.read_into(b"12"),
        ):  # type: ignore[arg-type]
            with pytest.raises(InvalidRequest):
                await call


@pytest.fixture
def nodes() -> Iterator[ThreadedCluster]:
    nodes = ThreadedCluster(1)
    yield nodes
    nodes.stop()


def test_the_blocking_client_streams_files(nodes: ThreadedCluster, tmp_path: Path) -> None:
    class Slow(io.FileIO):
        def write(self, data: Any) -> int:
            return super().write(data[:70])

    (tmp_path / "in").write_bytes(some(1234))
    with nodes.client() as client:
        with (tmp_path / "in").open("rb") as file, client.open_writer("k", if_absent=True) as writer:
            assert writer.write_from(file) == writer.size == 1234
        with pytest.raises(InvalidValue), client.open_writer("k") as failed:
            failed.write(some(900))
            failed.write_from(io.StringIO("text"))  # type: ignore[arg-type]
        reader = client.open_reader("k")
        buffer = array.array("H", bytes(200))
        assert reader is not None
        assert reader.version == writer.version
        assert writer.closed
        with Slow(tmp_path / "out", "w") as out:
            assert reader.write_to(out, 10) == 1224
        assert (tmp_path / "out").read_bytes() == reader.read(offset=10) == some(1234)[10:]
        assert reader.read_into(buffer, 50) == 200
        assert buffer.tobytes() == some(1234)[50:250]
        assert len(list(client.iterate_keys())) == 14

"""Threads that share an object of the blocking client get the right result or an error, and copies are complete."""

import io
import random
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import Cluster
from waiting import HANG_S, blocking_until

from agi.core.dht import InvalidRequest
from agi.core.dht.client.api import large_values
from agi.core.dht.client.api.transactions import runs as transaction_runs
from agi.core.dht.parts import streaming
from lab.chunked import put_chunked

STEP_BYTES = 300
SIZES = [0, 1, STEP_BYTES, STEP_BYTES + 1, 1234]


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(large_values, "CHUNK_BYTES", 100)
    monkeypatch.setattr(large_values, "STEP_BYTES", STEP_BYTES)
    monkeypatch.setattr(streaming, "STEP_BYTES", STEP_BYTES)


@pytest.fixture
def client(nodes):
    with nodes.client(timeout=HANG_S) as client:
        yield client


@pytest.fixture
def pool():
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    with ThreadPoolExecutor(8) as pool:
        yield pool
    sys.setswitchinterval(interval_s)


# --- copying from a reader

COPIES = {
    "write_from": lambda reader, writer: writer.write_from(reader),
    "write_to": lambda reader, writer: reader.write_to(writer),
}


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("copy", COPIES)
def test_a_blocking_copy_between_keys_is_complete(client, size, copy):
    value = random.Random(size).randbytes(size)
    put_chunked(client, "source", value)

    with client.open_writer("target") as writer:
        assert COPIES[copy](client.open_reader("source"), writer) == size

    assert client.get("target") == value


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("copy", COPIES)
async def test_an_asyncio_copy_between_keys_is_complete(size, copy):
    value = random.Random(size).randbytes(size)
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        await put_chunked(client, "source", value)

        async with client.open_writer("target") as writer:
            assert await COPIES[copy](await client.open_reader("source"), writer) == size

        assert await client.get("target") == value


@pytest.mark.real_time
async def test_a_copy_between_the_two_kinds_of_client_is_complete_or_refused(client):
    put_chunked(client, "source", bytes(1234))
    async with Cluster(1, factor=1) as cluster:
        other = await cluster.client()
        async with other.open_writer("target") as writer:
            await writer.write_from(client.open_reader("source"))
        assert await other.get("target") == bytes(1234)

        with pytest.raises(InvalidRequest, match="is async"):
            client.open_reader("source").write_to(other.open_writer("target"))
        with pytest.raises(InvalidRequest, match="needs a file or a blocking reader"):
            client.open_writer("target").write_from(await other.open_reader("target"))


async def test_a_reader_takes_its_range_only_by_name():
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        await client.put("key", b"value")
        reader = await client.open_reader("key")

        assert [await reader.read(), await reader.read(offset=2), await reader.read(size=2)] == [
            b"value",
            b"lue",
            b"va",
        ]
        for arguments in ((0,), (2,), (2, 1)):
            with pytest.raises(TypeError, match="positional"):
                await reader.read(*arguments)


def test_code_that_takes_a_reader_for_a_file_fails(client):
    client.put("key", b"value")

    with pytest.raises(TypeError, match="positional"):
        shutil.copyfileobj(client.open_reader("key"), io.BytesIO(), 1000)


# --- threads


class Interrupted(io.BytesIO):
    """A file that lets another thread make a call before its second block is read."""

    def __init__(self, content, pool, call):
        super().__init__(content)
        self._make_call = lambda: pool.submit(call).exception()
        self.error = None

    def read(self, size):
        if self.tell() == STEP_BYTES:
            self.error = self._make_call()
        return super().read(size)


def test_a_write_between_the_blocks_of_a_copy_aborts_the_writer(client, pool):
    client.put("key", b"old")

    with pytest.raises(InvalidRequest, match="one call at a time"), client.open_writer("key") as writer:
        writer.write_from(Interrupted(bytes(1234), pool, lambda: writer.write(b"other")))

    assert client.get("key") == b"old"


def test_a_write_after_the_last_block_of_a_copy_is_kept(client, pool):
    with client.open_writer("key") as writer:
        assert writer.write_from(Interrupted(bytes(STEP_BYTES), pool, lambda: writer.write(b"other"))) == STEP_BYTES

    assert client.get("key") == bytes(STEP_BYTES) + b"other"


def test_a_commit_during_a_copy_is_refused(client, pool):
    with client.open_writer("key") as writer:
        file = Interrupted(bytes(1234), pool, writer.commit)
        writer.write_from(file)

    assert isinstance(file.error, InvalidRequest)
    assert client.get("key") == bytes(1234)


def test_a_writer_stores_exactly_the_writes_that_have_succeeded(client, pool):
    with client.open_writer("key") as writer:
        records = [b"%-99d\n" % number for number in range(400)]
        calls = {record: pool.submit(writer.write, record) for record in records}
        written = [record for record, call in calls.items() if call.exception() is None]

    assert sorted(client.get("key").splitlines(keepends=True)) == sorted(written)


def test_an_iterator_gives_each_item_to_one_thread(client, pool):
    keys = [f"item:{number:03}" for number in range(300)]
    client.put_many(dict.fromkeys(keys, b""))
    iterator = client.iterate_keys("item:", page_size=7)

    def take(_):
        found = []
        while True:
            try:
                found.append(next(iterator))
            except ValueError:  # Another thread is in the generator.
                threading.Event().wait(0.001)
            except StopIteration:
                return found

    assert sorted(key for share in pool.map(take, range(8)) for key in share) == keys


def test_threads_read_and_write_in_one_transaction(client, pool):
    keys = [f"count:{number}" for number in range(50)]
    client.put_many(dict.fromkeys(keys, b"1"))

    client.transact(lambda tx: list(pool.map(lambda key: tx.put(key, tx.get(key) + b"2"), keys)))

    assert client.get_many(keys) == dict.fromkeys(keys, b"12")


def test_a_write_that_overlaps_the_end_of_its_transaction_is_committed(client, pool, monkeypatch):
    writable = transaction_runs._writable
    has_begun = threading.Event()
    calls = []

    def stall(key):
        has_begun.set()
        blocking_until(lambda: calls and calls[0]._inner._run.state is not transaction_runs.RunState.RUNNING)
        threading.Event().wait(0.05)  # A commit that does not wait has time to begin.
        return writable(key)

    def change(tx):
        calls.extend([tx, pool.submit(tx.put, "late", b"value")])
        has_begun.wait(HANG_S)

    monkeypatch.setattr(transaction_runs, "_writable", stall)
    client.transact(change)

    calls[1].result()
    assert client.get("late") == b"value"

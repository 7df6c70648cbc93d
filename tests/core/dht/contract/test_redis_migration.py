"""Migration out of a real Redis server while other connections write to it."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator

import pytest

from agi.core.dht.migration import DataMigrator
from agi.core.dht.ring import HashRing, Node
from agi.core.dht.storage import DHTEntry, RedisBackend

pytestmark = pytest.mark.real_time

A, B = (Node(name, "127.0.0.1", 0, virtual_nodes=20) for name in "ab")


@pytest.fixture
async def stores(redis_url: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[RedisBackend]]:
    """The source, the application's own handle of the source, and the target."""
    monkeypatch.setattr("agi.core.dht.agi_hpc.redis_backend.PAGE_KEYS", 10)  # Writes land between the SCAN calls.
    stores = [RedisBackend(f"{redis_url}/{database}") for database in (0, 0, 1)]
    yield stores
    for store in stores:
        for key in await contents(store):
            await store.delete(key)
        await store.close()


async def contents(store: RedisBackend) -> dict[str, bytes]:
    return dict(await store.scan("", 10_000))


@pytest.mark.parametrize("joins", [False, True])
@pytest.mark.parametrize("writers", [0, 3])
async def test_no_entry_is_missed_while_others_write(stores: list[RedisBackend], joins: bool, writers: int) -> None:
    source, application, target = stores
    ring = HashRing([A, B])
    versions = itertools.count(1)
    written = dict[str, bytes]()
    migrator = DataMigrator(ring, source, 7, stores={"a": source, "b": target})

    async def migrate() -> int:
        return await (migrator.on_node_join(B) if joins else migrator.on_node_leave(A))

    def moves(key: str) -> bool:
        return not joins or ring.get_node(key) == B

    async def put(key: str) -> None:
        version = next(versions)
        written[key] = b"%d" % version
        await application.put(DHTEntry(key, written[key], version))

    async def write(writer: int) -> None:
        for step in itertools.takewhile(lambda _: not migration.done(), itertools.count()):
            # These sort first, so they push the untouched entries out of a scan whose limit is too low.
            await put(f"busy:{writer}:{step % 20}")

    untouched = [f"untouched:{number}" for number in range(40)]
    for key in untouched:
        await put(key)
    migration = asyncio.create_task(migrate())
    await asyncio.gather(migration, *map(write, range(writers)))
    left = await contents(source)
    arrived = await contents(target)
    assert [key for key in filter(moves, untouched) if key in left or key not in arrived] == []
    assert arrived | left == written

    await migrate()  # It moves what was written behind the first pass.
    assert await contents(target) == {key: value for key, value in written.items() if moves(key)}
    assert await contents(source) == {key: value for key, value in written.items() if not moves(key)}

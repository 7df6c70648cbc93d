"""The client batches unrelated calls, so what is wrong with one call's key or arguments must fail no other call."""

from __future__ import annotations

import asyncio
import contextlib
import itertools

import pytest
from cluster import Cluster, KeptStore

from agi.core.dht.errors import BatchError, DHTError, StorageCorrupt, StorageFull
from agi.core.dht.parts.large import LargeHead, packed
from agi.core.dht.ring import token_bytes

ROOM = 20_000


class SickStore(KeptStore):
    """Cannot read the keys in `rotten`, and has no room for a batch with a record of ROOM bytes."""

    rotten = frozenset()

    def _check(self, keys):
        if not self.rotten.isdisjoint(keys):
            raise StorageCorrupt("a block fails its checksum")

    def read(self, keys):
        self._check(keys)
        return super().read(keys)

    def headers(self, keys):
        self._check(keys)
        return super().headers(keys)

    def read_within(self, keys, bytes_max):
        self._check(keys)
        return super().read_within(keys, bytes_max)

    def write(self, batch):
        if any(len(record) >= ROOM for record in batch.records.values()):
            raise StorageFull("there is no room")
        super().write(batch)


async def transact(client, key, value):
    async def write(tx):
        tx.put(key, value)

    await client.transact(write)


WRITES = {
    "put": lambda client, key, value: client.put(key, value),
    "linearizable": lambda client, key, value: client.put(key, value, consistency="LINEARIZABLE"),
    "if_equals": lambda client, key, value: client.update(key, lambda old: value),
    "transaction": transact,
}
OTHERS = {
    "get": lambda client, key: client.get(key),
    "linearizable get": lambda client, key: client.get(key, consistency="LINEARIZABLE"),
    "delete": lambda client, key: client.delete(key),
    "touch": lambda client, key: client.touch(key, 100),
    "incr": lambda client, key: client.incr(key),
}
KEYS = [f"k{number}" for number in range(24)]
BAD = {"k3", "k4", "k17"}


@contextlib.asynccontextmanager
async def sick(nodes, coordinated=False):
    """Yields a cluster and a client. Of several nodes, one is down, so that some keys need every other replica."""
    async with Cluster(nodes, factor=min(3, nodes), store=lambda _: SickStore(token_bytes("xxh3"))) as cluster:
        client = await cluster.client(coordinated=coordinated, retry_count=0)
        if nodes > 1:
            await cluster.down(nodes - 1)
        yield cluster, client


async def failed(calls):
    results = await asyncio.gather(*calls.values(), return_exceptions=True)
    return {key for key, result in zip(calls, results, strict=True) if isinstance(result, Exception)}


@pytest.mark.parametrize(("nodes", "coordinated"), [(1, False), (3, False), (3, True), (5, False)])
async def test_corruption_fails_only_the_affected_keys(nodes, coordinated):
    calls = OTHERS | {name: lambda c, key, write=write: write(c, key, b"2") for name, write in WRITES.items()}
    async with sick(nodes, coordinated) as (cluster, client):
        for name, call in calls.items():
            keys = {key: f"{name}:{key}" for key in KEYS}
            await client.put_many(dict.fromkeys(keys.values(), b"1"))
            for store in cluster.stores:
                store.rotten = {keys[key].encode() for key in BAD}
            assert await failed({key: call(client, keys[key]) for key in KEYS}) == BAD, name
            with pytest.raises(DHTError) as raised:
                await client.get_many(keys.values())
            assert set(raised.value.failed) == {keys[key] for key in BAD}, name


async def test_a_write_beside_a_damaged_key_keeps_its_creation_time():
    async with sick(1, coordinated=True) as (cluster, client):
        await client.put_many(dict.fromkeys(KEYS, b"1"))
        created = (await client.get_entry("k0")).created_ms
        cluster.clocks[0].ahead_ms = 50
        cluster.stores[0].rotten = {b"k1"}
        assert await failed({key: client.put(key, b"2") for key in KEYS}) == {"k1"}
        assert (await client.get_entry("k0")).created_ms == created


@pytest.mark.parametrize(("nodes", "write"), [*itertools.product((1, 3), WRITES), (5, "put")])
async def test_value_that_does_not_fit_fails_only_its_own_write(nodes, write):
    async with sick(nodes) as (_, client):
        values = {key: b"v" * (ROOM if key in BAD else 10) for key in KEYS}
        assert await failed({key: WRITES[write](client, key, value) for key, value in values.items()}) == BAD
        assert await client.get_many(sorted({*KEYS} - BAD)) == dict.fromkeys({*KEYS} - BAD, b"v" * 10)


ODD = (-1, 0, 1 << 63, 1 << 64, -(1 << 70), 1.5, float("nan"), True, "1", b"\xff", b"x" * (9 << 20), (1,), None)
WITH_AN_ARGUMENT = {
    "key": lambda client, odd: client.put(odd, b"v"),
    "value": lambda client, odd: client.put("odd", odd),
    "ttl": lambda client, odd: client.put("odd", b"v", ttl_seconds=odd),
    "conditional key": lambda client, odd: client.put(odd, b"v", if_absent=True),
    "conditional value": lambda client, odd: client.put("odd", odd, if_absent=True),
    "conditional ttl": lambda client, odd: client.put("odd", b"v", if_absent=True, ttl_seconds=odd),
    "if_version": lambda client, odd: client.put("odd", b"v", if_version=odd),
    "delete if_version": lambda client, odd: client.delete("odd", if_version=odd),
    "fence": lambda client, odd: client.put("odd", b"v", fence=odd),
    "delta": lambda client, odd: client.incr("counter", odd),
    "touch": lambda client, odd: client.touch("odd", odd),
    "get": lambda client, odd: client.get(odd),
}


async def test_a_bad_argument_fails_only_its_own_call():
    async with Cluster(3) as cluster:
        client = await cluster.client()
        for (name, call), (number, odd) in itertools.product(WITH_AN_ARGUMENT.items(), enumerate(ODD)):
            key = f"{name}:{number}"
            version = await client.put(f"v:{key}", b"v")

            async def with_odd(call=call, odd=odd):
                await call(client, odd)

            calls = {
                "put": client.put(key, b"v"),
                "if_absent": client.put(f"a:{key}", b"v", if_absent=True),
                "odd": with_odd(),
                "if_version": client.put(f"v:{key}", b"w", if_version=version),
                "touch": client.touch(f"t:{key}", 100),
                "get": client.get(key),
            }
            assert await failed(calls) <= {"odd"}, (name, repr(odd)[:30])


@pytest.mark.parametrize("call", ["get_many", "get_entries"])
async def test_a_value_that_lacks_a_part_fails_only_its_own_key(call):
    async with Cluster(1) as cluster:
        client = await cluster.client()
        await client.put_many({"set": packed(LargeHead(5, 1, "0" * 16)), "plain": b"1"})
        with pytest.raises(BatchError) as raised:
            await getattr(client, call)(["set", "plain"])
        assert list(raised.value.failed) == ["set"]

"""Entry migration when a node joins or leaves an application-managed ring."""

from __future__ import annotations

import pytest

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.migration import DataMigrator
from agi.core.dht.ring import HashRing, Node
from agi.core.dht.storage import DHTEntry, MemoryBackend, StorageBackend

NODES = {name: Node(name, "10.0.0.1", 7000 + index, virtual_nodes=20) for index, name in enumerate("abcd")}


class Plain(StorageBackend):
    """A store that implements only the abstract methods."""

    def __init__(self) -> None:
        self.entries = {}
        self.on_get = lambda key: None

    async def open(self) -> None: ...

    async def close(self) -> None: ...

    async def get(self, key):
        self.on_get(key)
        return self.entries.get(key)

    async def put(self, entry):
        self.entries[entry.key] = entry
        return True

    async def delete(self, key):
        return self.entries.pop(key, None) is not None

    async def scan(self, prefix, limit):
        return [entry for key, entry in self.entries.items() if key.startswith(prefix)][:limit]

    async def count(self):
        return len(self.entries)


@pytest.fixture(params=[Plain, MemoryBackend])
async def stores(request):
    stores = {name: request.param() for name in NODES}
    for store in stores.values():
        await store.open()
    return stores


async def fill(stores, ring) -> dict[str, DHTEntry]:
    entries = {f"k{i}": DHTEntry(f"k{i}", b"%d" % i, i, 3600, 1.8e9, 1.8e9 + i) for i in range(300)}
    for entry in entries.values():
        await stores[ring.get_node(entry.key).node_id].put(entry)
    return entries


async def check(stores, ring, entries) -> None:
    """Checks that each entry is intact at its owner, and absent elsewhere."""
    held = {name: await store.scan("", 1000) for name, store in stores.items()}
    assert {entry.key: entry for page in held.values() for entry in page} == entries
    for name, page in held.items():
        assert all(ring.get_node(entry.key).node_id == name for entry in page)


@pytest.fixture(autouse=True)
def a_time_of_these_entries(monkeypatch) -> None:
    monkeypatch.setattr("agi.core.dht.agi_hpc.entries.SystemClock.wall_ms", lambda self: 1_800_000_500_000)


@pytest.mark.parametrize("known", [False, True])
async def test_a_node_joins_and_leaves(stores, known: bool) -> None:
    ring = HashRing([NODES["a"], NODES["b"]])
    entries = await fill(stores, ring)
    plans = {
        name: await DataMigrator(ring, stores[name], 7, stores=stores).plan_join(NODES["c"]) for name in ("a", "b")
    }
    if known:  # The application may add the node before or after migrating.
        ring.add_node(NODES["c"])
    for name in ("a", "b"):
        moved = await DataMigrator(ring, stores[name], 7, stores=stores).on_node_join(NODES["c"])
        assert moved == sum(plan.estimated_keys for plan in plans[name]) > 0
        assert {plan.source_node.node_id for plan in plans[name]} == {"a", "b"}
    ring.add_node(NODES["c"])
    await check(stores, ring, entries)
    if known:
        ring.remove_node("b")
    migrator = DataMigrator(ring, stores["a"], 7, stores=stores)
    assert {plan.target_node.node_id for plan in await migrator.plan_leave(NODES["b"])} == {"a", "c"}
    assert await migrator.on_node_leave(NODES["b"]) > 0 == await migrator.on_node_leave(NODES["b"])
    if not known:
        ring.remove_node("b")
    await check(stores, ring, entries)


async def test_the_ranges_of_a_plan_hold_the_keys() -> None:
    ring, store = HashRing([NODES["a"]]), Plain()
    for i in range(100):
        await store.put(DHTEntry(f"k{i}", b""))
    [plan] = await DataMigrator(ring, store).plan_join(NODES["b"])
    ring.add_node(NODES["b"])
    assert sorted(plan.key_ranges) == sorted(ring.get_partition("b")) and plan.estimated_keys == sum(
        ring.get_node(key).node_id == "b" for key in store.entries
    )


async def test_concurrent_changes_are_migrated() -> None:
    ring, source, target = HashRing([NODES["a"]]), Plain(), Plain()
    ring.add_node(NODES["b"])
    moving = [f"k{i}" for i in range(100) if ring.get_node(f"k{i}").node_id == "b"][:2]
    for key in moving:
        await source.put(DHTEntry(key, b"old", 1))
    await target.put(DHTEntry(moving[0], b"newest", 9))
    changes = {moving[1]: DHTEntry(moving[1], b"changed", 2)}
    source.on_get = lambda key: source.entries.update({key: changes.pop(key)} if key in changes else {})
    await DataMigrator(ring, source, stores={"a": source, "b": target}).on_node_join(NODES["b"])
    assert source.entries == {} and [target.entries[key].value for key in moving] == [b"newest", b"changed"]
    await source.put(DHTEntry(moving[1], b"again", 3))
    source.on_get = lambda key: source.entries.pop(key, None)  # It is deleted while it moves.
    await DataMigrator(ring, source, stores={"a": source, "b": target}).on_node_join(NODES["b"])
    assert source.entries == {} and set(target.entries) == {moving[0]}


async def test_wrong_calls() -> None:
    with pytest.raises(InvalidRequest, match="last node"):
        await DataMigrator(HashRing([NODES["a"]]), Plain()).on_node_leave(NODES["a"])
    with pytest.raises(InvalidRequest, match="batch_size must be at least 1"):
        DataMigrator(HashRing(), Plain(), 0)

"""Entry migration when a node joins or leaves an application-managed ring."""

from __future__ import annotations

import itertools

import pytest
from cluster import Cluster

from agi.core.dht.errors import InvalidRequest, StorageError
from agi.core.dht.migration import ClusterBackend, DataMigrator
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


async def test_join_plan_matches_the_ranges_and_keys_of_the_new_node() -> None:
    ring = HashRing([NODES["a"]])
    store = Plain()
    for i in range(100):
        await store.put(DHTEntry(f"k{i}", b""))
    [plan] = await DataMigrator(ring, store).plan_join(NODES["b"])
    ring.add_node(NODES["b"])
    assert sorted(plan.key_ranges) == sorted(ring.get_partition("b"))
    assert plan.estimated_keys == sum(ring.get_node(key).node_id == "b" for key in store.entries)


async def test_concurrent_changes_are_migrated() -> None:
    ring = HashRing([NODES["a"]])
    source = Plain()
    target = Plain()
    ring.add_node(NODES["b"])
    moving = [f"k{i}" for i in range(100) if ring.get_node(f"k{i}").node_id == "b"][:2]
    for key in moving:
        await source.put(DHTEntry(key, b"old", 1))
    await target.put(DHTEntry(moving[0], b"newest", 9))
    changes = {moving[1]: DHTEntry(moving[1], b"changed", 2)}
    source.on_get = lambda key: source.entries.update({key: changes.pop(key)} if key in changes else {})
    await DataMigrator(ring, source, stores={"a": source, "b": target}).on_node_join(NODES["b"])
    assert source.entries == {}
    assert [target.entries[key].value for key in moving] == [b"newest", b"changed"]
    await source.put(DHTEntry(moving[1], b"again", 3))
    source.on_get = lambda key: source.entries.pop(key, None)  # It is deleted while it moves.
    await DataMigrator(ring, source, stores={"a": source, "b": target}).on_node_join(NODES["b"])
    assert source.entries == {}
    assert set(target.entries) == {moving[0]}


async def test_invalid_calls_are_refused() -> None:
    with pytest.raises(InvalidRequest, match="last node"):
        await DataMigrator(HashRing([NODES["a"]]), Plain()).on_node_leave(NODES["a"])
    with pytest.raises(InvalidRequest, match="batch_size must be at least 1"):
        DataMigrator(HashRing(), Plain(), 0)


class Interrupted(Exception):
    pass


class Steps:
    """Numbers the moments before and after each call that a migration makes to a store, and acts at chosen ones."""

    def __init__(self, *stores: StorageBackend) -> None:
        self.actions = {}
        self.count = 0
        self.active = False
        for store, name in itertools.product(stores, ("get", "put", "delete", "scan")):
            setattr(store, name, self._counted(getattr(store, name), name, store is stores[0]))

    def _counted(self, call, name: str, of_source: bool):
        async def counted(*arguments):
            # A store without a conditional delete cannot protect a write that comes just before a delete.
            await self._step(unsafe=of_source and name == "delete")
            result = await call(*arguments)
            await self._step(unsafe=of_source and name == "get")
            return result

        return counted

    async def _step(self, *, unsafe: bool) -> None:
        if self.active:
            self.count += 1
            action = self.actions.get(self.count)
            if action is Interrupted:
                raise Interrupted
            if action is not None and not unsafe:
                self.active = False
                await action()
                self.active = True

    async def migrate(self, source, target, actions) -> bool:
        """Runs a new migrator, as after a crash. Returns whether it finished."""
        self.actions = actions
        self.count = 0
        self.active = True
        try:
            await DataMigrator(HashRing([NODES["b"]]), source, stores={"b": target}).on_node_leave(NODES["a"])
        except Interrupted:
            return False
        finally:
            self.active = False
        return True


class Stamping(ClusterBackend, Plain):
    """Assigns its own versions and timestamps, as a cluster does."""

    get = Plain.get
    delete = Plain.delete
    scan = Plain.scan
    count = Plain.count

    def __init__(self, now) -> None:
        Plain.__init__(self)
        self._now = now

    async def put(self, entry):
        at = self._now()
        return await Plain.put(self, DHTEntry(entry.key, entry.value, at << 26, 0, at, at))


class Application:
    """The model: the value that the application wrote last must end up in the target."""

    def __init__(self, edits: bool, clustered: bool) -> None:
        self._edits = edits
        self._now = itertools.count(1_800_000_000).__next__
        self.source = Plain()
        self.target = Stamping(self._now) if clustered else Plain()
        self.steps = Steps(self.source, self.target)
        self.last = b""
        self._version = 0

    async def write(self, store=None) -> None:
        store = store or self.source
        self._version += 1
        self.last = b"%d" % self._version
        at = self._now()
        entry = await store.get("k") if self._edits else None
        if entry is not None:
            entry.value = self.last  # The version and timestamps stay.
        else:
            entry = DHTEntry("k", self.last, self._version, 0, at, at)
        await store.put(entry)

    async def migrate(self, actions) -> bool:
        return await self.steps.migrate(self.source, self.target, actions)

    async def check(self, case) -> None:
        assert await self.migrate({})
        assert {key: entry.value for key, entry in self.target.entries.items()} == {"k": self.last}, case
        assert self.source.entries == {}, case


STEPS = range(1, 24)


@pytest.mark.parametrize("clustered", [False, True])
@pytest.mark.parametrize("between", ["", "s", "t", "st", "ts"])
async def test_a_twice_interrupted_migration_keeps_the_last_write(clustered: bool, between: str) -> None:
    """After each interruption, the application writes to the source (s) or the target (t)."""
    finished = False
    for first, second in itertools.product(STEPS, STEPS):
        application = Application(False, clustered)
        await application.write(application.target)
        await application.write()
        for step in (first, second):
            finished |= await application.migrate({step: Interrupted})
            for side in between:
                await application.write(application.source if side == "s" else application.target)
        await application.check((first, second))
    assert finished  # The steps cover a whole migration.


@pytest.mark.parametrize("clustered", [False, True])
@pytest.mark.parametrize("edits", [False, True])
async def test_a_write_during_an_interrupted_migration_survives(clustered: bool, edits: bool) -> None:
    for (write, stop), again in itertools.product(itertools.combinations(range(27), 2), (False, True)):
        application = Application(edits, clustered)
        await application.write()
        await application.migrate({write: application.write, stop: Interrupted})
        if again:
            await application.write()
        await application.check((write, stop, again))


async def test_a_migration_into_a_cluster_and_back_resumes_at_every_step() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        for step in STEPS:
            own = Plain()
            theirs = ClusterBackend(client)
            for source, target in (own, theirs), (theirs, own):
                steps = Steps(source, target)
                if source is own:
                    await source.put(DHTEntry("k", b"old"))
                await steps.migrate(source, target, {step: Interrupted})
                entry = await source.get("k")
                if entry is not None:
                    entry.value += b" and new"
                    await source.put(entry)
                expected = (entry or await target.get("k")).value
                assert await steps.migrate(source, target, {})
                assert await target.scan("", 9) == [("k", expected)]
                assert await source.scan("", 9) == []


async def test_a_write_over_the_copy_wins_whatever_its_version() -> None:
    overwritten = 0
    for step in STEPS:
        application = Application(False, False)
        await application.write()
        await application.migrate({step: Interrupted})
        if "k" in application.target.entries:
            overwritten += 1
            application.last = b"later"
            await application.target.put(DHTEntry("k", b"later", version=0))
        await application.check(step)
    assert overwritten


async def test_entry_refused_by_the_target_stays_at_the_source() -> None:
    class Refusing(Plain):
        async def put(self, entry):
            return False

    source = Plain()
    await source.put(DHTEntry("k", b"v"))
    with pytest.raises(StorageError, match="must store 'k'"):
        await DataMigrator(HashRing([NODES["b"]]), source, stores={"b": Refusing()}).on_node_leave(NODES["a"])
    assert (await source.get("k")).value == b"v"


async def test_a_stale_entry_that_expires_does_not_delete_the_newer_one() -> None:
    source = Plain()
    target = Plain()
    await source.put(DHTEntry("k", b"old", 1))
    await target.put(DHTEntry("k", b"new", 2))
    source.on_get = lambda key: source.entries.pop(key, None)
    await DataMigrator(HashRing([NODES["b"]]), source, stores={"b": target}).on_node_leave(NODES["a"])
    assert (await target.get("k")).value == b"new"


async def test_nothing_moves_between_two_handles_of_one_store() -> None:
    source = Plain()
    target = Plain()
    target.entries = source.entries
    entry = DHTEntry("k", b"only copy")
    await source.put(entry)
    assert await DataMigrator(HashRing(), source, stores={"a": target}).on_node_join(NODES["a"]) == 0
    assert source.entries == {"k": entry}


async def test_a_key_created_again_after_its_move_is_not_lost(stores, caplog) -> None:
    source = stores["a"]
    target = stores["b"]
    migrator = DataMigrator(HashRing([NODES["b"]]), source, stores=stores)
    await source.put(DHTEntry("k", b"old", 5, 0, 1e9, 1e9))
    assert await migrator.on_node_leave(NODES["a"]) == 1
    await source.put(DHTEntry("k", b"new"))
    assert await migrator.on_node_leave(NODES["a"]) == 0
    assert (await source.get("k")).value == b"new"
    assert (await target.get("k")).value == b"old"
    assert "'k' stays in the source" in caplog.text
    await target.delete("k")
    assert await migrator.on_node_leave(NODES["a"]) == 1
    assert await source.scan("", 9) == []
    assert (await target.get("k")).value == b"new"

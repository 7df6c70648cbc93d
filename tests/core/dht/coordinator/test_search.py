"""Cluster-wide vector search: results after every kind of write, and while nodes fail."""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Sequence
from typing import Any
from unittest import mock

import msgspec
import numpy as np
import pytest
from cluster import LOST, Cluster
from membership.changes_support import HASTY
from waiting import until

from agi.core.dht import DHTClient
from agi.core.dht.client.api.search import Collection, NewItem
from agi.core.dht.errors import InvalidKey, InvalidRequest, NotFound, NotReady, ProtocolMismatch, Unavailable
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.formats.vectors import pack_item
from agi.core.dht.protocol.wire.search_messages import Nearest, ReplicaNearest
from agi.core.dht.search.index import Index
from agi.core.dht.types import NOWHERE, MemberStatus

VECTORS = np.random.default_rng(2).normal(size=(300, 8)).astype(np.float32)
UNIT = VECTORS / np.linalg.norm(VECTORS, axis=1, keepdims=True)


def exact(query: int, k: int = 10, among: Sequence[int] = range(300)) -> list[int]:
    scores = UNIT @ UNIT[query]
    return sorted(among, key=lambda i: -scores[i])[:k]


async def filled(client: DHTClient, count: int = 300) -> Collection:
    notes = await client.collection("notes:", dims=8)
    await notes.put_many({f"{i % 7}:{i}": NewItem(VECTORS[i], b"%d" % i, {"n": i}) for i in range(count)})
    return notes


async def found(notes: Collection, query: int, k: int = 10, **given: Any) -> list[int]:
    return [int(hit.value) for hit in await notes.search(VECTORS[query], k, **given)]


@pytest.mark.parametrize("nodes", [1, 3, 5])
async def test_finds_the_nearest_items(nodes: int) -> None:
    async with Cluster(nodes) as cluster:
        notes = await filled(await cluster.client())
        for query in range(0, 300, 60):
            assert await found(notes, query) == exact(query)
            assert await found(notes, query, where={"n": {"$lt": 50}}) == exact(query, among=range(50))
            assert await found(notes, query, 3, under="3:") == exact(query, 3, range(3, 300, 7))
            assert await found(notes, query, where={"n": 5}, consistency="one") == [5]
        assert len(await notes.search(VECTORS[0], 1000)) == 300
        hit = (await notes.search(VECTORS[9], 1))[0]
        assert (hit.key, hit.value, hit.fields, round(hit.score, 4)) == ("2:9", b"9", {"n": 9}, 1)
        assert np.array_equal(np.asarray(hit.vectors[0]), VECTORS[9])
        assert hit.entry.version > 0
        item = await notes.get("2:9")
        assert item is not None
        assert (item.value, item.fields) == (b"9", {"n": 9})
        assert await notes.get("no") is None


async def test_each_write_is_searchable_immediately() -> None:
    """Each step is followed by a search at another node."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        rng = random.Random(3)
        notes = await client.collection("notes:", dims=8)
        held: dict[str, int] = {}
        for step in range(150):
            key = f"k{rng.randrange(25)}"
            number = rng.randrange(300)
            kind = rng.choice(("put", "put", "delete", "if_absent", "transact"))
            packed = notes.packed(VECTORS[number], b"%d" % number)
            if kind == "put":
                await notes.put(key, VECTORS[number], b"%d" % number)
            elif kind == "delete":
                await notes.delete(key)
            elif kind == "if_absent" and key not in held:
                await client.put(f"notes:{key}", packed, if_absent=True)  # From now on the key is a register.
            elif kind == "transact":
                await client.transact(_putting(f"notes:{key}", packed, f"other:{step}"))
            else:
                continue
            held.pop(key, None)
            if kind != "delete":
                held[key] = number
            hits = await notes.search(VECTORS[number], 30)
            assert {hit.key: int(hit.value) for hit in hits} == held, (step, kind)


async def test_every_node_finds_an_item_only_by_its_new_vector_and_metadata() -> None:
    """One replica has missed the new item, so its index still proposes the old one."""
    async with Cluster(3, settings={"dht.hints.bytes_max_mb": 0}) as cluster:
        for at in range(3):
            client = await cluster.client()
            for name, node in client._core.live().cluster.nodes.items():
                node.searches = name == f"n{at}"
            notes = await client.collection(f"c{at}:", dims=2)
            await notes.put_many({"a": NewItem([1, 0], b"", {"is": "old"}), "b": NewItem([1, 1], b"", {"is": "old"})})
            assert await notes.count(where={"is": "old"}, consistency="ALL") == 2
            await asyncio.sleep(0.1)
            with mock.patch.object(cluster.node(at).replica, "write"):
                await notes.put("a", [0, 1], fields={"is": "new"})
            assert cluster.held(f"c{at}:a").count(cluster.held(f"c{at}:a")[at]) == 1
            assert [hit.key for hit in await notes.search([1, 0], 1)] == ["b"]
            for state, key in (("old", "b"), ("new", "a")):
                assert [hit.key for hit in await notes.search([0, 1], where={"is": state})] == [key]
            assert cluster.node(at).metrics.operations["search"] == 4


async def test_a_search_fails_unless_it_covers_every_item() -> None:
    async with Cluster(5) as cluster:
        notes = await filled(await cluster.client(timeout=1.0), 20)
        for node in (3, 4):
            await cluster.down(node)
        alive = next(i for i in range(20) if len({3, 4} & {*cluster.holders(f"notes:{i % 7}:{i}")}) < 2)
        for call in (notes.search(VECTORS[alive], 1), notes.count(), notes.list_items(1)):
            with pytest.raises(Unavailable):
                await call


async def test_consistency_one_searches_one_node_instead_of_two() -> None:
    async with Cluster(3) as cluster:
        notes = await filled(await cluster.client(), 20)
        await notes.search(VECTORS[0], consistency="ALL")
        for level, nodes in (("one", 1), ("quorum", 2)):
            with mock.patch.object(Index, "compare", autospec=True, side_effect=Index.compare) as compared:
                assert await found(notes, 3, consistency=level) == exact(3, among=range(20))
            assert compared.call_count == nodes


def _putting(key: str, value: bytes, other: str) -> Any:
    async def change(tx: Any) -> None:
        tx.put(key, value)
        tx.put(other, b"")

    return change


async def test_item_with_a_ttl_expires() -> None:
    async with Cluster(3) as cluster:
        notes = await filled(await cluster.client(), 5)
        await notes.put("short", VECTORS[7], b"7", ttl_seconds=60)
        assert 7 in await found(notes, 7)
        cluster.pass_time(61_000)
        assert sorted(await found(notes, 7)) == [0, 1, 2, 3, 4]


async def test_results_stay_complete_while_nodes_die_and_restart() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        notes = await filled(client)
        for node in range(3):
            await cluster.down(node)
            assert await found(notes, node) == exact(node)
            gone = exact(node, 3)  # The dead node misses this.
            await notes.delete_many([f"{i % 7}:{i}" for i in gone])
            await cluster.up(node)
            await cluster.down((node + 1) % 3)
            assert await found(notes, node) == exact(node, 13)[3:]
            await notes.put_many({f"{i % 7}:{i}": NewItem(VECTORS[i], b"%d" % i, {"n": i}) for i in gone})
            await cluster.up((node + 1) % 3)
            await cluster.settled()


@pytest.mark.parametrize("change", ["join", "leave", "remove", "weight"])
async def test_results_stay_complete_during_a_membership_change(change: str) -> None:
    async with Cluster(3 if change == "join" else 4, settings=HASTY) as cluster:
        client = await cluster.client()
        notes = await filled(client)
        over = False

        async def searches() -> int:
            asked = 0
            while not over:
                assert await found(notes, asked % 280) == exact(asked % 280)  # Two neighbours of item 287 are tied.
                asked += 1
                await asyncio.sleep(0.01)
            return asked

        task = asyncio.create_task(searches())
        if change == "join":
            await cluster.add()
        elif change == "leave":
            await client.leave("n3")
        elif change == "remove":
            await cluster.down(3)
            await until(lambda: all(node.detector.status("n3") is MemberStatus.DEAD for node in cluster.living()))
            await client.remove("n3")
        else:
            await client.set_weight("n3", 2.0)
        await until(lambda: not cluster.node(0).known_topology.in_transition)
        over = True
        assert await task > 1
        assert await notes.count() == 300


async def test_cluster_with_broken_indexes_keeps_serving(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without (M9) a fault in a search would end the nodes, or fail writes."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        notes = await filled(client, 50)
        assert await found(notes, 3, 1) == [3]
        with monkeypatch.context() as broken:
            broken.setattr(Index, "take", lambda self, records: 1 / 0)
            await notes.put("more", VECTORS[60], b"60")
            broken.setattr(Index, "compare", lambda *_: 1 / 0)
            with pytest.raises(Unavailable):
                await notes.search(VECTORS[3], 1, timeout=0.2)
        assert await found(notes, 60, 1) == [60]
        assert cluster.fatal == []


async def test_write_refused_by_every_store_is_removed_from_the_index() -> None:
    """A full disk refuses a write that was already indexed. Without (M7) it would rank first forever."""
    async with Cluster(3) as cluster:
        notes = await filled(await cluster.client(), 30)
        assert await found(notes, 3, 2) == exact(3, 2, range(30))
        ghost = pack(b"notes:ghost", notes.packed(VECTORS[3]), 1 << 60, 1)
        for node in cluster.living():
            node.indexes.changed({b"notes:ghost": ghost})
        for _ in range(3):  # Each node is asked.
            assert await found(notes, 3, 2) == exact(3, 2, range(30))
        assert [state.items for node in cluster.living() for state in node.indexes.state()] == [30] * 3


async def test_unresponsive_node_does_not_delay_searches() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=1.0)
        cluster.rule(lambda src, dst, message: LOST if isinstance(message, ReplicaNearest) and dst == "n2" else None)
        notes = await filled(client, 20)
        for query in range(4):
            assert await found(notes, query, 1) == [query]


async def test_all_clients_must_match_the_collection_definition() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        with pytest.raises(NotFound):
            await client.collection("notes:")
        await asyncio.gather(*(each.collection("notes:", dims=8, model="m1") for each in (client, other)))
        assert (await other.collection("notes:")).definition.dims == 8
        for given in ({"dims": 9}, {"dims": 8, "metric": "dot"}, {"dims": 8, "model": "m2"}):
            with pytest.raises(InvalidRequest, match="8 dimensions, the metric cosine and the model 'm1'"):
                await other.collection("notes:", **given)  # type: ignore[arg-type]
        for given in ({"dims": 0}, {"dims": 1 << 20}, {"dims": 8, "metric": "manhattan"}, {"dims": "8"}):
            with pytest.raises(InvalidRequest):
                await client.collection("new:", **given)  # type: ignore[arg-type]
        assert [key for key, _ in await client.scan()] == ["vectors:notes:"]


async def test_bad_input_is_refused_before_anything_is_written() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        notes = await filled(client, 3)
        for vector in ([1.0] * 7, [float("nan")] * 8, [float("inf")] * 8, ["a"] * 8):
            with pytest.raises(InvalidRequest):
                await notes.put("wrong", vector)  # type: ignore[arg-type]
            with pytest.raises(InvalidRequest):
                await notes.put_many({"right": NewItem(VECTORS[0]), "wrong": NewItem(vector)})  # type: ignore[arg-type]
            with pytest.raises(InvalidRequest):
                await notes.search(vector)  # type: ignore[arg-type]
        with pytest.raises(InvalidRequest, match="NewItem"):
            await notes.put_many({"wrong": (VECTORS[0], b"")})  # type: ignore[dict-item]
        for call in (notes.put(5, VECTORS[0]), notes.get(5), notes.delete(5), notes.search(VECTORS[0], under=5)):  # type: ignore[arg-type]
            with pytest.raises(InvalidKey, match="key must be a str"):
                await call
        with pytest.raises(InvalidRequest, match="fields must be a dict"):
            await notes.put("wrong", VECTORS[0], fields=["a"])  # type: ignore[arg-type]
        with pytest.raises(InvalidRequest, match=r"dims must be an integer .*; got True"):
            await client.collection("other:", dims=True)
        for k in (0, 1001, "x", 1.5):
            with pytest.raises(InvalidRequest):
                await notes.search(VECTORS[0], k)  # type: ignore[arg-type]
        with pytest.raises(InvalidRequest, match=r"\$like"):
            await notes.search(VECTORS[0], where={"n": {"$like": 3}})
        await client.put("notes:plain", b"no item")
        await client.put("notes:broken", pack_item({}, np.full(8, np.nan, np.float32).tobytes(), 8, b""))
        assert len(await notes.search(VECTORS[0], 100)) == 3
        await notes.put("counted", VECTORS[0], fields={"n": np.int64(77)})  # type: ignore[dict-item]
        assert [hit.key for hit in await notes.search(VECTORS[0], where={"n": 77})] == ["counted"]
        await notes.delete("counted")
        await notes.put_many({f"large{i}": NewItem(VECTORS[0], bytes(6_000_000)) for i in range(3)})
        with pytest.raises(InvalidRequest, match="too large"):
            await notes.search(VECTORS[0], 4)
        assert len((await notes.search(VECTORS[0], 1))[0].value) in (1, 6_000_000)
        plain = await notes.get("plain")
        assert plain is not None
        assert (plain.value, plain.vectors) == (b"no item", ())


def _late(propose: Any, times: float) -> Any:
    """The replies of an index that refuses the first requests because it is not ready."""
    asked = 0

    async def proposed(request: ReplicaNearest) -> Any:
        nonlocal asked
        asked += 1
        if asked <= times:
            raise NotReady("n1 is still indexing")
        return await propose(request)

    return proposed


async def test_nodes_that_cannot_search_are_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    """They lack numpy."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        notes = await filled(client, 20)
        asked: list[str] = []
        cluster.rule(
            lambda src, dst, message: asked.append(dst) if isinstance(message, Nearest | ReplicaNearest) else None
        )

        def make_older(name: str) -> None:
            client._core.live().cluster.nodes[name].searches = False
            for node in cluster.living():
                peer = node.peers.all.get(name)
                if peer is not None and peer.hello is not None:
                    peer.hello = msgspec.structs.replace(peer.hello, searches=False)

        make_older("n2")
        for query in range(6):
            assert await found(notes, query, 1) == [query]
        assert asked
        assert "n2" not in asked
        n1 = cluster.node(1).indexes
        propose = n1.propose
        with monkeypatch.context() as late:  # It is still indexing, which is no reason to blame n2.
            late.setattr(n1, "propose", _late(propose, 2))
            assert await found(notes, 7, 1) == [7]
            late.setattr(n1, "propose", _late(propose, math.inf))
            with pytest.raises(Unavailable, match="n1 is still indexing; n2 cannot search"):
                await notes.search(VECTORS[0], timeout=0.2)
        make_older("n1")
        with pytest.raises(ProtocolMismatch, match=r"pip install 'agi-hpc\[search\]'"):
            await notes.search(VECTORS[0])
        make_older("n0")
        with pytest.raises(ProtocolMismatch, match="numpy"):
            await client.collection("other:", dims=3)
        assert await client.get("vectors:other:") is None
        for node in client._core.live().cluster.nodes.values():
            node.address = NOWHERE
        with pytest.raises(ProtocolMismatch, match="reopen the directory"):
            await client.collection("other:", dims=3)

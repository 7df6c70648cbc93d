"""Several nodes are down at once: what still works, and how they are removed."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter

import pytest
from cluster import Cluster
from structlog.testing import capture_logs
from waiting import until

from agi.core.dht.coordinator import scan
from agi.core.dht.errors import ChangeRefused, InvalidRequest, Unavailable
from agi.core.dht.protocol.wire.messages import Scan
from agi.core.dht.ring.topology import Member, Topology
from agi.core.dht.types import lock_key

ITEMS = {f"k{number:03}": b"%d" % number for number in range(200)}


def has_quorum(cluster: Cluster, lock: str) -> bool:
    return len(cluster.node(0).up(lock_key(lock))) >= 2


async def test_dead_nodes_are_removed_together() -> None:
    async with Cluster(7, factor=5) as cluster:
        client = await cluster.client()
        await client.put_many(ITEMS)
        for number in (5, 6):
            await cluster.down(number)
        await asyncio.sleep(5)
        for names, error in ((["n5", "n4"], ChangeRefused), (["n5", "n9"], InvalidRequest), ([], InvalidRequest)):
            with pytest.raises(error):
                await client.remove(names)
        assert (await client.plan("remove", ["n5", "n6"]))["arcs"]
        assert cluster.node(0).epoch == 1
        assert len((await client.remove(["n6", "n5", "n6"]))["members"]) == 5
        assert all(None not in cluster.held(key)[:5] for key in ITEMS)


async def test_a_group_that_holds_a_majority_of_some_keys_needs_lose_data() -> None:
    async with Cluster(7) as cluster:
        client = await cluster.client()
        for number in (5, 6):
            await cluster.down(number)
        await asyncio.sleep(5)
        with pytest.raises(ChangeRefused, match=r"too few replicas.*--lose-data"):
            await client.remove(["n5", "n6"])
        assert len((await client.remove(["n5", "n6"], lose_data=True))["members"]) == 5


async def test_a_rack_that_once_had_most_voters_can_be_removed() -> None:
    racks = {number: {"dht.node.rack": rack} for number, rack in enumerate("abcaab")}
    async with Cluster(5, formed=False, per_node=racks) as cluster:
        await cluster.settled()
        await cluster.add()
        client = await cluster.client()
        for number in (0, 3, 4):
            await cluster.down(number)
        await asyncio.sleep(5)
        assert len((await client.remove(["n0", "n3", "n4"]))["members"]) == 3


def test_only_a_completed_change_moves_votes_and_only_to_end_a_majority() -> None:
    def majorities(topology: Topology, names: tuple[str, ...]) -> list[bool]:
        places = [(topology.by_id[name].zone, topology.by_id[name].rack) for name in names]
        return [2 * max(Counter(place[:depth] for place in places).values()) > len(names) for depth in (1, 2)]

    for rng in map(random.Random, range(300)):
        zones = rng.choice(["x", "xxy", "xxyz"])
        count = rng.randint(1, 8)
        members = [Member(f"n{i}", f"d{i}", f"h{i}:1", 1, rng.choice("aabc"), rng.choice(zones)) for i in range(count)]
        base = Topology.first("c", 3, 1, "xxhash", members[:5]).next(members, "", 0)
        best = min(majorities(base, names) for names in itertools.combinations(base.by_id, len(base.voters)))
        after = base.finished(0).voters
        assert majorities(base, after) == best
        assert len({*after}) == len(base.voters)
        assert (after == base.voters) == (majorities(base, base.voters) == best)
        assert base.undone(0).voters == base.voters


async def test_the_error_for_a_lost_majority_of_voters_names_the_remedy() -> None:
    async with Cluster(7) as cluster:
        client = await cluster.client()
        for number in (1, 2, 3):
            await cluster.down(number)
        await asyncio.sleep(5)
        with pytest.raises(Unavailable, match="agi-dht topology recover"):
            await client.remove(["n1", "n2", "n3"], lose_data=True)


@pytest.mark.parametrize("lost", ["slot:2", "reach"])
async def test_a_semaphore_does_not_wait_for_a_key_that_it_can_do_without(lost: str) -> None:
    async with Cluster(7) as cluster:
        client = await cluster.client()
        now = asyncio.get_running_loop().time
        for number in (5, 6):
            await cluster.down(number)
        await asyncio.sleep(30)
        keys = "gate", "reach", "slot:0", "slot:1", "slot:2"
        name = next(name for name in ITEMS if [k for k in keys if not has_quorum(cluster, f"{name}:{k}")] == [lost])
        began = now()
        for _ in range(2):
            await (await client.semaphore(name, 2).acquire()).release()
        assert now() - began < 0.1


async def test_a_join_that_waits_for_a_dead_node_names_the_remedy() -> None:
    async with Cluster(4) as cluster:
        await cluster.down(3)
        await asyncio.sleep(5)
        with capture_logs() as logs:
            joiner = await cluster.add(wait=False)
            async with asyncio.timeout(8):
                await until(lambda: "waiting for n3, which is down" in joiner.waiting_for)
        assert "`agi-dht cancel`" in joiner.waiting_for
        assert "`agi-dht remove n3`" in joiner.waiting_for
        assert any(line["event"] == "change_waiting" and "remove n3" in line["reason"] for line in logs)


async def test_a_semaphore_passes_over_a_slot_without_a_quorum_while_scans_fail() -> None:
    async with Cluster(7) as cluster:
        client = await cluster.client()
        now = asyncio.get_running_loop().time
        for number in (5, 6):
            await cluster.down(number)
        await asyncio.sleep(5)
        with pytest.raises(Unavailable, match="not covered"):
            await client.scan()
        name = next(
            name
            for name in ITEMS
            if [has_quorum(cluster, f"{name}:{each}") for each in ("gate", "slot:0", "slot:1")] == [True, False, True]
        )
        began = now()
        async with client.semaphore(name, 2, timeout=5) as permit:
            assert permit.slot == 1
            assert now() - began < 2
            with pytest.raises(Unavailable):
                await client.semaphore(name, 2).try_acquire()
            waiter = asyncio.create_task(client.semaphore(name, 2, timeout=10).acquire())
            await asyncio.sleep(3)
        assert (await waiter).slot == 1


async def test_a_semaphore_finds_a_holder_with_a_larger_n_without_a_scan() -> None:
    async with Cluster(7) as cluster:
        client = await cluster.client()
        kinds = set()
        cluster.rule(lambda source, target, message: kinds.add(type(message)))
        *lower, last = [await client.semaphore("s", 9).acquire() for _ in range(9)]
        await asyncio.gather(*(permit.release() for permit in lower))
        with pytest.raises(InvalidRequest, match="held with n=9"):
            await client.semaphore("s", 1).acquire()
        await last.release()
        assert (await client.semaphore("s", 1).acquire()).slot == 0
        assert Scan not in kinds


@pytest.mark.parametrize("reverse", [False, True])
async def test_a_page_is_full_although_one_node_has_all_of_its_keys(reverse: bool) -> None:
    async with Cluster(5, factor=1) as cluster:
        client = await cluster.client()
        kinds = []
        count = 4 * scan.SHARE_MARGIN_KEYS
        keys = [key for key in map(str, range(1000)) if cluster.node(0).up(key.encode()) == ["n1"]]
        await client.put_many(dict.fromkeys(keys, b""))
        cluster.rule(lambda source, target, message: kinds.append(type(message)))
        found = await client.scan(limit=count, reverse=reverse)
        assert [key for key, _ in found] == sorted(keys, reverse=reverse)[:count]
        assert kinds.count(Scan) == 1

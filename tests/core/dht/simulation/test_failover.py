"""The failure of one node fails no call, no retry takes effect twice, and slow nodes fail no call that has time."""

import asyncio
from collections import Counter
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from agi.core.dht.coordinator.phases import RoundPhases
from agi.core.dht.protocol.registers import exactly_once, lineage
from agi.core.dht.protocol.registers.consensus import Done
from agi.core.dht.testing import quiet_logs, run_simulation
from agi.core.dht.types import BULK_VALUE_BYTES
from lab.failover.calls import ROWS
from lab.failover.contention import count_comebacks, count_exactly_once
from lab.failover.matrix import FAULTS, measure
from lab.healthy import healthy_cluster, in_new_process

FAST = [("put-shared", "hung", 3), ("put_many", "killed", 8), ("incr-hot", "peer-cut", 3), ("lock-shared", "hung", 3)]
DIAGONAL = [(row, FAULTS[index % len(FAULTS)], (3, 8)[index // len(FAULTS) % 2]) for index, row in enumerate(ROWS)]
"""Every row and every fault. `python -m lab failover` runs all combinations."""


@pytest.mark.parametrize(
    ("row", "fault", "nodes"),
    [
        *(pytest.param(*cell, marks=pytest.mark.smoke) for cell in FAST),
        *(cell for cell in DIAGONAL if cell not in FAST),
        ("search", "hung", 3),  # Opening a collection takes several requests, and each can meet the node.
    ],
)
def test_the_failure_of_one_node_fails_no_call(row, fault, nodes):
    cell = measure(row, fault, nodes, seed=1)
    assert cell.meets_goal, cell
    assert cell.calls, cell


def simulate(program, *args, seed=1):
    async def main(sim):
        return await program(await healthy_cluster(sim, 3), *args)

    with quiet_logs():
        return run_simulation(main, seed=seed).value


@pytest.fixture
def older_node():
    """Makes n1 send no lineage, as nodes up to 0.12.1 do not."""
    ask = RoundPhases._ask

    def without_origins(phases, replicas, items, *, accepting):
        for _, round_ in items if phases.requests.me == "n1" else ():
            round_.origin = b""
        ask(phases, replicas, items, accepting=accepting)

    with patch.object(RoundPhases, "_ask", without_origins):
        yield


@pytest.mark.parametrize("seed", range(3))
def test_increments_apply_once_under_overlapping_faults(seed):
    seen = simulate(count_exactly_once, 2, seed=seed)
    assert seen["ok"] > 500
    assert not seen["lost"]
    assert not seen["excess"]


def test_a_gap_in_the_lineage_leaves_outcomes_unknown(older_node):
    runs = [simulate(count_exactly_once, 2, seed=seed) for seed in range(2)]
    assert any(seen["unknown"] for seen in runs)
    assert not any(seen["lost"] or seen["excess"] for seen in runs)


@pytest.mark.mutation
def test_a_lineage_without_the_operations_ids_is_caught():
    def nameless(before, after):
        return [Done(b"", entry.version, entry.number) for entry in lineage.displaced_by(before, after)]

    with patch.object(exactly_once, "displaced_by", nameless):
        assert any(simulate(count_exactly_once, 1, seed=seed)["excess"] for seed in range(10))


@pytest.mark.mutation
def test_taking_a_gap_for_the_start_of_the_lineage_is_caught(older_node):
    def complete(*args, real=lineage.Lineage.extended):
        state = real(*args)
        return replace(state, done=(Done(b"", 0, 0), *state.done))

    with patch.object(lineage.Lineage, "extended", complete):
        assert any(simulate(count_exactly_once, 1, seed=seed)["excess"] for seed in range(10))


def test_an_overwritten_value_does_not_come_back():
    seen = simulate(count_comebacks, 0)
    assert seen["ok"] > 300
    assert not seen["comebacks"]
    assert not seen["failed"]


def slow_disks(cluster, sync_s):
    for disk in cluster.disks.values():
        disk.faults.sync_s = sync_s, sync_s


def slow_links(cluster, bytes_per_s):
    def carry_slowly(link, size, arrival, deliver):
        pair = (link._transport.host, link.other._transport.host)
        if {*pair} <= {*cluster.disks} and size >= BULK_VALUE_BYTES:
            arrival = free_at[pair] = max(arrival, free_at[pair]) + size / bytes_per_s
        carry(link, size, arrival, deliver)

    carry = cluster.network.carry
    free_at = Counter()
    cluster.network.carry = carry_slowly


@pytest.mark.parametrize(
    ("slow_down", "amount", "size"), [(slow_disks, 1.1, 1), (slow_disks, 3, 1), (slow_links, 125_000, 160_000)]
)
@pytest.mark.parametrize("seed", range(2))
def test_slow_nodes_fail_no_call_that_has_time(slow_down, amount, size, seed):
    async def change(tx):
        await tx.get_many(["a", "n", *map(str, range(4))])
        tx.put("b", bytes(size)), tx.put("c", b"1")

    async def calls(client):
        await client.put("a", bytes(size), if_absent=True)
        assert await client.get("a") == bytes(size)
        assert await client.incr("n") == 1
        assert await client.update("a", lambda value: value + b"1") == bytes(size) + b"1"
        await client.transact(change, timeout=300)
        async with client.lock("l", ttl=600, timeout=300) as lock:
            await client.transact(change, fence=lock, timeout=300)
        assert await client.get("c") == b"1"
        assert await client.delete("a")

    async def program(cluster):
        slow_down(cluster, amount)
        await in_new_process(cluster, "client", calls, timeout=120)
        await asyncio.sleep(240)
        assert not any(node.replica.promises or node.coordinator.pending for node in cluster.running.values())

    simulate(program, seed=seed)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", [1, 2])
def test_the_lineage_tells_the_outcome_of_a_commit_on_hot_keys(seed):
    """Over 16 other commits pass before one client has left the hung coordinator (X11)."""
    assert not measure("transaction-shared", "hung", 3, seed).errors

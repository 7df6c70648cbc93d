"""A healthy cluster whose links have a bandwidth and whose syncs take time (lab/links)."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import replace
from functools import partial

import pytest

from agi.core.dht.client.batching.versions import Versions
from agi.core.dht.errors import DHTError
from agi.core.dht.node.handlers.progress import ProgressNotices
from agi.core.dht.protocol.registers.transaction_terms import NewValue
from agi.core.dht.protocol.wire.messages import EarlyResults, RegisterAccept, ReplicaWrite
from agi.core.dht.testing import quiet_logs, run_simulation
from lab.healthy import in_new_process
from lab.links.cells import MBIT, SITES, Cell, Site
from lab.links.measure import cluster_at, measure

MB = 1_000_000
VALUE = bytes(range(250)) * 4000
SLOW_CLIENT = Site(client_rate=10 * MBIT, client_trip_s=0.02)

# Each with the most bytes that it may need, as a multiple of the least.
QUICK_CELLS = {
    "update/100B/sync400/one/3": 8,
    "transact/100B/sync400/one/3": 20,
    "put_if/1MB/sync400/one/3": 1.05,
    "put/1MB/sync400/one/8": 1.05,
    "get/1MB/regions/one/3": 1.05,
    "scan/1MB/gigabit/one/8": 1.7,  # Most values cross a second link, from their replica to the coordinator.
    "transact/1MB/gigabit/one/3": 1.05,
}
HEAVY_CELLS = {
    "get/8MB/gigabit/hot32/8": 1.5,
    "get_many/1MB/regions/shared16/8": 1.6,
    "put_if/8MB/regions/one/3": 1.05,
    "put_ttl/8MB/remote/shared16/3": 1.05,
    "put_ttl/8MB/sync400/shared16/3": 1.05,
    "update/8MB/remote/shared16/3": 1.05,
    "update/1MB/sync50/hot32/3": 1.6,  # Each update first sends a value that is outdated by its turn.
    "update/1MB/remote/hot32/8": 1.6,
    "transact/1MB/regions/many32/8": 1.3,
    "scan/1MB/regions/hot32/8": 1.9,
    "queue/8MB/regions/shared16/8": 1.4,
    "wait_for/8MB/regions/one/3": 1.3,
}


@pytest.mark.parametrize("name", [*QUICK_CELLS, *(pytest.param(name, marks=pytest.mark.heavy) for name in HEAVY_CELLS)])
def test_no_call_fails_and_no_value_is_sent_twice(name):
    measured = measure(Cell.parse(name))
    assert not measured.errors
    assert measured.bytes_ratio <= (QUICK_CELLS | HEAVY_CELLS)[name]


@pytest.mark.parametrize("name", ["transact/100B/sync400/shared16/8", "transact/1MB/sync400/shared16/3"])
def test_expected_failures_pass_with_a_timeout_of_twenty_syncs(name, monkeypatch):
    cell = Cell.parse(name)
    by_default = measure(cell)
    assert by_default.errors
    assert not by_default.has_unexpected_errors
    assert replace(by_default, cell=cell._replace(site="sync50")).has_unexpected_errors
    assert replace(by_default, errors=Counter(["Unavailable: no quorum"])).has_unexpected_errors

    limits = cell.limits()._replace(timeout_s=20 * SITES[cell.site].sync_s)
    monkeypatch.setattr(Cell, "limits", lambda _: limits)
    assert not measure(cell).errors


def test_without_notices_a_slow_coordinator_is_taken_for_hung(monkeypatch):
    monkeypatch.setattr(ProgressNotices, "_send_notices", lambda *_: None)
    assert measure(Cell.parse("update/100B/sync400/one/3")).errors


def simulate(program, site=SITES["rack"], nodes=3):
    async def main(sim):
        return await program(await cluster_at(sim, site, nodes))

    with quiet_logs():
        return run_simulation(main, seed=1).value


async def copies_sent(cluster, name, call):
    """Returns how many times the size of VALUE crosses links because of a call."""
    await asyncio.sleep(1)
    before = cluster.network.bandwidth.sent.total()
    await in_new_process(cluster, name, call)
    await asyncio.sleep(1)
    return round((cluster.network.bandwidth.sent.total() - before) / len(VALUE))


# --- a large value crosses each link once


async def reread_in_transaction(client):
    async def change(tx):
        await tx.get("k")
        await tx.get("other")
        tx.put("written", b"x")

    await client.transact(change)


READS = {
    "first get": lambda client: client.get("k"),
    "get at ALL": lambda client: client.get("k", consistency="ALL"),
    "linearizable get": lambda client: client.get("k", consistency="linearizable"),
    "scan": lambda client: client.scan("k"),
    "transaction": reread_in_transaction,
}


@pytest.mark.parametrize("is_register", [False, True])
@pytest.mark.parametrize("nodes", [3, 5])
def test_every_kind_of_read_moves_one_copy(nodes, is_register):
    async def program(cluster):
        await in_new_process(cluster, "writer", lambda client: client.put("k", VALUE, if_absent=is_register))
        return {name: await copies_sent(cluster, name, read) for name, read in READS.items()}

    copies = simulate(program, nodes=nodes)
    assert set(copies.values()) <= ({1} if nodes == 3 else {1, 2}), copies  # A coordinator may not be a replica.


@pytest.mark.parametrize("missed_by", ["n1", "n2", "n3"])
@pytest.mark.parametrize("is_register", [False, True])
def test_a_replica_that_missed_a_large_write_does_not_hide_it(missed_by, is_register):
    newer = VALUE[::-1]

    async def program(cluster):
        def losing(src, dst, message):
            is_write = isinstance(message, ReplicaWrite | RegisterAccept)
            return () if is_write and dst == missed_by else policy(src, dst, message)

        async def write(client):
            await client.put("k", VALUE, consistency="ALL", if_absent=is_register)
            cluster.network.policy = losing
            await client.put("k", newer)

        async def read(client):
            found = [await client.get("k") for _ in range(3)]
            found += [(await client.scan("k"))[0].value for _ in range(3)]
            cluster.network.policy = policy
            await client.touch("k", 3600)  # Its Accept reuses a value that one replica lacks.
            return [*found, await client.get("k", consistency="ALL"), await client.get("k", consistency="linearizable")]

        policy = cluster.network.policy
        await in_new_process(cluster, "writer", write)
        found = await in_new_process(cluster, "reader", read)
        return [value == newer for value in found]

    assert all(simulate(program))


@pytest.mark.parametrize("victim", range(3))
def test_large_reads_survive_a_hung_source(victim):
    async def program(cluster):
        await in_new_process(cluster, "writer", lambda client: client.put("k", VALUE, consistency="ALL"))
        hung = cluster.running["n1"].ring.replicas(b"k")[victim]
        began = cluster.sim.now + 1

        async def after_the_fault(read, client):
            await asyncio.sleep(began - cluster.sim.now)
            await read(client)

        reads = {name: read for name, read in READS.items() if "ALL" not in name}
        readers = [in_new_process(cluster, name, partial(after_the_fault, read)) for name, read in reads.items()]
        await asyncio.sleep(0.99)
        cluster.sim.hosts[hung].pause()
        await asyncio.gather(*readers)

    simulate(program, nodes=5)


def test_rank_zero_fetches_each_value_of_all_gather_once():
    async def program(cluster):
        async def rank(number, client):
            for _ in range(2):
                await asyncio.sleep(3 if number else 0)
                await client.all_gather("loss", VALUE[:100_000], rank=number, size=4)

        await asyncio.gather(*(in_new_process(cluster, f"rank{n}", partial(rank, n)) for n in range(4)))
        return cluster.network.bandwidth.received["rank0"]

    assert simulate(program) < 1.2 * 2 * 3 * 100_000


def test_a_large_read_does_not_slow_lookups_of_absent_keys():
    async def program(cluster):
        async def look_up(client):
            await client.put("large", bytes(4 * MB))
            await client.get("large")
            before = cluster.network.delivered
            await client.get_many([f"absent{number}" for number in range(5000)])
            return cluster.network.delivered - before

        return await in_new_process(cluster, "reader", look_up)

    assert simulate(program) < 250


# --- time


@pytest.mark.parametrize("call", ["update", "transact"])
def test_a_timeout_pauses_while_the_calls_own_value_is_in_transit(call):
    async def program(cluster):
        async def change(client):
            async def reverse(tx):
                tx.put("k", (await tx.get("k"))[::-1])

            await client.put("k", 3 * VALUE)
            began = cluster.sim.now
            await (client.update("k", lambda old: old[::-1]) if call == "update" else client.transact(reverse))
            return cluster.sim.now - began, await client.get("k") == 3 * VALUE[::-1]

        return await in_new_process(cluster, "client", change)

    took_s, is_changed = simulate(program, SLOW_CLIENT)
    assert is_changed, "twice the timeout"
    assert took_s > 4, "twice the timeout"


@pytest.mark.heavy
@pytest.mark.parametrize(("sync_s", "timeout_s"), [(0.001, 2), (0.12, 4)])  # The syncs of both runs count.
@pytest.mark.parametrize("rival", [None, "writes once", "keeps reading"])
@pytest.mark.parametrize("other_key", [None, "a", "z", "only read"])  # The smallest written key is the anchor.
def test_a_transaction_commits_although_its_transfers_take_seconds(other_key, rival, sync_s, timeout_s):
    old = VALUE[:300_000]
    new = VALUE[1:300_001]
    runs = []

    async def program(cluster):
        async def change(tx):
            runs.append(await tx.get("k"))
            if other_key == "only read":
                await tx.get(other_key)
            elif other_key:
                tx.put(other_key, b"1")
            if rival == "writes once" and len(runs) == 1:
                await in_new_process(cluster, "rival", lambda client: client.touch("k", 3600))
            tx.put("k", new)

        async def read(client):
            while not writer.done():
                await client.get(other_key or "absent", timeout=10)  # It waits for the commit (X2).
                await asyncio.sleep(0.2)

        await in_new_process(cluster, "first", lambda client: client.put("k", old))
        writer = in_new_process(cluster, "writer", lambda client: client.transact(change, timeout=timeout_s))
        if rival == "keeps reading":
            await in_new_process(cluster, "rival", read)
        await writer
        assert await in_new_process(cluster, "last", lambda client: client.get("k")) == new
        return cluster.network.bandwidth.sent["writer"]

    uploaded = simulate(program, Site(client_rate=0.6 * MBIT, client_trip_s=0.02, sync_s=sync_s))
    # A first run has no locks, so it may be taken for abandoned if it has an intent during its upload.
    may_lose = rival == "writes once" or other_key in ("z", "only read")
    assert set(runs) == {old}
    assert len(runs) <= 1 + may_lose
    assert uploaded < 1.15 * len(new) * len(runs)


def test_a_transaction_that_validates_a_read_uploads_its_value_once():
    async def program(cluster):
        async def change(tx):
            await tx.get("only read")
            tx.put("k", VALUE)

        return await copies_sent(cluster, "writer", lambda client: client.transact(change))

    assert simulate(program) == 3


async def hold_lock(key, seconds, client):
    async def slow(tx):
        await tx.get(key)
        if not conflicts:
            conflicts.append(await client.incr(key))  # The next run then locks its keys.
        else:
            await asyncio.sleep(seconds)
        tx.put(key, b"0")

    conflicts = []
    await client.transact(slow, timeout=2 * seconds)


@pytest.mark.parametrize("call", ["incr", "update", "transact"])
def test_a_busy_client_still_times_out_and_then_writes_nothing(call):
    async def program(cluster):
        async def busy(client):
            async def download():
                while True:
                    await client.get("large", consistency="ALL")

            async def write(tx):
                tx.put("locked", b"7")

            calls = {
                "incr": lambda: client.incr("locked", 7),
                "update": lambda: client.update("locked", lambda old: b"7"),
                "transact": lambda: client.transact(write),
            }
            await client.put("large", VALUE)
            downloads = [asyncio.ensure_future(download()) for _ in range(4)]
            await asyncio.sleep(3)
            began = cluster.sim.now
            with pytest.raises(DHTError):
                await calls[call]()
            took_s = cluster.sim.now - began
            for each in downloads:
                each.cancel()
            await holder
            await asyncio.sleep(3)
            return took_s, await client.get("locked")

        holder = in_new_process(cluster, "holder", partial(hold_lock, "locked", 12))
        return await in_new_process(cluster, "busy", busy)

    took_s, value = simulate(program, SLOW_CLIENT)
    assert took_s < 4
    assert value == b"0"


@pytest.mark.parametrize("ttl_s", [None, 30])
def test_a_ttl_does_not_make_a_slow_upload_go_twice(ttl_s):
    async def program(cluster):
        return await copies_sent(cluster, "writer", lambda client: client.put("k", 6 * VALUE, ttl_s))

    assert simulate(program, SLOW_CLIENT) == 3 * 6


# --- calls that share a batch


@pytest.mark.parametrize("loses_early_results", [False, True])
@pytest.mark.parametrize("call", ["incr", "put", "put with a node's versions", "delete", "get"])
def test_a_call_does_not_wait_for_the_lock_of_another_key(call, loses_early_results, monkeypatch):
    async def program(cluster):
        async def holder(client):
            if call != "get":
                await hold_lock("locked", 5, client)
                return
            # Reads pass a lock, but not the intent of a transaction that is about to commit.
            attempt = client._steps.new_attempt(0, client._steps.monotonic() + 10)
            await attempt.lock_keys([b"anchor"])
            await attempt.load([b"locked"])
            attempt._written = {b"locked": NewValue(b"0")}
            await attempt._write_intents([b"locked"], attempt._written)
            await asyncio.sleep(5)
            attempt.release()
            await asyncio.sleep(1)

        async def caller(client):
            async def timed(key):
                began = cluster.sim.now
                if call == "get":
                    result = await client.get(key, consistency="ALL", timeout=30)
                elif call.startswith("put"):
                    result = await client.put(key, b"1", timeout=30) > 0
                else:
                    result = await getattr(client, call)(key, timeout=30)
                return result, cluster.sim.now - began

            await client.put("other", b"41")
            await asyncio.sleep(1)
            if call in ("put with a node's versions", "delete"):
                monkeypatch.setattr(Versions, "stamp", lambda *_: None)
            return await asyncio.gather(timed("locked"), timed("other"))

        if loses_early_results:
            policy = cluster.network.policy
            cluster.network.policy = lambda *sent: () if isinstance(sent[2], EarlyResults) else policy(*sent)
        return (await asyncio.gather(*(in_new_process(cluster, each.__name__, each) for each in (holder, caller))))[1]

    (_, locked_s), (result, other_s) = simulate(program)
    assert result == {"incr": 42, "get": b"41"}.get(call, True)
    assert locked_s > 3
    assert other_s < 0.3 or loses_early_results


# --- nodes that answer pings but cannot serve


@pytest.mark.parametrize("call", ["incr", "put"])
def test_calls_leave_a_coordinator_that_reaches_only_other_nodes_than_the_replicas(call):
    async def program(cluster):
        replicas = cluster.running["n1"].ring.replicas(b"k")

        async def caller(client):
            for _ in range(8):  # Links to the replicas are opened on demand.
                await client.get("k")
                await asyncio.sleep(0.1)
            cluster.network.block(
                pair for other in replicas[1:] for pair in ((replicas[0], other), (other, replicas[0]))
            )
            for _ in range(3):
                await (client.incr("k") if call == "incr" else client.put("k", VALUE))

        await in_new_process(cluster, "caller", caller)

    simulate(program, nodes=6)


def test_an_isolated_node_is_better_than_a_silent_one():
    async def program(cluster):
        async def caller(number, client):
            await client.put(f"k{number}", b"first", consistency="ALL")
            await asyncio.sleep(fails_at + 0.3 * number - cluster.sim.now)
            try:
                await client.put(f"k{number}", b"second", consistency="ONE")
                await client.get(f"k{number}", consistency="ONE")
            except DHTError as error:
                failed[type(error).__name__] += 1
            await asyncio.sleep(3)

        failed = Counter()
        fails_at = cluster.sim.now + 2
        callers = [in_new_process(cluster, f"c{number}", partial(caller, number)) for number in range(10)]
        await asyncio.sleep(1.99)
        cluster.sim.hosts["n2"].pause()
        await asyncio.gather(*callers)
        return failed

    assert not simulate(program, nodes=2)


def test_a_blocked_event_loop_fails_no_write():
    async def program(cluster):
        async def caller(client):
            await client.incr("k")
            # The request reaches the node only after the block, as from a buffer that the loop had not flushed.
            cluster.network.clog("caller", "n1", 3)
            counting = asyncio.ensure_future(client.incr("k"))
            await asyncio.sleep(0.01)
            cluster.sim.loop.at(cluster.sim.now + 2.98, cluster.sim.hosts["caller"].resume)
            cluster.sim.loop.at(cluster.sim.now, cluster.sim.hosts["caller"].pause)
            return await counting

        return await in_new_process(cluster, "caller", caller)

    assert simulate(program) == 2


def test_a_rank_does_not_abandon_its_read_at_a_busy_node():
    async def program(cluster):
        timeouts = []

        async def rank(client):
            await client.put("plan", VALUE)
            get = client.get
            client._core.timeout_s = 30.0
            client.get = lambda key, **options: timeouts.append(options["timeout"]) or get(key, **options)
            assert await client.wait_for("plan") == VALUE

        await in_new_process(cluster, "rank", rank)
        return timeouts

    assert simulate(program) == [30.0]

"""Jobs that are added in transactions, with group commit, one-phase commit and unresolved intents."""

from __future__ import annotations

import asyncio
import functools
from unittest import mock

import pytest
from cluster import WAIT_S, Cluster
from queue_scenarios import run_all
from waiting import HANG_S, NEVER_S

from agi.core.dht import InvalidRequest, TimedOut, Transaction
from agi.core.dht.client.api.transactions import runs as transaction_runs
from agi.core.dht.client.queues import transactions as effects
from agi.core.dht.protocol.registers.transaction_terms import KEYS_MAX
from agi.core.dht.transactions import groups
from agi.core.dht.transactions.attempt import Attempt


@pytest.mark.parametrize("key", ["", "order"])
async def test_a_job_added_inside_a_transaction_joins_it(key: str) -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        queue = client.queue("jobs")
        runs = list[None]()

        async def order(tx: Transaction) -> None:
            runs.append(None)
            await tx.get("stock")
            await queue.add(b"run %d" % len(runs), key=key, timeout=WAIT_S)
            if len(runs) == 1:
                await client.put("stock", b"changed", if_absent=True)
            if len(runs) == 2:
                raise LookupError

        with pytest.raises(LookupError):
            await client.transact(order, timeout=WAIT_S)
        await client.transact(order, timeout=WAIT_S)
        assert await run_all(queue) == [b"run 3"]


async def test_another_clients_queue_needs_tx_or_a_key_inside_a_transaction() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        queue = (await cluster.client()).queue("jobs")
        with pytest.raises(InvalidRequest, match="tx=tx"):
            await client.transact(lambda _: queue.add(b"once per run"))
        await client.transact(lambda _: queue.add(b"keyed", key="once"))
        assert await run_all(queue) == [b"keyed"]


@pytest.mark.parametrize("nodes", [1, 3])
async def test_transactions_that_share_a_commit_add_only_their_own_jobs(
    nodes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Together they write more outbox entries than one commit can have."""
    for module in (groups, transaction_runs):
        monkeypatch.setattr(module, "FUNCTION_S", NEVER_S)
    monkeypatch.setattr(effects, "RELAY_WAIT_S", HANG_S)
    async with Cluster(nodes, factor=nodes) as cluster:
        client = await cluster.client()
        queue = client.queue("jobs")
        count = 2 * KEYS_MAX

        async def order(number: int, tx: Transaction) -> None:
            tx.put("orders", b"%d" % (int(await tx.get("orders") or 0) + 1))
            await queue.add(b"%d" % number, tx=tx)
            if not number % 4:
                raise LookupError

        client._steps.groups.use([b"orders"])  # As if a commit were in progress, so that all of them queue.
        calls = [client.transact(functools.partial(order, number), timeout=HANG_S) for number in range(count)]
        ordering = asyncio.gather(*calls, return_exceptions=True)
        await asyncio.sleep(0)
        client._steps.groups.free([b"orders"], None)
        committed = [number for number, error in enumerate(await ordering) if error is None]
        assert committed == [number for number in range(count) if number % 4]
        assert await client.get("orders") == b"%d" % len(committed)
        assert client._steps.groups.combined >= count - 4
        assert sorted(map(int, await run_all(queue))) == committed


@pytest.mark.usefixtures("two_phases")
@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("reader", ["scan", "reverse scan", "dump", "join", "repair"])
async def test_a_committed_job_is_found_while_its_intent_is_unresolved(nodes: int, reader: str) -> None:
    async with Cluster(nodes) as cluster:
        producer = await cluster.client()
        client = await cluster.client()
        crashing = producer.queue("jobs")
        queue = client.queue("jobs")

        async def order(tx: Transaction) -> None:
            tx.put("order", b"paid")  # The smallest key is the anchor, so the outbox entry gets an intent.
            await crashing.add(b"job", tx=tx)

        for _ in range(20):  # Scans cache the key ranges of these tombstones, and skip them.
            await producer.transact(order)
        await run_all(queue)
        assert await client.scan(queue._keys.outbox) == []
        with (
            mock.patch.object(crashing._adding, "relay", mock.AsyncMock()),
            mock.patch.object(Attempt, "_complete", mock.AsyncMock()) as resolve,
        ):
            await producer.transact(order)
        resolve.assert_called_once()
        if reader == "join":
            with pytest.raises(TimedOut):
                await queue.join(timeout=0)
        elif reader == "repair":
            await queue.repair()
            assert (await queue.status()).waiting == 1
        elif reader == "dump":
            assert sum([queue._keys.outbox in each.entry.key async for each in client.iterate_whole("queue:")]) == 1
        else:
            assert len(await client.scan(queue._keys.outbox, reverse=reader != "scan")) == 1

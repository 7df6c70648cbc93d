"""The audit log tells the keys that a request deletes from those that it writes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from cluster import Cluster
from node.audit_witnesses_support import audited
from node.audited_deletes_support import deleted

from agi.core.dht import Transaction


@pytest.mark.parametrize("nodes", [1, 3])
async def test_transactions_and_mixed_batches_log_their_deletes(tmp_path: Path, nodes: int) -> None:
    async with Cluster(nodes, factor=nodes, auditor=audited(tmp_path)) as cluster:
        client = await cluster.client()
        runs = list[None]()
        await client.put_many(dict.fromkeys(["anchor", "other", "alone", "batched", "locked"], b"1"))

        async def several(tx: Transaction) -> None:
            tx.delete("anchor")
            tx.delete("other")
            tx.put("written", b"")

        async def alone(tx: Transaction) -> None:
            runs.append(None)
            await tx.get("locked")
            if len(runs) == 1:  # The next run locks the key, with an intent that has no value either.
                await client.put("locked", b"2")
            tx.delete("alone")

        await client.transact(several)
        await client.transact(alone)
        await asyncio.gather(client.compare_and_set("batched", b"1", None), client.incr("counter"))
    assert len(runs) > 1
    assert deleted(tmp_path) == {"anchor", "other", "alone", "batched"}

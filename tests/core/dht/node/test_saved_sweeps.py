"""Both collectors continue the sweeps that version 0.9.1 has saved.

The JSON file is from a node of that version, with its clock in the year 2100. The node had four orphaned chunks and
four orphaned parts of a session. Each collector had completed one sweep, and passed two of these keys in the next one.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from cluster import Cluster

from agi.core.dht.node.garbage import chunk_gc
from agi.core.dht.storage.base import RecordBatch

SAVED = json.loads(Path(__file__).with_name("sweeps_of_0.9.1.json").read_text("utf-8"))
INTERVAL_MS = 3_600_000


async def restart_with_saved_state(cluster: Cluster, after_ms: int) -> None:
    ledger = cluster.node(0).ledger
    clock = cluster.clocks[0]
    await cluster.down(0)
    records = {key.encode(): bytes.fromhex(record) for key, record in SAVED["records"].items()}
    await cluster.stores[0].apply(RecordBatch(records, list(records)))
    await ledger.orphans.store(bytes.fromhex(SAVED["parts"]))
    await ledger.chores.store({chunk_gc.NAME: (0, bytes.fromhex(SAVED["chunks"]))})
    clock.ahead_ms += SAVED["saved_ms"] + after_ms - clock.wall_ms()
    await cluster.up(0)


@pytest.fixture(autouse=True)
def _no_scheduled_chores(monkeypatch: pytest.MonkeyPatch) -> None:
    async def idle(*_: object) -> None: ...

    monkeypatch.setattr("agi.core.dht.replica.chores.Chores._run_when_due", idle)


@pytest.mark.parametrize(("chore", "prefix"), [(chunk_gc.NAME, "large:piece:"), ("parts", "session-part:")])
@pytest.mark.parametrize("have_aged", [True, False])
async def test_a_saved_sweep_keeps_its_position_and_the_age_of_its_candidates(
    monkeypatch: pytest.MonkeyPatch, chore: str, prefix: str, have_aged: bool
) -> None:
    monkeypatch.setattr(chunk_gc, "GRACE_S", INTERVAL_MS / 1000)
    keys = sorted(key for key in SAVED["records"] if key.startswith(prefix))
    async with Cluster(1, factor=1, settings={"dht.expiry.parts_interval_ms": INTERVAL_MS}) as cluster:
        await restart_with_saved_state(cluster, INTERVAL_MS if have_aged else INTERVAL_MS // 2)
        client = await cluster.client()
        left = []
        for _ in range(2):
            await cluster.node(0).chores.run_now(chore)
            left.append([key async for key in client.iterate_keys(prefix)])
        passed = keys[:1] if chore == chunk_gc.NAME else keys[:2]  # The former repeats the value at which it stopped.
        assert left == ([passed, []] if have_aged else [keys, keys])


async def test_a_node_that_does_not_sweep_saves_the_same_state() -> None:
    async with Cluster(1, factor=1) as cluster:
        await restart_with_saved_state(cluster, 0)
        chores = cluster.node(0).chores
        await chores.save()
        assert chores.place(chunk_gc.NAME).hex() == SAVED["chunks"]

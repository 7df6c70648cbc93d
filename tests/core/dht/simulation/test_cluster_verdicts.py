"""A simulated cluster reports what is wrong with its nodes."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

import pytest
from simulated import record_of, simulate

from agi.core.dht.errors import StorageError, Unavailable
from agi.core.dht.protocol.formats.record import TOMBSTONE
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.testing import Simulation, SimulationError
from agi.core.dht.testing.simulation import free_clients
from lab.harness import guarded
from lab.healthy import healthy_cluster, in_new_process
from lab.report import Report


@pytest.mark.parametrize("kind", [KeyError, Unavailable, StorageError])
def test_only_a_disk_fault_excuses_a_failed_background_task(kind: type[Exception]) -> None:
    async def fail() -> None:
        raise kind("injected")

    async def body(sim: Simulation) -> None:
        cluster = await healthy_cluster(sim, 3)
        sim.hosts["n1"].run(cluster.running["n1"].own, fail(), "task")
        await asyncio.sleep(0.1)
        assert await cluster.wait_converged() is None
        assert not cluster.findings

    with nullcontext() if kind is StorageError else pytest.raises(SimulationError, match="injected"):
        simulate(body)


def test_a_batch_with_wrong_inserts_fails_the_simulation(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(sim: Simulation) -> None:
        cluster = await healthy_cluster(sim, 3)
        store = cluster.running["n1"].store
        write = store.write
        monkeypatch.setattr(store, "write", lambda batch: write(type(batch)(batch.records)))
        await in_new_process(cluster, "app", lambda client: client.put("k", b"v"))
        await asyncio.sleep(0.1)

    with pytest.raises(SimulationError, match="inserts must be"):
        simulate(body)
    monkeypatch.undo()
    free_clients()  # The exception and the patch kept them alive.


@pytest.mark.parametrize(("divisor", "checks"), [(1, set()), (0, {"program"})])
def test_a_bug_that_a_node_only_logs_is_a_finding(divisor: int, checks: set[str]) -> None:
    async def body(sim: Simulation) -> None:
        cluster = await healthy_cluster(sim, 3)
        cluster.running["n1"].on_member_status(lambda member, status: 1 // divisor)
        sim.hosts["n2"].kill(power_loss=False)
        await asyncio.sleep(15)

    report = guarded(Report(1, "", ""), body, 100, None)
    assert {finding.check for finding in report.findings} == checks


@pytest.mark.parametrize("wait", ["wait_equal", "wait_reclaimed"])
def test_a_wait_checks_the_keys_of_an_iterator_until_its_deadline(wait: str) -> None:
    async def body(sim: Simulation) -> None:
        cluster = await healthy_cluster(sim, 3)
        await cluster.running["n1"].store.apply(RecordBatch({b"k": record_of(b"k", b"", flags=TOMBSTONE)}, [b"k"]))
        assert await getattr(cluster, wait)(["k"], 0.1) is not None
        assert await getattr(cluster, wait)(iter(["k"]), 0.1) is not None

    simulate(body)

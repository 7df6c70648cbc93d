"""An operator's commands wait for a node that has just started to fetch the cluster's roles."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest

from agi.core.dht.client import DHTClient
from agi.core.dht.client.api.admin.restore import ClusterRestore
from agi.core.dht.client.api.admin.snapshots import list_snapshots
from agi.core.dht.client.api.base import core_of
from agi.core.dht.node.auth import role_table
from agi.core.dht.node.handlers.queries import HOLD_S
from agi.core.dht.protocol.access import ADMIN, NODE, USER, Principal
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.hlc import from_ms
from agi.core.dht.testing import quiet_logs, run_simulation
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.simulation import Simulation
from lab.healthy import FORM_S, healthy_scenario, in_new_process


async def restore(client: DHTClient) -> bool:
    target = ClusterRestore(core_of(client), "20260101T000000Z-0123abcd")
    await target.begin()
    await target.send({b"k": pack(b"k", b"v", from_ms(1000), 7)})
    await target.finish(b"")
    return await client.get("k") == b"v"


async def repair(client: DHTClient) -> bool:
    reports = await client.repair()
    return len(reports) == 3 and not any(report.get("error") for report in reports.values())


async def snapshots(client: DHTClient) -> bool:
    return await list_snapshots(core_of(client)) == ([], {})


async def set_weight(client: DHTClient) -> bool:
    return (await client.set_weight("n1", 2))["epoch"] > 1


async def locate(client: DHTClient) -> bool:
    return bool(await client.locate("k"))


@pytest.mark.parametrize(
    ("command", "delay_s"),
    [*((command, 2.0) for command in (restore, repair, snapshots, set_weight, locate)), (restore, 2.5 * HOLD_S)],
)
def test_a_command_waits_for_the_roles(
    command: Callable[[DHTClient], Awaitable[bool]], delay_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(role_table, "FIRST_EXCHANGE_S", delay_s)

    async def main(sim: Simulation) -> bool:
        cluster = SimCluster(sim, healthy_scenario(sim.seed, 3))
        cluster.network.principals |= {name: Principal("dht", NODE, name) for name in cluster.scenario.nodes}
        cluster.network.principals["operator"] = Principal("dht", USER, "ann", (ADMIN,))
        assert await cluster.wait_converged(FORM_S) is None

        async def at_once(client: DHTClient) -> bool:
            assert not any(node.guard.has_current_roles() for node in cluster.running.values())
            return await command(client)

        return await in_new_process(cluster, "operator", at_once)

    with quiet_logs():
        assert run_simulation(main, seed=1).value

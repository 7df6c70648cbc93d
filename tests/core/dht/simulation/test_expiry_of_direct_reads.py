"""Under faults and wrong clocks, a direct read returns no value that its replicas would hide as coordinators."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from typing import Any
from unittest import mock

import pytest

from agi.core.dht.client.batching.direct_reads import DirectReads
from agi.core.dht.client.cluster.remote_node import Remote
from agi.core.dht.coordinator.reads import Reads
from agi.core.dht.errors import DHTError
from agi.core.dht.node.handlers.replica_requests import ReplicaRequests
from agi.core.dht.protocol.formats.record import is_live
from agi.core.dht.protocol.registers.consensus import as_plain, is_register
from agi.core.dht.protocol.wire.messages import ReplicaRead, ReplicaReadReply
from agi.core.dht.testing import Profile, Scenario, SimCluster, Simulation, quiet_logs, run_simulation
from lab.harness import plan_boots, planned_faults


def read_while_values_expire(profile: Profile, seed: int) -> Counter[str]:
    """Returns how many reads were "direct", "coordinated", and direct but "wrong"."""
    scenario = Scenario.draw(seed, profile, None)
    counts = Counter[str]()
    verdicts: dict[int, list[bool]] = {}
    answer = ReplicaRequests._answer_read

    def judge(self: Any, session: Any, link: Any, request: ReplicaRead, began: float, records: Any, error: Any) -> None:
        record = records[0] if session.kind == "client" and error is None else None
        if record:
            plain = as_plain(request.keys[0], record) if is_register(record) else record
            verdicts.setdefault(request.id, []).append(is_live(plain, self._node.clock.wall_ms()))
        answer(self, session, link, request, began, records, error)

    async def main(sim: Simulation) -> None:
        cluster = SimCluster(sim, scenario)
        rng = sim.stream("reader")
        driver = planned_faults(cluster, scenario)
        host = cluster.client_host("reader")
        connected = asyncio.Event()
        healed = asyncio.Event()
        closed = asyncio.Event()

        async def read() -> None:
            client = cluster.client(host, rng)
            await client.connect(scenario.addresses)
            connected.set()
            while not healed.is_set():
                await asyncio.sleep(0.05)
                key = rng.choice(("plain", "register"))
                coordinated = start.call_count
                with suppress(DHTError):
                    if await client.get(key, consistency=rng.choice(("ONE", "QUORUM", "QUORUM"))) is None:
                        await client.put(key, b"v", ttl_seconds=3, if_absent=key == "register")
                    elif start.call_count > coordinated:
                        counts["coordinated"] += 1
                    else:
                        counts["direct" if all(verdicts[max(verdicts)]) else "wrong"] += 1
            await client.close()
            closed.set()

        plan_boots(cluster, scenario)
        await asyncio.sleep(max(scenario.start_s.values()))
        assert await cluster.wait_converged() is None
        host.boot(read)
        await connected.wait()
        await driver.run()
        healed.set()
        await closed.wait()

    with (
        quiet_logs(),
        mock.patch.object(ReplicaRequests, "_answer_read", judge),
        mock.patch.object(Reads, "start", autospec=True, side_effect=Reads.start) as start,
    ):
        run_simulation(main, seed=seed)
    return counts


@pytest.mark.heavy
@pytest.mark.parametrize("profile", [Profile.EXPIRY, Profile.CLOCKS])
def test_no_direct_read_returns_an_expired_value(profile: Profile) -> None:
    counts = sum((read_while_values_expire(profile, seed) for seed in (113, 385)), Counter[str]())
    assert counts["direct"] > 20, counts
    assert not counts["wrong"], counts


@pytest.mark.heavy
@pytest.mark.long
@pytest.mark.parametrize("heeds_last", [False, True])
def test_a_client_that_ignores_a_replicas_clock_is_caught(monkeypatch: pytest.MonkeyPatch, heeds_last: bool) -> None:
    take_reply = DirectReads.take_reply

    def mutant(self: DirectReads, node: Remote, reply: ReplicaReadReply) -> None:
        read = self.in_flight.get(reply.id)
        if read is not None:
            read.now_ms = reply.now_ms = reply.now_ms if heeds_last else 0
        take_reply(self, node, reply)

    monkeypatch.setattr(DirectReads, "take_reply", mutant)
    assert any(read_while_values_expire(Profile.EXPIRY, seed)["wrong"] for seed in range(113, 133))

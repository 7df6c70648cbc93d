"""Hinted handoff on virtual time: how fast a node sends hints."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from agi.core.dht.protocol.wire.messages import Message, ReplicaWrite
from agi.core.dht.testing import Scenario, SimCluster, Simulation, quiet_logs, run_simulation


def test_replay_is_throttled_to_its_byte_rate() -> None:
    """Runs on virtual time. In no period does a node send more than its share plus one batch."""
    rate = 20_000
    count = 200
    size = 5_000
    sent: dict[str, list[tuple[float, int]]] = {}
    reached: set[str] = set()

    async def main(sim: Simulation) -> None:
        drawn = Scenario.draw(1)
        cluster = SimCluster(sim, replace(drawn, settings={**drawn.settings, "hints.replay_bytes_per_s": rate}))
        policy = cluster.network.policy

        def seen(src: str, dst: str, message: Message) -> Sequence[float]:
            if isinstance(message, ReplicaWrite) and message.trace.startswith("hints:"):
                reached.add(dst)
                part = sum(map(len, message.keys)) + sum(map(len, message.records))
                sent.setdefault(src, []).append((sim.now, part))
            return policy(src, dst, message)

        def held() -> int:
            return sum(len(node.handoff.hints) for node in cluster.running.values())

        assert await cluster.wait_converged() is None
        cluster.network.policy = seen
        away, *others = drawn.nodes
        sim.hosts[away].kill(power_loss=False)
        host = cluster.client_host("app")

        async def app() -> None:
            async with cluster.client(host, sim.stream("app")) as client:
                await client.connect([f"{name}:7000" for name in others])
                for i in range(count):
                    await client.put(f"k{i}", b"x" * size, timeout=5.0)

        host.boot(app)
        await host.wait_end()
        assert held() > 40
        assert away not in reached
        cluster.boot(away)
        async with asyncio.timeout(120):
            while held():  # noqa: ASYNC110  # virtual time
                await asyncio.sleep(0.1)

    with quiet_logs():
        run_simulation(main, seed=1)
    for parts in sent.values():
        for first, (begin, _) in enumerate(parts):
            for last, (end, _) in enumerate(parts[first:], first):
                window = sum(part for _, part in parts[first : last + 1])
                assert window <= rate * (end - begin) * 1.02 + rate, (begin, end)  # Clocks drift by 1 %.
        total = sum(part for _, part in parts)
        assert parts[-1][0] - parts[0][0] <= total / rate * 1.05  # It also uses its share.
    assert max(len(parts) for parts in sent.values()) > 3

"""Which nodes count as laggards."""

from __future__ import annotations

from agi.core.dht.protocol.laggards import AVOID_S, Laggards


def run(laggards: Laggards, start: float, seconds: float, **latencies: float) -> list[str]:
    for step in range(int(10 * seconds)):
        for name, latency in latencies.items():
            laggards.observe(name, latency, start + step / 10)
    return list(laggards.avoided)


def test_a_pause_or_a_slow_cluster_makes_no_laggard() -> None:
    laggards = Laggards()
    assert not run(laggards, 0, 1, a=0.001, b=0.001, c=5)
    assert not run(laggards, 1, 9, a=0.1, b=0.2, c=0.3)


def test_only_the_slowest_of_three_is_avoided_until_it_has_recovered() -> None:
    laggards = Laggards()
    assert run(laggards, 0, 5, a=0.001, b=0.03, c=0.2) == ["c"]
    assert run(laggards, 5, AVOID_S + 5, a=0.001, b=0.001, c=0.2) == ["c"]
    assert run(laggards, AVOID_S + 10, AVOID_S, a=0.001, b=0.001, c=0.001) == []

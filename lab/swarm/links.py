"""Gives some seeds real links, slow disks and large values, so that the checks also run while transfers are slow."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

from agi.core.dht.testing.bandwidth import LinkSpeeds
from agi.core.dht.testing.scenario import Scenario

SHARE = 0.25


@dataclass(frozen=True, slots=True)
class RealLinks:
    """The links are slower than real ones, so that values which are cheap to simulate take as long as megabytes."""

    bytes_per_s: float
    sync_s: float
    value_bytes: int

    @classmethod
    def draw(cls, seed: int) -> RealLinks | None:
        rng = random.Random(f"{seed}/links")
        if rng.random() >= SHARE:
            return None
        return cls(rng.choice((1e6, 4e6, 12.5e6)), rng.choice((0.0, 0.02, 0.15)), rng.choice((20_000, 140_000)))

    @property
    def speeds(self) -> LinkSpeeds:
        return LinkSpeeds(self.bytes_per_s)

    @property
    def is_slow(self) -> bool:
        """Whether the largest calls may need longer than their timeouts."""
        return self.sync_s > 0.1 or self.value_bytes / self.bytes_per_s > 0.01

    def with_syncs(self, scenario: Scenario) -> Scenario:
        if not self.sync_s:
            return scenario
        disk = replace(scenario.plan.disk, sync_s=(0.8 * self.sync_s, 1.2 * self.sync_s))
        return replace(scenario, plan=replace(scenario.plan, disk=disk))


def with_read_latency(seed: int, scenario: Scenario) -> Scenario:
    """Makes the stores of some seeds larger than memory, so that their nodes hold requests."""
    rng = random.Random(f"{seed}/reads")
    if rng.random() >= SHARE:
        return scenario
    disk = replace(scenario.plan.disk, read_s=rng.choice(((0.0001, 0.001), (0.001, 0.004), (0.0001, 0.02))))
    return replace(scenario, plan=replace(scenario.plan, disk=disk))

"""Scans and counts are right on real nodes of two versions, which skip different dead keys (N4)."""

from __future__ import annotations

import asyncio
import random
import time
from functools import partial

import pytest
from upgrades.unpacked import package
from upgrades.upgrade_support import Mixed
from waiting import HANG_S

from agi.core.dht import DHTClient
from lab.releases import RELEASE
from lab.swarm import keys
from lab.swarm.caller import Caller
from lab.swarm.model import World


@pytest.mark.long
@pytest.mark.parametrize("count", [3, 5])
async def test_scans_match_the_model_during_an_upgrade_and_a_rollback(count, tmp_path):
    findings = []
    world = World(time.monotonic, lambda check, text: findings.append(text), keys=1, span=400)
    world.timeout = HANG_S
    old = package(RELEASE)

    async def call(caller):
        for _ in range(6):
            await keys.come_and_go(caller)

    async with Mixed(tmp_path, *[old] * count) as cluster:
        open_client = partial(DHTClient.open, ",".join(cluster.addresses), timeout=HANG_S)
        for step, (number, runs) in enumerate([(0, None), (1, None), (2, None), (0, old)]):
            await cluster.change(number, runs)
            await cluster.wait_ready(HANG_S)
            async with await open_client() as client:
                callers = [Caller(world, client, random.Random(f"{step} {each}"), open_client) for each in range(8)]
                await asyncio.gather(*map(call, callers))
    assert not findings
    assert len(world.transient) > 500

"""Transactions stay atomic when clients and nodes of version 0.7.1 run beside current ones."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from upgrades.matched_text_support import run_released
from upgrades.unpacked import package
from upgrades.upgrade_support import Mixed

from agi.core.dht import DHTClient, OutcomeUnknown, Transaction

pytestmark = [pytest.mark.heavy, pytest.mark.long]
ROUNDS = 30
RELEASED_CLIENT = f"""
import json, sys
from agi.core.dht import OutcomeUnknown, SyncDHTClient
def add(tx):
    found = tx.get_many(["a", "b", "c"])
    for key, value in found.items():
        tx.put(key, b"%d" % (int(value or 0) + 1))
    return [int(value or 0) for value in found.values()]
seen = []
with SyncDHTClient.open(sys.argv[1]) as client:
    while len(seen) < {ROUNDS}:
        try:
            seen.append(client.transact(add, timeout=50))
        except OutcomeUnknown:
            seen.append(None)
print(json.dumps(seen))
"""


async def add(tx: Transaction) -> list[int]:
    found = await tx.get_many(["a", "b", "c"])
    for key, value in found.items():
        tx.put(key, b"%d" % (int(value or 0) + 1))
    return [int(value or 0) for value in found.values()]


@pytest.mark.parametrize("released", [[True], [False], [True, False, True]], ids=["old", "new", "mixed"])
async def test_clients_of_both_versions_increment_the_same_keys(tmp_path: Path, released: list[bool]) -> None:
    old = package("0.7.1")
    async with Mixed(tmp_path, *(old if each else None for each in released)) as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        other = asyncio.ensure_future(run_released(RELEASED_CLIENT, cluster.addresses[0]))
        seen: list[list[int] | None] = []

        async def call() -> None:
            while not other.done():
                try:
                    seen.append(await client.transact(add, timeout=50))
                except OutcomeUnknown:
                    seen.append(None)
                await asyncio.sleep(0.02)

        await asyncio.gather(call(), call(), call())
        seen += await other
        known = [each for each in seen if each is not None]
        last = await client.transact(add, timeout=50)
        assert all(a == b == c for a, b, c in [*known, last])
        assert ROUNDS < len({a for a, _, _ in known}) == len(known) <= last[0] <= len(seen)

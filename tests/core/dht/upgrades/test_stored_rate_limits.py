"""Stored rate limits stay readable, and a node of 0.18.0 keeps them from being used."""

from __future__ import annotations

import pytest
from upgrades.unpacked import package
from upgrades.upgrade_support import Mixed
from waiting import HANG_S, result_of

from agi.core.dht import DHTClient, OlderNode
from agi.core.dht.protocol.registers.rate_limits import Bucket, bucket_of

STORED = {
    "0.19.0": "006167692e6468742e726174650194cb401e000000000000cf00060a24184c06c0cf00060a24183cc480cf00060a24182d8240"
}
"""The whole format is one short value, so it needs no archive."""


@pytest.mark.parametrize("version", STORED)
def test_a_stored_limit_keeps_its_amount_and_times(version):
    assert bucket_of(bytes.fromhex(STORED[version])) == Bucket(
        used=7.5, at_us=1_700_000_003_000_000, last_due_us=1_700_000_002_000_000, paused_until_us=1_700_000_001_000_000
    )


@pytest.mark.heavy
async def test_rate_limits_work_once_the_last_node_is_upgraded(tmp_path):
    async with Mixed(tmp_path, None, package("0.18.0")) as cluster, DHTClient(timeout=HANG_S) as client:
        await client.connect(cluster.addresses)
        limit = client.rate_limit("r", per_minute=0.01)
        with pytest.raises(OlderNode, match="on every node"):
            await limit.reserve()
        await cluster.change(1, None)
        await result_of(client.status, lambda nodes: all("error" not in node for node in nodes.values()))
        await client.wait_healthy(timeout=HANG_S)
        await limit.reserve(timeout=0)

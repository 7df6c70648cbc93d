"""Real nodes, of which one has a slow disk that then hangs."""

from __future__ import annotations

import os
import shutil

import pytest
from bench.slow_reads import slow_reads

from agi.core.dht import DHTClient
from agi.core.dht.local import LocalCluster

pytestmark = [pytest.mark.long, pytest.mark.linux, pytest.mark.skipif(not shutil.which("cc"), reason="needs cc")]


async def test_calls_fail_over_from_a_cold_node_whose_disk_hangs(tmp_path):
    items = {f"key:{number}": os.urandom(3000) for number in range(600)}
    keys = list(items)
    async with LocalCluster(3, tmp_path) as cluster, DHTClient.open(cluster.addresses, timeout=20) as client:
        await client.put_many(items, consistency="ALL")
        await cluster.stop_node(0)
        with slow_reads() as set_delay_ms:
            await cluster.start_node(0)
            await client.wait_healthy()
            set_delay_ms(2)
            await client.get_many(keys[:300], consistency="ALL")

            set_delay_ms(1_000_000)
            for key in keys[300:330]:
                assert await client.compare_and_set(key, items[key], b"new")
                assert await client.get(key) == b"new"
            await cluster.kill(0)

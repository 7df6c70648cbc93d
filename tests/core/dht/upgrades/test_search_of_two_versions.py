"""Filters stay exact when clients and nodes of version 0.7.1 run beside current ones."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest
from filter_model import holds, random_fields, random_filter
from upgrades.matched_text_support import run_released
from upgrades.unpacked import package
from upgrades.upgrade_support import Mixed, run_python

from agi.core.dht import DHTClient, Hit, NewItem, OlderNode

pytestmark = [pytest.mark.heavy, pytest.mark.long]
RELEASED_CLIENT = """
import json, sys
from agi.core.dht import SyncDHTClient
with SyncDHTClient.open(sys.argv[1], timeout=30) as client:
    items = client.collection("c:", dims=2)
    print(json.dumps(sorted(hit.key for hit in items.search([1, 0], 100, where={"x": {"$ne": "a"}}))))
"""


async def test_filters_and_pages_are_exact_with_two_older_nodes(tmp_path: Path) -> None:
    old = package("0.7.1")
    rng = random.Random(5)
    model = {f"{n:02}": random_fields(rng) for n in range(60)}
    async with Mixed(tmp_path, None, old, old) as cluster, DHTClient(timeout=30) as client:
        await client.connect(cluster.addresses)
        items = await client.collection("c:", dims=2)
        await items.put_many({key: NewItem([1, int(key) // 20], b"", fields) for key, fields in model.items()})
        for where in [{"in.x": {"$ne": None}}, *(random_filter(rng) for _ in range(25))]:
            hits: list[Hit] = []
            while page := await items.search([1, 0], 13, where=where, after=hits[-1] if hits else None):
                hits += page
            assert [hit.key for hit in hits] == [key for key in model if holds(where, model[key])], where
        for address in cluster.addresses[:2]:
            found = await run_released(RELEASED_CLIENT, address)
            assert found == [key for key in model if model[key].get("x") != "a"]


RELEASED_COUNT = """
import json, sys
from agi.core.dht import DHTError, SyncDHTClient
with SyncDHTClient.open(sys.argv[1]) as client:
    try:
        client.collection("c:", dims=2).count(where={"x": "a"})
    except DHTError as error:
        print(json.dumps([type(error).__name__, error.message]))
"""


@pytest.mark.long
async def test_a_call_that_older_replicas_cannot_serve_fails_as_each_client_expects(tmp_path: Path) -> None:
    old = package("0.7.1")
    async with Mixed(tmp_path, None, old, old) as cluster, DHTClient(timeout=60) as client:
        await client.connect(cluster.addresses)
        await client.wait_healthy(60)
        items = await client.collection("c:", dims=2)
        with pytest.raises(OlderNode, match="to list or count items: finish the upgrade"):
            async with asyncio.timeout(30):  # Neither the client nor the coordinator retries until the timeout.
                await items.count(where={"x": "a"})
        kind, message = await run_python(package("0.8.0"), RELEASED_COUNT, cluster.addresses[0])
        assert kind == "ProtocolMismatch"
        assert message.endswith("to list or count items: finish the upgrade")

"""Message text that released versions match is part of the protocol, and works in both directions."""

from __future__ import annotations

import asyncio
import itertools
import json
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from released.test_upgrade import Mixed
from released.unpacked import package

from agi.core.dht import DHTClient, OlderNode, Transaction
from agi.core.dht.ring.topology import NOTE_REMOVED, Member, Topology

pytestmark = pytest.mark.heavy
KEYS = 20
FROM_CURRENT_NODE = "n0 run a version without transactions: finish the upgrade"
RELEASED_CLIENT = f"""
import json, sys
from agi.core.dht import OlderNode, SyncDHTClient
errors = []
with SyncDHTClient.open(sys.argv[1]) as client:
    for i in range({KEYS}):
        try:
            client.transact(lambda tx: tx.put(f"k{{i}}", b"v"))
        except OlderNode as error:
            errors.append(error.message)
print(json.dumps(errors))
"""
RELEASED_NOTES = """
import json, sys
from agi.core.dht.ring.topology import unpack
topologies = [unpack(bytes.fromhex(each)) for each in sys.argv[1:]]
print(json.dumps([[each.digest, each.forsaken, each.note.endswith(": n2 is removed")] for each in topologies]))
"""


async def put(key: str, tx: Transaction) -> None:
    tx.put(key, b"v")


async def run_released(directory: Path, program: str, *arguments: str) -> Any:
    """Runs a program with version 0.7.1, and returns the JSON that it prints."""
    command = ["env", f"PYTHONPATH={package('0.7.1', directory)}", sys.executable, "-c", program, *arguments]
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    try:
        async with asyncio.timeout(60):
            out, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    return json.loads(out)


async def test_clients_recognise_a_node_without_transactions_and_queues(tmp_path: Path) -> None:
    """The 0.6.1 node refuses with text only, and the current node with the code of OlderNode."""
    async with Mixed(tmp_path, package("0.6.1", tmp_path), None) as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        errors: set[str] = set()
        async with asyncio.timeout(30):
            for i in itertools.count():  # Until each node has coordinated a key.
                with pytest.raises(OlderNode) as raised:
                    await client.transact(partial(put, f"k{i}"))
                errors.add(raised.value.message)
                if len(errors) == 2:
                    break
        assert errors == {"unknown operation 7, or condition 1: finish the upgrade", FROM_CURRENT_NODE}
        released = await run_released(tmp_path, RELEASED_CLIENT, cluster.addresses[1])
        assert len(released) == KEYS and FROM_CURRENT_NODE in released
        assert await client.scan() == []
        for i in range(KEYS):
            await client.queue(f"q{i}").add(b"job")
            assert (await client.queue(f"q{i}").status()).waiting == 1


async def test_released_nodes_read_the_same_meaning_from_topology_notes(tmp_path: Path) -> None:
    base = Topology.first("dht", 3, 8, "md5", [Member(f"n{i}", f"d{i}", f"h:{7000 + i}") for i in range(3)])
    removal = base.next(base.members, f"n2{NOTE_REMOVED}", 0)
    cancelled, retryable = removal.undone(0, "by order"), removal.undone(0)
    assert removal.is_removal and not base.is_removal
    assert cancelled.cancels_removal_of("n2")
    assert not cancelled.cancels_removal_of("n1") and not retryable.cancels_removal_of("n2")
    found = await run_released(tmp_path, RELEASED_NOTES, cancelled.packed.hex(), retryable.packed.hex())
    assert found == [[cancelled.digest, True, True], [retryable.digest, False, True]]

"""The stored form of a linked record never changes, and released clients read only its value (X25)."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from upgrades.unpacked import package
from upgrades.upgrade_support import Mixed, run_python

from agi.core.dht import DHTClient, Transaction
from agi.core.dht.protocol.formats.record import verify
from agi.core.dht.protocol.registers.consensus import CommitLink, Done, Undo, state_of

LINKED_RECORD = (
    "800000000005000100000000000000071c00000000000001bf93e7aee9a21ee30000000000000000c0c09d14009193c4106e"
    "6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e1401c4036e6577c0c09000c290909093c4107474747474747474747474747474747491"
    "c40162950ac4036f6c64000100"
)
"""The key "a" as the first release with one-round commits stored it."""
DECODE = """
import json, sys
from agi.core.dht.errors import StorageCorrupt
try:
    from agi.core.dht.protocol.registers.consensus import state_of
except ImportError:
    from agi.core.dht.protocol.consensus import state_of
try:
    print(json.dumps(repr(state_of(bytes.fromhex(sys.argv[1])))))
except StorageCorrupt:
    print('"refused"')
"""
READ = """
import json, sys
from agi.core.dht import SyncDHTClient
with SyncDHTClient(timeout=50) as client:
    client.connect(sys.argv[1:])
    seen = [int(client.get(key)) for _ in range(20) for key in "ab"]
    if hasattr(client, "watch"):
        with client.watch("a") as watch:
            changes = (event for event in watch if not event.complete)
            seen += [int(next(changes).value) for _ in range(3)]
print(json.dumps(seen))
"""


def test_a_stored_linked_record_is_still_read() -> None:
    state = state_of(verify(b"a", bytes.fromhex(LINKED_RECORD)))
    assert (state.version, state.value, state.done) == (20, b"new", (Done(b"n" * 16, 20, 1),))
    assert state.link == CommitLink(b"t" * 16, [b"b"], Undo(10, b"old", 0, 1, 0))


@pytest.mark.heavy
@pytest.mark.parametrize("version", ROLLING[: ROLLING.index("0.9.1") + 1])  # Later versions understand links.
async def test_a_released_node_cannot_drop_a_link_silently(version: str) -> None:
    assert await run_python(package(version), DECODE, LINKED_RECORD) == "refused"


@pytest.mark.heavy
@pytest.mark.long
async def test_released_clients_read_and_watch_keys_that_are_linked(tmp_path: Path) -> None:
    async def add(tx: Transaction) -> None:
        for key, value in (await tx.get_many(["a", "b"])).items():
            tx.put(key, b"%d" % (int(value or 0) + 1))

    async with Mixed(tmp_path, None, None, None) as cluster, DHTClient(timeout=50) as client:
        await client.connect(cluster.addresses)
        await client.transact(add)
        for version in dict.fromkeys((*VERSIONS, *ROLLING)):
            reader = asyncio.ensure_future(run_python(package(version), READ, *cluster.addresses))
            while not reader.done():
                await client.transact(add)
                await asyncio.wait([reader], timeout=0.05)
            seen = await reader
            assert len(seen) >= 40, version
            assert seen == sorted(seen), version

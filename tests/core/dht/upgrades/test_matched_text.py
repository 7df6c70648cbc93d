"""Message text that released versions match is part of the protocol, and works in both directions."""

from __future__ import annotations

import pytest
from upgrades.matched_text_support import run_released

from agi.core.dht.ring.topology import NOTE_REMOVED, Member, Topology

pytestmark = pytest.mark.heavy
RELEASED_NOTES = """
import json, sys
from agi.core.dht.ring.topology import unpack
topologies = [unpack(bytes.fromhex(each)) for each in sys.argv[1:]]
print(json.dumps([[each.digest, each.forsaken, each.note.endswith(": n2 is removed")] for each in topologies]))
"""


async def test_released_nodes_read_the_same_meaning_from_topology_notes() -> None:
    base = Topology.first("dht", 3, 8, "md5", [Member(f"n{i}", f"d{i}", f"h:{7000 + i}") for i in range(3)])
    removal = base.next(base.members, f"n2{NOTE_REMOVED}", 0)
    cancelled = removal.undone(0, "by order")
    retryable = removal.undone(0)
    assert removal.is_removal
    assert not base.is_removal
    assert cancelled.cancels_removal_of("n2")
    assert not cancelled.cancels_removal_of("n1")
    assert not retryable.cancels_removal_of("n2")
    found = await run_released(RELEASED_NOTES, cancelled.packed.hex(), retryable.packed.hex())
    assert found == [[cancelled.digest, True, True], [retryable.digest, False, True]]

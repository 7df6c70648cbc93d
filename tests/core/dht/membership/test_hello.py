"""Handshakes reveal a data directory that was rolled back (I3)."""

from __future__ import annotations

import asyncio

import pytest
from cluster import Cluster
from msgspec.structs import replace

from agi.core.dht.errors import ClonedNode, UnknownDisk
from agi.core.dht.membership.hello import own_hello


@pytest.mark.parametrize("namesake", [False, True])
async def test_a_refused_namesake_does_not_take_over_the_stored_times_of_a_member(namesake: bool) -> None:
    async with Cluster(2) as cluster:
        member = cluster.node(1)
        hello = replace(own_hello(member, None, (0, 0)), found_ms=member.clock.wall_ms() + 1000)
        other = replace(hello, disk_id="other", run_id="other", topology=b"")
        await asyncio.sleep(1)
        if namesake:
            with pytest.raises(UnknownDisk):
                await cluster.wire(0, hello=other)
        await asyncio.sleep(30)
        await cluster.down(1)
        rolled_back, replacement = (replace(h, boot=h.boot + 1, run_id="next", runs=[h.run_id]) for h in (hello, other))
        with pytest.raises(ClonedNode, match="it lacks the last"):
            await cluster.wire(0, hello=rolled_back)
        await cluster.wire(0, hello=replace(replacement, replaces="n1"))

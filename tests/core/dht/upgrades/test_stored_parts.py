"""Today's client reads, continues and deletes the values that earlier versions stored under several keys."""

from __future__ import annotations

import pytest
from upgrades.unpacked import unpack, versions_with
from upgrades.write_parts import LARGE, SETTINGS, TURNS

from agi.core.dht import AlreadyExists, DHTClient
from agi.core.dht.cognitive import Sessions
from agi.core.dht.local import LocalCluster
from lab.chunked import delete_chunked

pytestmark = pytest.mark.heavy


@pytest.mark.parametrize("version", versions_with("parts"))
async def test_large_values_and_conversations_are_whole_and_leave_nothing_behind(version, tmp_path):
    turns = [*TURNS, *({"turn_id": f"new{number}"} for number in range(10))]
    directory = unpack("parts", version, tmp_path)
    async with LocalCluster(1, directory, settings=SETTINGS) as cluster, DHTClient(timeout=30) as client:
        await client.connect(cluster.addresses)
        assert await client.get_many(["large", "replaced"]) == {"large": LARGE, "replaced": LARGE[::-1]}
        sessions = Sessions(client)
        assert await sessions.append("s", turns[40:]) == len(turns)
        with pytest.raises(AlreadyExists):
            await sessions.append("s", [{"turn_id": "t150", "text": "something else"}])
        assert [turn.turn_id for turn in await sessions.turns("s")] == [turn["turn_id"] for turn in turns]
        assert [whole.lacks async for whole in client.iterate_whole()] == [""] * 3
        await sessions.end("s")
        for key in ("large", "replaced"):
            await delete_chunked(client, key)
        assert await client.scan() == []

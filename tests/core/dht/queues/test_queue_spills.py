"""The spills that keep a queue's head record small."""

from __future__ import annotations

from unittest import mock

from cluster import Cluster

from agi.core.dht.protocol.formats.chunked_list import INLINE_BYTES, encode_chunk, is_moved, mark_as_moved, members_of


async def test_the_head_stays_small_if_producers_exit_without_closing() -> None:
    async with Cluster(1) as cluster:
        reader = await cluster.client()
        cluster.rule(lambda src, dst, message: (0.01,))  # A spill takes longer than the exit.
        for _ in range(30):
            producer = await cluster.client()
            await producer.queue("jobs").add_many([bytes(400)] * 15)
            with mock.patch("agi.core.dht.client.queues.manager.CLOSE_WAIT_S", 0):  # Background work dies at once.
                await producer.close()
            assert len(await reader.get("queue:jobs:head") or b"") < 2 * INLINE_BYTES
        assert (await reader.queue("jobs").status()).waiting == 450


def test_a_moved_chunk_decodes_like_any_other() -> None:
    for count in (1, 15, 16, 512):
        members = [b"%d" % number for number in range(count)]
        chunk = encode_chunk(members)
        assert not is_moved(chunk)
        assert is_moved(mark_as_moved(chunk))
        assert members_of(mark_as_moved(chunk)) == members

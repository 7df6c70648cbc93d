"""Counts the work of operations. Exact counts show regressions that noise would hide in a benchmark."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from unittest import mock

import pytest
from cluster import Cluster
from queue_crashes import in_virtual_time
from redis_callers import Caller

from agi.core.dht.protocol.formats.record import HELD, pack
from agi.core.dht.protocol.registers.transactions import INTENTS_RESOLVED_PER_S
from agi.core.dht.redis.engine.executor import Executor
from agi.core.dht.replica.acceptor import ABANDONED_S
from lab.scale import costs


def count_messages(cluster: Cluster) -> Counter[str]:
    seen = Counter()
    cluster.rule(lambda source, target, message: seen.update([type(message).__name__]))
    return seen


@pytest.mark.heavy
def test_each_operation_costs_what_the_design_page_says() -> None:
    page = (Path(__file__).parents[4] / "design/client.md").read_text(encoding="utf-8")
    table = costs.table()
    assert table in page, table


@in_virtual_time()
async def test_concurrent_reads_of_job_records_share_a_request(cluster: Cluster) -> None:
    handles = await (await cluster.client()).queue("jobs").submit_many([b""] * 50)
    seen = count_messages(cluster)
    await asyncio.gather(*(handle.status() for handle in handles))
    assert 0 < seen["ReplicaRead"] + seen["Get"] <= 2


@in_virtual_time(3)
async def test_a_watch_delivers_a_register_with_a_ttl_without_a_read(cluster: Cluster) -> None:
    client = await cluster.client()
    async with client.watch("k") as watch:
        assert (await watch.next()).complete
        seen = count_messages(cluster)
        await client.put("k", b"1", ttl_seconds=60, if_absent=True)
        assert (await watch.next()).value == b"1"
        assert not seen["ReplicaRead"] + seen["Get"]


@in_virtual_time(3)
async def test_a_wide_redis_transaction_needs_no_task_and_no_search_for_parts_per_key(cluster: Cluster) -> None:
    ask = Caller(await cluster.client())
    loop = asyncio.get_running_loop()
    for command in ("MULTI", *(f"SET k{number} v" for number in range(300))):
        await ask(command)
    with (
        mock.patch.object(loop, "create_task", wraps=loop.create_task) as tasks,
        mock.patch.object(Executor, "store_parts") as store_parts,
    ):
        assert len(await ask("EXEC")) == 300
    assert tasks.call_count < 100
    assert not store_parts.called


@in_virtual_time(3)
async def test_many_short_pipelines_of_sets_mostly_need_no_consensus(cluster: Cluster) -> None:
    first = Caller(await cluster.client())
    callers = [Caller.beside(first) for _ in range(20)]
    keys = set()
    cluster.rule(lambda source, target, message: keys.update(op.key for op in getattr(message, "ops", ())))
    await asyncio.gather(*(ask.together(*(f"SET {key}{n} 1" for key in "abcdef")) for n, ask in enumerate(callers)))
    assert 0 < len(keys) <= 36
    assert await first("MGET a19 b19") == [b"1", b"1"]


@in_virtual_time()
async def test_a_node_with_many_intents_waits_longer_before_it_checks_them(cluster: Cluster) -> None:
    acceptor = cluster.nodes[0].acceptor
    keys = [b"%d" % number for number in range(4 * INTENTS_RESOLVED_PER_S)]
    acceptor.note_transaction_state({key: pack(key, b"", 1, 0, flags=HELD) for key in keys})
    now = acceptor._clock.monotonic()
    for seconds, expected in ((3, []), (5, keys[:1])):
        with mock.patch.object(acceptor, "_clock", mock.Mock(monotonic=lambda at=now + ABANDONED_S + seconds: at)):
            assert acceptor.overdue_transactions(1) == expected

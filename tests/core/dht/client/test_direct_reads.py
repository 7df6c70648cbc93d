"""Quorum reads by the client itself, in clusters where not every node holds every key."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence

import pytest
from cluster import LOST, Cluster
from waiting import until

from agi.core.dht.client.batching.batch import Batch, Futures
from agi.core.dht.client.batching.direct_reads import DirectRead, DirectReads
from agi.core.dht.client.batching.options import CallOptions
from agi.core.dht.client.batching.state_machine import BatchKind
from agi.core.dht.client.cluster.remote_node import Remote
from agi.core.dht.client.cluster.view import readers
from agi.core.dht.errors import ClientClosed
from agi.core.dht.observability.client_stats import ClientCalls
from agi.core.dht.protocol.formats.omitted_values import LARGE_RECORD_BYTES
from agi.core.dht.protocol.formats.record import HEADER, pack
from agi.core.dht.protocol.wire.messages import Get, Message, ReplicaRead, ReplicaReadReply
from agi.core.dht.ring import Ring
from agi.core.dht.types import Consistency, Node
from lab.chunked import put_chunked

NAMES = [f"k{i}" for i in range(40)]
ITEMS = {name: name.encode() * 3 for name in NAMES}


def asked(cluster: Cluster) -> list[tuple[str, ReplicaRead | Get]]:
    """Returns the list to which the client's reads are added, as (destination, message)."""
    seen: list[tuple[str, ReplicaRead | Get]] = []

    def rule(src: str, dst: str, message: Message) -> Sequence[float] | None:
        if src == "client" and isinstance(message, ReplicaRead | Get):
            seen.append((dst, message))
        return None

    cluster.rule(rule)
    return seen


async def filled(cluster: Cluster) -> None:
    for name in NAMES:
        for i in cluster.holders(name):
            cluster.plant(i, name, ITEMS[name], at_ms=1000, writer=1)


async def test_batch_queries_each_node_once_and_a_quorum_of_each_keys_replicas() -> None:
    async with Cluster(5) as cluster:
        await filled(cluster)
        client = await cluster.client()
        seen = asked(cluster)
        idle = Counter[str]()
        for _ in range(10):
            seen.clear()
            assert await client.get_many(NAMES) == ITEMS
            assert all(isinstance(message, ReplicaRead) for _, message in seen)
            by_node = Counter(dst for dst, _ in seen)
            assert max(by_node.values()) == 1
            assert len(by_node) <= 4  # One of three replicas is not needed.
            idle.update(set(cluster.names) - set(by_node))
            of_key = Counter(key for _, message in seen for key in message.keys)
            assert of_key == {name.encode(): 2 for name in NAMES}
            for dst, message in seen:
                assert all(int(dst[1]) in cluster.holders(key.decode()) for key in message.keys)
        assert len(idle) == 5  # Each node is left out in its turn.


async def test_only_the_keys_on_which_replicas_differ_go_to_a_coordinator() -> None:
    async with Cluster(5) as cluster:
        await filled(cluster)
        client = await cluster.client()
        differ = NAMES[3:40:9]
        for _ in range(4):
            for name in differ:
                cluster.plant(cluster.holders(name)[0], name, b"newer", at_ms=2000)
                for i in cluster.holders(name)[1:]:
                    cluster.plant(i, name, b"older", at_ms=1000, writer=1)
            seen = asked(cluster)
            found = await client.get_many(NAMES)
            assert {name: value for name, value in found.items() if name not in differ} == {
                name: value for name, value in ITEMS.items() if name not in differ
            }
            assert {found[name] for name in differ} <= {b"newer", b"older"}
            fallen = {key.decode() for _, message in seen if isinstance(message, Get) for key in message.keys}
            assert fallen <= set(differ)
            newer = {name for name in differ if found[name] == b"newer"}
            assert newer <= fallen or not newer
            for name in newer:  # A returned value is on a quorum.
                held = [record for record in cluster.held(name) if record is not None]
                assert sum(record.endswith(b"newer") for record in held) >= 2


async def test_single_call_is_sent_immediately_and_later_ones_share_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(3) as cluster:
        await filled(cluster)
        client = await cluster.client()
        seen = asked(cluster)
        made = list[Batch]()
        begin = Batch.__init__
        monkeypatch.setattr(Batch, "__init__", lambda self, *about: made.append(self) or begin(self, *about))
        for name in NAMES[:5]:
            assert await client.get(name) == ITEMS[name]
        assert len(made) == 1, "the first call cannot know that it stays alone"
        seen.clear()
        for _ in range(2):
            assert await asyncio.gather(*map(client.get, NAMES[:9])) == [ITEMS[name] for name in NAMES[:9]]
        assert [len(message.keys) for _, message in seen] == [1, 1, 8, 8, 9, 9]


async def test_single_read_that_fails_becomes_a_batch() -> None:
    async with Cluster(3) as cluster:
        await filled(cluster)
        client = await cluster.client()
        for trouble in ("differ", "late", "lost", "closed"):
            for _ in range(3):
                await client.get(NAMES[1])
            seen = asked(cluster)
            if trouble == "differ":
                cluster.plant(0, NAMES[0], b"newer", at_ms=2000)
                cluster.plant(1, NAMES[0], b"newer", at_ms=2000)
                assert [await client.get(NAMES[0]) for _ in range(3)] == [b"newer"] * 3
                assert Get in {type(message) for _, message in seen}
            elif trouble == "closed":
                call = asyncio.create_task(client.get(NAMES[0]))
                await asyncio.sleep(0)
                await client.close()
                with pytest.raises(ClientClosed):
                    await call
            else:
                end = cluster.rule(
                    lambda src, dst, m: LOST if src == "n2" and isinstance(m, ReplicaReadReply) else None
                )
                for _ in range(3):  # Two of three nodes are asked in turn.
                    call = asyncio.create_task(client.get(NAMES[0]))
                    await asyncio.sleep(0)
                    if trouble == "lost" and cluster.nodes[2] is not None:
                        await cluster.down(2)
                    assert await call == b"newer"
                end()


async def test_only_expired_keys_go_to_a_coordinator() -> None:
    async with Cluster(5) as cluster:
        client = await cluster.client()
        await client.put_many(ITEMS, consistency="ALL")
        await client.put("k7", b"short", ttl_seconds=60, consistency="ALL")
        await client.put("k8", b"long", ttl_seconds=3600, consistency="ALL")
        await client.delete("k9", consistency="ALL")
        seen = asked(cluster)
        assert await client.get_many(NAMES) == {**ITEMS, "k7": b"short", "k8": b"long", "k9": None}
        assert not any(isinstance(message, Get) for _, message in seen)
        cluster.pass_time(61_000)
        assert await client.get_many(NAMES) == {**ITEMS, "k7": None, "k8": b"long", "k9": None}
        assert [message.keys for _, message in seen if isinstance(message, Get)] == [[b"k7"]]


@pytest.mark.parametrize("conditional", [False, True])
@pytest.mark.parametrize("value", [b"v", b"v" * 2 * LARGE_RECORD_BYTES], ids=["small", "large"])
@pytest.mark.parametrize("fast", range(3))
@pytest.mark.parametrize("older", [False, True])
async def test_direct_read_requires_the_value_to_be_unexpired_on_every_queried_replica(
    monkeypatch: pytest.MonkeyPatch, conditional: bool, value: bytes, fast: int, older: bool
) -> None:
    """The value has expired by one node's clock, or that node is of an older release and does not report its clock."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", value, ttl_seconds=3600, if_absent=conditional)
        await until(lambda: None not in cluster.held("k"))
        await client.get("k", consistency="ALL")
        seen = asked(cluster)
        assert await client.get("k") == value
        assert not any(isinstance(message, Get) for _, message in seen)
        take_reply = DirectReads.take_reply

        def alter(self: DirectReads, node: Remote, reply: ReplicaReadReply) -> None:
            if node.node_id == cluster.names[fast] and older:
                reply = ReplicaReadReply(reply.id, reply.records, reply.error)
            elif node.node_id == cluster.names[fast]:
                reply.now_ms += 3_700_000
            take_reply(self, node, reply)

        monkeypatch.setattr(DirectReads, "take_reply", alter)
        for level in ["ONE"] * 3 + ["QUORUM"] * 3:
            seen.clear()
            assert await client.get("k", consistency=level) == value
            replicas = [dst for dst, message in seen if isinstance(message, ReplicaRead)]
            assert replicas
            assert any(isinstance(message, Get) for _, message in seen) == (cluster.names[fast] in replicas)


@pytest.mark.parametrize("ahead_ms", [-7_200_000, 7_200_000])
@pytest.mark.parametrize("wrong", range(3))
async def test_one_wrong_clock_neither_hides_nor_prolongs_a_value(wrong: int, ahead_ms: int) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("plain", b"v", ttl_seconds=3600, consistency="ALL")
        await client.put("register", b"v", ttl_seconds=3600, if_absent=True)
        await until(lambda: None not in cluster.held("register"))
        cluster.clocks[wrong].ahead_ms = ahead_ms
        for expected in b"v", None:
            for level in ("ONE", "QUORUM") * 3:
                assert [await client.get(key, consistency=level) for key in ("plain", "register")] == [expected] * 2
            cluster.pass_time(4_500_000)


async def test_lost_or_slow_node_affects_only_its_own_keys() -> None:
    async with Cluster(5) as cluster:
        await filled(cluster)
        client = await cluster.client()
        hold = cluster.rule(lambda src, dst, m: (0.6,) if src == "n1" and isinstance(m, ReplicaReadReply) else None)
        seen = asked(cluster)
        for _ in range(3):
            assert await client.get_many(NAMES) == ITEMS
        fallen = {key.decode() for _, message in seen if isinstance(message, Get) for key in message.keys}
        assert fallen
        assert all(1 in cluster.holders(name) for name in fallen)
        hold()
        await cluster.down(1)
        await until(lambda: len(client._core.live().cluster.up) == 4)
        seen.clear()
        assert await client.get_many(NAMES) == ITEMS
        assert all(isinstance(message, ReplicaRead) for _, message in seen)
        await cluster.down(2)
        await until(lambda: len(client._core.live().cluster.up) == 3)
        both = [name for name in NAMES if not {1, 2} <= set(cluster.holders(name))]
        assert await client.get_many(both) == {name: ITEMS[name] for name in both}


async def test_retry_budget_limits_retries_when_all_reads_are_late(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.client.batching.direct_reads.RETRY_CREDIT_MAX", 2.0)
    async with Cluster(3) as cluster:
        await filled(cluster)
        client = await cluster.client(timeout=20.0)
        late = cluster.rule(lambda src, dst, m: (0.4,) if isinstance(m, ReplicaReadReply) and dst == "client" else None)
        seen = asked(cluster)
        for _ in range(6):
            assert await client.get(NAMES[0]) == ITEMS[NAMES[0]]
        assert sum(isinstance(message, Get) for _, message in seen) == 2
        assert sum(isinstance(message, ReplicaRead) for _, message in seen) == 6 * 2
        late()
        assert await client.get(NAMES[0]) == ITEMS[NAMES[0]]
        # Each timely read earns credit for two retries.
        await until(lambda: client._core.live().dispatcher.reads._credit >= 2)
        cluster.rule(lambda src, dst, m: () if isinstance(m, ReplicaReadReply) and dst == "client" else None)
        seen.clear()
        assert await client.get(NAMES[0], timeout=4.0) == ITEMS[NAMES[0]]
        assert await client.get(NAMES[0], timeout=4.0) == ITEMS[NAMES[0]]
        # The second request goes out after half of the time.
        assert await client.get(NAMES[0], timeout=4.0) == ITEMS[NAMES[0]]
        assert sum(isinstance(message, Get) for _, message in seen) == 3


@pytest.mark.parametrize("kind", ["chunks", "values"])
async def test_large_reads_wait_for_busy_nodes_but_not_for_a_hung_one(kind: str) -> None:
    value = bytes(600_000)
    now = asyncio.get_running_loop().time
    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=20.0)
        await (put_chunked(client, "k", value * 2) if kind == "chunks" else client.put_many({"k": value, "l": value}))
        reader = await client.open_reader("k") if kind == "chunks" else None
        read = reader.read if reader else lambda: client.get_many(["k", "l"])
        expected = value * 2 if reader else await read()
        await asyncio.sleep(1)
        seen = asked(cluster)
        recover = cluster.rule(lambda src, dst, _: (1.0,) if dst == "client" else None)
        assert await read() == expected
        assert not any(isinstance(message, Get) for _, message in seen)
        recover()
        await asyncio.sleep(30)
        cluster.rule(lambda src, dst, _: LOST if (src, dst) == ("n1", "client") else None)
        for _ in range(3):
            began = now()
            assert await read() == expected
            assert now() - began < 0.5
        assert any(isinstance(message, Get) for _, message in seen)


async def test_large_reads_wait_for_a_busy_node_for_half_of_their_timeout() -> None:
    values = dict.fromkeys("kl", bytes(600_000))
    now = asyncio.get_running_loop().time
    waits = []
    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=8.0)
        await client.put_many(values)
        await client.get_many(values)
        client._core.live().cluster.nodes["n1"].busy_until = float("inf")
        cluster.rule(
            lambda src, dst, m: LOST if (src, dst) == ("n1", "client") and type(m) is ReplicaReadReply else None
        )
        for _ in range(3):
            began = now()
            assert await asyncio.wait_for(client.get_many(values), 8.0) == values
            waits.append(now() - began)
        assert max(waits) == pytest.approx(4.0, abs=0.2)


async def test_large_reads_leave_a_node_that_answers_everything_else() -> None:
    values = dict.fromkeys("kl", bytes(600_000))
    now = asyncio.get_running_loop().time

    async def write() -> None:
        while True:
            await client.put("small", b"")
            await asyncio.sleep(0.05)

    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=60.0)
        await client.put_many(values)
        await client.get_many(values)
        writing = asyncio.create_task(write())
        seen = asked(cluster)
        cluster.rule(
            lambda src, dst, m: LOST if (src, dst) == ("n1", "client") and type(m) is ReplicaReadReply else None
        )
        for _ in range(3):
            began = now()
            assert await client.get_many(values) == values
            assert now() - began < 0.75
        assert any(isinstance(message, Get) for _, message in seen)
        writing.cancel()


async def test_reads_do_not_wait_for_an_unresponsive_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.client.batching.direct_reads.RETRY_CREDIT_MAX", 0.0)
    async with Cluster(3) as cluster:
        await filled(cluster)
        client = await cluster.client(timeout=30.0)
        seen = asked(cluster)
        cluster.rule(lambda src, dst, m: () if src == "n1" and dst == "client" else None)
        calls = []
        for i in range(6):
            # The client detects an unresponsive node only through an outstanding coordinator request.
            calls.append(asyncio.create_task(client.put(f"w{i}", b"v")))
            calls.append(asyncio.create_task(client.get(NAMES[i])))
            await asyncio.sleep(0.01)  # Otherwise the calls would share a batch.
        reads = calls[1::2]
        assert "n1" in {dst for dst, message in seen if isinstance(message, ReplicaRead)}
        found = await asyncio.gather(*reads)
        # The answer came before the link was given up, and before half of the calls' time.
        assert len(client._core.live().cluster.up) == 3
        assert found == [ITEMS[name] for name in NAMES[:6]]
        for call in calls:
            call.cancel()


async def test_one_replica_sends_a_large_value_and_the_other_its_header() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        large = {name: name.encode() * LARGE_RECORD_BYTES for name in NAMES[:6]}
        await client.put_many(large, consistency="ALL")
        await client.get(NAMES[0])  # From now on the client expects large values.
        seen = asked(cluster)
        replies: list[ReplicaReadReply] = []

        def rule(src: str, dst: str, message: Message) -> Sequence[float] | None:
            if dst == "client" and isinstance(message, ReplicaReadReply):
                replies.append(message)
            return None

        cluster.rule(rule)
        for _ in range(3):
            assert await client.get_many([*large, "absent"]) == {**large, "absent": None}
        assert [message.headers for _, message in seen if isinstance(message, ReplicaRead)] == 3 * [False, True]
        assert len(seen) == len(replies) == 6
        assert len({dst for dst, _ in seen}) == 3
        sizes = Counter(len(record) for reply in replies for record in reply.records if record is not None)
        assert sizes == {HEADER: 3 * 6, HEADER + 2 * LARGE_RECORD_BYTES: 3 * 6}


@pytest.mark.parametrize("newer", [b"newer", b"newer" * LARGE_RECORD_BYTES])
async def test_replicas_that_differ_in_a_large_value_are_found_by_its_header(newer: bytes) -> None:
    older = b"older" * LARGE_RECORD_BYTES
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("large", older)
        await client.get("large")
        for holder in range(3):  # This node sends the whole value, or its header, or is not asked.
            name = f"k{holder}"
            for i in range(3):
                cluster.plant(i, name, older, at_ms=1000, writer=1)
            cluster.plant(holder, name, newer, at_ms=2000)
            found = [await client.get(name) for _ in range(6)]
            first = found.index(newer) if newer in found else 6
            assert found == [older] * first + [newer] * (6 - first)  # A value that was returned once stays.
            if first < 6:
                held = [record for record in cluster.held(name) if record is not None]
                # The value was repaired before it was returned.
                assert sum(record[HEADER:] == newer for record in held) >= 2
            assert await client.get(name, consistency="ALL") == await client.get(name) == newer


def test_headers_confirm_only_their_own_records() -> None:
    names = [b"a", b"b", b"c", b"d"]
    records: list[bytes | None] = [pack(name, name * LARGE_RECORD_BYTES, hlc=1, writer=1) for name in names]
    headers = [record and record[:HEADER] for record in records]
    whole = Remote("n0", "")
    other = Remote("n1", "")

    def compared(records: list[bytes | None], headers: list[bytes | None]) -> tuple[set[int], set[int]]:
        """Returns the places that differ, and those that are asked for again."""
        found = []
        for order in ((whole, other), (other, whole)):
            batch = Batch(
                BatchKind.GET,
                CallOptions(Consistency.QUORUM),
                1.0,
                Futures(BatchKind.GET, 0.0, lambda count, done: 0.0, ClientCalls()),
            )
            batch.keys = names
            read = DirectRead(batch, {whole: None, other: None})
            for node in order:
                assert read.add(node, records if node is whole else headers)
            found.append((read.differ, read.cut))
        assert found[0] == found[1]  # The order of the answers makes no difference.
        return found[0]

    assert compared(records, headers) == (set(), set())
    assert compared(records, records) == (set(), set())  # A node that does not know of headers sends whole records.
    assert compared(records, [headers[0], headers[0], None, headers[3]]) == ({1, 2}, set())
    assert compared(records, headers[:3]) == (set(), {3})
    assert compared(records[:2], headers) == (set(), {2, 3})
    assert compared([None, *records[1:]], headers) == ({0}, set())
    damaged = (records[0] or b"")[:-1] + b"?"
    assert compared([damaged, *records[1:]], headers) == ({0}, set())


async def test_duplicate_replies_do_not_count_twice() -> None:
    async with Cluster(5) as cluster:
        await filled(cluster)
        client = await cluster.client()
        for name in NAMES:
            cluster.plant(cluster.holders(name)[0], name, b"newer", at_ms=2000)

        def rule(src: str, dst: str, message: Message) -> Sequence[float] | None:
            return (0.0, 0.0, 0.01) if dst == "client" and isinstance(message, ReplicaReadReply) else None

        cluster.rule(rule)
        first = await client.get_many(NAMES)
        for _ in range(6):  # A value that was returned once is returned from then on.
            found = await client.get_many(NAMES)
            assert all(found[name] == b"newer" for name in NAMES if first[name] == b"newer")
            first = found


async def test_removed_member_gets_no_further_requests() -> None:
    async with Cluster(5) as cluster:
        await filled(cluster)
        client = await cluster.client()
        session = client._core.live()
        members = [member for member in session.cluster.topology["members"] if member["node_id"] != "n4"]
        calls = [asyncio.create_task(client.get_many(NAMES)) for _ in range(3)]
        session.topology.adopt({**session.cluster.topology, "members": members})
        up = [remote.node_id for remote in session.cluster.up]
        assert up == sorted(session.cluster.nodes) == ["n0", "n1", "n2", "n3"]
        seen = asked(cluster)
        await asyncio.gather(*calls)
        assert seen
        assert all(dst != "n4" for dst, _ in seen)


def test_few_nodes_are_queried_and_none_if_a_key_lacks_a_quorum() -> None:
    nodes = [Node(f"n{i}", "127.0.0.1", 7000) for i in range(8)]
    ring = Ring(nodes, factor=3)
    names = [node.node_id for node in nodes]
    keys = [b"key%d" % i for i in range(200)]
    for needed in (1, 2, 3):
        for turn in range(8):
            by_node = readers(keys, names, ring, needed, turn)
            assert by_node is not None
            places = Counter(place for found in by_node.values() for place in found)
            assert places == dict.fromkeys(range(200), needed)
            assert all(name in ring.replicas(keys[place]) for name, found in by_node.items() for place in found)
            assert all(0 in found[:1] for found in by_node.values() if 0 in found)
            assert len(by_node) <= 5 + needed
    assert readers(keys, names[:6], ring, 2, 0) is None
    assert readers(keys, [], ring, 1, 3) is None

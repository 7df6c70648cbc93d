"""The effects of the settings of node, cluster, replication, ring and migration."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import xxhash
from cluster import CLOCK, LOST, Cluster
from effects import ALL, KEYS, effect_of, store_of_config
from end_to_end.process_harness import ANY_PORTS, WAIT_S, asking, command, environment, held_ports, node, refused
from waiting import result_of, until

from agi.core.dht.client import DHTClient
from agi.core.dht.config import load_config
from agi.core.dht.errors import ConfigError, FolderMismatch, Unavailable
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.wire.node_messages import ArcListReply, ArcSumsReply
from agi.core.dht.runtime.numa import own_domains
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.types import Consistency

# --- node


@pytest.mark.real_time
@effect_of("node.id")
async def test_the_node_id_names_the_node_and_belongs_to_its_directory(tmp_path: Path) -> None:
    async with (
        node(tmp_path, "--set", "node.id=alpha", storage="rocksdb") as named,
        asking(named.address) as asker,
    ):
        assert named.announced["node_id"] == asker.hello.name == "alpha"
        await asker.until_status(lambda status: status["ready"])
        assert [member["node_id"] for member in (await asker.query("topology"))["members"]] == ["alpha"]
    again = await refused(tmp_path, "--port", "0", "--path", tmp_path / "n", "--node-id", "beta", *ANY_PORTS)
    assert (again.code, again.error) == (
        FolderMismatch.exit_code,
        "the data directory belongs to node alpha, not beta: start it with `agi-dht serve --node-id alpha`, or use an "
        "empty directory",
    )
    async with node(tmp_path, name="unnamed") as unnamed:
        assert unnamed.announced["node_id"] == unnamed.address


@pytest.mark.real_time
@effect_of("node.advertise")
async def test_peers_learn_the_advertised_address(tmp_path: Path) -> None:
    with held_ports(1) as (port,):
        arguments = ["--port", port, "--set", "network.reuse_port=true", "--advertise", f"localhost:{port}"]
        async with node(tmp_path, *arguments) as advertising, DHTClient() as client:
            assert advertising.address == f"localhost:{port}"
            await client.connect([f"127.0.0.1:{port}"])
            await client.put("k", b"v")  # The call uses that address, as a client connects to the addresses of members.
            assert [member["address"] for member in (await client.topology())["members"]] == [f"localhost:{port}"]


@pytest.mark.real_time
@effect_of("node.numa")
@pytest.mark.linux
async def test_a_node_uses_the_memory_of_its_numa_domain(tmp_path: Path) -> None:
    nowhere = await refused(tmp_path, "--port", "0", "--set", "node.numa=999", *ANY_PORTS)
    assert nowhere.code == ConfigError.exit_code
    assert nowhere.error.startswith("dht.node.numa is 999, but this machine")
    if 0 not in own_domains():
        pytest.skip("this machine does not report its NUMA domains")
    async with node(tmp_path, "--set", "node.numa=0") as bound:
        assert "prefer:0" in Path(f"/proc/{bound.process.pid}/numa_maps").read_text()


@effect_of("node.weight")
async def test_a_heavier_node_has_more_of_the_ring_and_of_the_keys() -> None:
    async with Cluster(3, factor=1, formed=False, per_node={0: {"dht.node.weight": 4}}) as cluster:
        await cluster.connected()
        ring = cluster.node(1).ring
        assert ring is not None
        assert ring.vnode_count == 8 * 4 + 8 + 8
        shares = ring.ownership()
        assert shares["n0"] > 0.5 > shares["n1"] + shares["n2"]
        client = await cluster.client()
        await client.put_many(dict.fromkeys(KEYS, b"v"))
        held = [sum(store.read([key.encode()])[0] is not None for key in KEYS) for store in cluster.stores]
        assert held[0] > len(KEYS) / 2
        assert sum(held) == len(KEYS)


async def _domains_of_holders(label: str) -> set[tuple[str, ...]]:
    """The domains that hold the two copies of each key. Two nodes are in domain a, and two in domain b."""
    domains = ["a", "a", "b", "b"]
    per_node = {i: {label: domain} for i, domain in enumerate(domains)} if label else None
    async with Cluster(4, factor=2, formed=False, per_node=per_node) as cluster:
        await cluster.connected()
        client = await cluster.client()
        await client.put_many(dict.fromkeys(KEYS, b"v"), consistency=ALL)
        return {tuple(domains[i] for i, record in enumerate(cluster.held(key)) if record is not None) for key in KEYS}


@effect_of("node.rack")
async def test_replicas_are_in_different_racks() -> None:
    assert await _domains_of_holders("") == {("a", "a"), ("a", "b"), ("b", "b")}
    assert await _domains_of_holders("dht.node.rack") == {("a", "b")}


@effect_of("node.zone")
async def test_replicas_are_in_different_zones_regardless_of_racks() -> None:
    assert await _domains_of_holders("dht.node.zone") == {("a", "b")}
    zoned = {i: {"dht.node.zone": zone, "dht.node.rack": rack} for i, (zone, rack) in enumerate(["xr", "xs", "yr"])}
    async with Cluster(3, factor=2, formed=False, per_node=zoned) as cluster:
        await cluster.connected()
        ring = cluster.node(0).ring
        assert ring is not None
        assert all("n2" in ring.replicas(key.encode()) for key in KEYS)  # n0 and n1 share a zone, but not a rack.


# --- cluster


@effect_of("cluster.name")
async def test_nodes_with_different_cluster_names_refuse_each_other() -> None:
    async with Cluster(2, formed=False, per_node={1: {"dht.cluster.name": "other"}}) as cluster:
        for living in cluster.living():  # Each node knows both names, whichever side refused.
            await until(lambda: "cluster is " in living.waiting_for)  # noqa: B023  # awaited here
            assert "'dht' at n0" in living.waiting_for
            assert "'other' at n1" in living.waiting_for
        assert not any(living.formed.is_set() for living in cluster.living())
    async with Cluster(2, formed=False, settings={"dht.cluster.name": "other"}) as cluster:
        await cluster.connected()


@effect_of("cluster.bootstrap_nodes")
async def test_bootstrap_nodes_determine_cluster_membership() -> None:
    async with Cluster(2, formed=False) as cluster:
        await cluster.connected()
        assert [len(living.topology.members) for living in cluster.living() if living.topology] == [2, 2]
    alone = {i: {"dht.cluster.bootstrap_nodes": ""} for i in range(2)}
    async with Cluster(2, formed=False, per_node=alone) as cluster:
        await until(lambda: all(living.formed.is_set() for living in cluster.living()))
        assert [len(living.topology.members) for living in cluster.living() if living.topology] == [1, 1]


@effect_of("cluster.expected_nodes")
async def test_the_first_start_waits_for_as_many_nodes_as_are_expected_and_refuses_more() -> None:
    for expected, said in ((4, "found 3 of 4 expected nodes: n0, n1, n2"), (2, "more than the 2 of cluster.expected")):
        async with Cluster(3, formed=False, settings={"dht.cluster.expected_nodes": expected}) as cluster:
            await until(lambda said=said: all(said in living.waiting_for for living in cluster.living()))
            assert not any(living.formed.is_set() for living in cluster.living())
    async with Cluster(3, formed=False, settings={"dht.cluster.expected_nodes": 3}) as cluster:
        await cluster.connected()


@pytest.mark.real_time
@effect_of("cluster.stay_out")
async def test_a_decommissioned_node_stays_out_until_allowed_to_rejoin(tmp_path: Path) -> None:
    one_copy = ("--set", "replication.factor=1")
    with held_ports(1) as (port,):
        async with node(tmp_path, *one_copy, "--node-id", "a", name="a") as first, DHTClient(timeout=10) as client:
            ports = ("--port", port, "--set", "network.reuse_port=true")
            staying = ("--node-id", "b", "--peers", first.address, *one_copy, *ports, "--set", "cluster.stay_out=true")

            async def ready(expected: int) -> str:
                """Returns the reason on the page of the second node, once it has this status."""
                page = await result_of(lambda: fetch(f"127.0.0.1:{port}", "/readyz"), lambda got: got[0] == expected)
                return str(json.loads(page[1])["reason"])

            await client.connect([first.address])
            async with node(tmp_path, *staying, name="b", storage="rocksdb") as second:
                await ready(200)
                assert await members(client) == {"a", "b"}
                await client.leave("b", timeout=WAIT_S)
                await until(lambda: (tmp_path / "b" / "left").exists())
                assert str(tmp_path / "b" / "left") in await ready(503)
                assert (await fetch(f"127.0.0.1:{port}", "/healthz"))[0] == 200
                assert await second.end() == 0
            starting = await asyncio.create_subprocess_exec(
                *command("--storage", "rocksdb", "--path", tmp_path / "b", *ANY_PORTS, *staying),
                env=environment(),
                stdout=asyncio.subprocess.DEVNULL,
                stderr=asyncio.subprocess.DEVNULL,
            )
            try:
                assert str(tmp_path / "b" / "left") in await ready(503)
                await asyncio.sleep(0.5)
                assert await members(client) == {"a"}
                (tmp_path / "b" / "left").unlink()
                await ready(200)
                assert await members(client) == {"a", "b"}
            finally:
                starting.terminate()
                assert await starting.wait() == 0


async def members(client: DHTClient) -> set[str]:
    return {member["node_id"] for member in (await client.topology())["members"]}


async def fetch(address: str, path: str) -> tuple[int, bytes]:
    """Returns a page's status and body, or status 0 if the node does not respond."""
    host, _, port = address.partition(":")
    try:
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(f"GET {path} HTTP/1.0\r\n\r\n".encode())
        head, _, body = (await reader.read()).partition(b"\r\n\r\n")
        writer.close()
        return int(head.split()[1]), body
    except (OSError, IndexError):
        return 0, b""


@effect_of("cluster.force_start_without")
async def test_the_first_start_does_not_wait_for_those_declared_dead() -> None:
    async def without_n2(check: Callable[[Cluster], Awaitable[None]], **per_node: object) -> None:
        forced = {i: {f"dht.cluster.{name}": value for name, value in per_node.items()} for i in range(2)}
        async with Cluster(3, formed=False, per_node=forced) as cluster:
            cluster.network.can_connect = lambda src, dst: "n2" not in (src, dst)
            cluster.network.refuses = lambda src, dst: True
            await check(cluster)

    async def waits(cluster: Cluster) -> None:
        await until(lambda: all("n2:7000" in cluster.node(i).waiting_for for i in range(2)))
        assert not any(living.formed.is_set() for living in cluster.living())

    async def forms(cluster: Cluster) -> None:
        await until(lambda: all(cluster.node(i).formed.is_set() for i in range(2)))
        topology = cluster.node(0).topology
        assert topology is not None
        assert sorted(topology.by_id) == ["n0", "n1"]
        assert not cluster.node(2).formed.is_set()

    await without_n2(waits)
    await without_n2(forms, force_start_without="n2:7000")


# --- replication


@effect_of("replication.factor")
async def test_factor_sets_the_number_of_replicas() -> None:
    for factor in (1, 2, 3):
        async with Cluster(4, factor=factor, formed=False) as cluster:
            await cluster.connected()
            client = await cluster.client()
            await client.put_many(dict.fromkeys(KEYS[:20], b"v"), consistency=ALL)
            held = [4 - cluster.held(key).count(None) for key in KEYS[:20]]
            assert held == [factor] * 20


async def _works(client: DHTClient, kind: str) -> bool:
    """Whether a call without its own level succeeds."""
    try:
        await (client.put("k", b"new") if kind == "write" else client.get("k"))
    except Unavailable as error:
        assert error.needed > error.answered > 0
        return False
    return True


async def _levels(kind: str) -> dict[str, list[bool]]:
    """For each level, whether calls succeed with 0, 1 and 2 of 3 replicas down."""
    found = {}
    for level in Consistency:
        async with Cluster(3, settings={f"dht.replication.{kind}_consistency": level}) as cluster:
            client = await cluster.client(retry_count=0)
            found[level.name] = [await _works(client, kind)]
            for i in (2, 1):
                await cluster.down(i)
                found[level.name].append(await _works(client, kind))
    return found


LEVELS = {"ONE": [True, True, True], "QUORUM": [True, True, False], "ALL": [True, False, False]}
LEVELS["LINEARIZABLE"] = LEVELS["QUORUM"]


@effect_of("replication.read_consistency")
async def test_read_consistency_sets_the_required_replies() -> None:
    assert await _levels("read") == LEVELS


@effect_of("replication.write_consistency")
async def test_write_consistency_sets_the_required_replicas() -> None:
    assert await _levels("write") == LEVELS


# --- ring


@effect_of("ring.virtual_nodes")
async def test_virtual_nodes_sets_the_tokens_per_node() -> None:
    arcs = []
    for points in (1, 16):
        settings = {"dht.ring.virtual_nodes": points}
        async with Cluster(3, factor=1, formed=False, settings=settings) as cluster:
            await cluster.connected()
            ring = cluster.node(0).ring
            assert ring is not None
            assert ring.vnode_count == 3 * points
            client = await cluster.client()
            known = client._core.live().cluster.ring
            assert known is not None
            assert known.vnode_count == 3 * points  # Clients compute the same ring.
            arcs.append([known.replicas(key.encode()) for key in KEYS])
    assert arcs[0] != arcs[1]


@effect_of("ring.hash_algorithm")
async def test_hash_algorithm_determines_the_tokens() -> None:
    expected = {"md5": hashlib.md5(b"k").digest()[:8], "xxh3": xxhash.xxh3_64_digest(b"k")}
    for algorithm, token in expected.items():
        async with Cluster(1, factor=1, formed=False, settings={"dht.ring.hash_algorithm": algorithm}) as cluster:
            await cluster.connected()
            client = await cluster.client()
            assert (await client.locate("k"))["token"] == int.from_bytes(token, "big")
        store = store_of_config(load_config(None, {}, {"ring.hash_algorithm": algorithm, "storage.backend": "memory"}))
        await store.open()  # The store keeps the order of the ring.
        await store.apply(RecordBatch({b"k": pack(b"k", b"v", 1, 1)}, [b"k"]))
        at = int.from_bytes(token, "big")
        assert len((await store.scan_tokens(at, at, 10)).items) == 1
        await store.close()


# --- membership changes


@effect_of("migration.bytes_per_s")
async def test_bytes_per_s_throttles_streaming_to_a_joiner() -> None:
    seconds = []
    for rate in (100_000, 1 << 30):
        async with Cluster(1, factor=2, settings={"dht.migration.bytes_per_s": rate}) as cluster:
            for key in KEYS[:100]:
                cluster.plant(0, key, bytes(1000), at_ms=1)
            began = CLOCK.monotonic()
            with cluster.busy():
                joiner = await cluster.add()
            seconds.append(CLOCK.monotonic() - began)
            assert joiner.migration.bytes > 100_000
    assert max(0.7, seconds[1]) < seconds[0]  # 100 records of 1 kB, less the burst that may run ahead


@effect_of("migration.join_timeout_ms")
@pytest.mark.usefixtures("hurried")
async def test_a_join_is_aborted_after_the_timeout_if_the_joiner_dies() -> None:
    hasty = {
        "dht.health.heartbeat_interval_ms": 50,
        "dht.health.probe_timeout_ms": 20,
        "dht.health.failure_threshold": 1,
        "dht.health.suspicion_mult": 1,
        "dht.health.suspicion_max_mult": 1,
    }
    async with Cluster(3, settings={**hasty, "dht.migration.join_timeout_ms": 1000}) as cluster:
        cluster.rule(lambda src, dst, message: LOST if isinstance(message, ArcListReply | ArcSumsReply) else None)
        await cluster.add(wait=False)
        await until(lambda: all(n.topology and n.topology.in_transition for n in cluster.living()))
        await cluster.down(3)
        began = CLOCK.monotonic()
        await cluster.settled()
        assert 0.9 < CLOCK.monotonic() - began < 1.5
        assert cluster.node(0).known_topology.by_id.keys() == {"n0", "n1", "n2"}


@effect_of("migration.eviction_timeout_ms")
@pytest.mark.usefixtures("hurried")
async def test_a_dead_member_is_evicted_after_the_timeout() -> None:
    hasty = {
        "dht.health.heartbeat_interval_ms": 50,
        "dht.health.probe_timeout_ms": 20,
        "dht.health.failure_threshold": 1,
        "dht.health.suspicion_mult": 1,
        "dht.health.suspicion_max_mult": 1,
    }
    for timeout_ms, evicted in ((500, True), (0, False)):
        async with Cluster(4, settings={**hasty, "dht.migration.eviction_timeout_ms": timeout_ms}) as cluster:
            began = CLOCK.monotonic()
            await cluster.down(3)
            if evicted:
                await until(lambda: "n3" not in cluster.node(0).known_topology.by_id)
                assert 0.5 < CLOCK.monotonic() - began < 1.4
            else:
                await asyncio.sleep(1.5)
                assert "n3" in cluster.node(0).known_topology.by_id


@effect_of("cluster.replaces")
@pytest.mark.usefixtures("hurried")
async def test_joiner_takes_over_the_member_named_in_replaces() -> None:
    async with Cluster(4, per_node={4: {"dht.cluster.replaces": "n3"}}) as cluster:
        await cluster.down(3)
        await cluster.add()
        assert cluster.node(0).known_topology.by_id.keys() == {"n0", "n1", "n2", "n4"}

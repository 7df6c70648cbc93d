"""Cluster bootstrap (T11): individual cases, then arbitrary orders of messages and crashes."""

from __future__ import annotations

import asyncio
import contextlib

import msgspec
import pytest
from bootstrap_world import Disk, Server, World
from cluster import Cluster, KeptStore
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from waiting import until

from agi.core.dht.errors import BootstrapConflict, ClusterError, HelloRefused
from agi.core.dht.protocol.cluster.bootstrap import NotYet, StoreTopology, StoreVote
from agi.core.dht.protocol.wire.messages import Hello
from agi.core.dht.ring import token_bytes
from agi.core.dht.ring.topology import Topology, unpack

ABC = ["a:7000", "b:7000", "c:7000"]


@pytest.mark.parametrize("order", [["a", "b", "c"], ["c", "b", "a"], ["b", "a", "c"]])
def test_three_mutual_peers_form_one_topology_in_any_order(order: list[str]) -> None:
    world = World(a=["b:7000", "c:7000"], b=["a:7000", "c:7000"], c=["a:7000", "b:7000"])
    world.rounds(order=order)
    assert world.formed() == dict.fromkeys("abc", ("a", "b", "c"))
    topologies = [server.disk.topology for server in world.servers.values()]
    assert len({topology.digest for topology in topologies if topology is not None}) == 1
    assert topologies[0] is not None
    assert topologies[0].epoch == 1


def test_no_cluster_forms_until_all_peers_are_up() -> None:
    world = World(a=ABC, b=ABC, c=ABC)
    world.down = {"c"}
    said = world.rounds(20)
    assert world.formed() == {}
    assert all(server.disk.vote is None for server in world.servers.values())
    assert said["a"] == "waiting for 1 of 2 configured peers (c:7000: refused)"
    world.down = {"b"}  # A majority of the others is no better.
    world.rounds(20)
    assert world.formed() == {}
    world.down = set()
    world.rounds()
    assert world.formed() == dict.fromkeys("abc", ("a", "b", "c"))


def test_without_peers_a_node_is_a_cluster_of_one() -> None:
    world = World(a=[])
    assert world.rounds(2)["a"] == "formed"
    assert world.formed() == {"a": ("a",)}
    alone = World(a=["a:7000"])  # A node that lists itself does the same.
    alone.rounds(2)
    assert alone.formed() == {"a": ("a",)}


def test_nodes_are_discovered_through_a_chain_of_peer_lists() -> None:
    world = World(a=["b:7000"], b=["c:7000", "a:7000"], c=["d:7000", "b:7000"], d=["a:7000", "c:7000"])
    world.rounds(12)
    assert world.formed() == dict.fromkeys("abcd", ("a", "b", "c", "d"))


def test_aliases_of_one_node_are_one_node() -> None:
    world = World(a=["localhost:7000", "127.0.0.1:7000", "b:7000"], b=["here:7000", "a:7000", "10.0.0.1:7000"])
    world.addresses |= {"localhost:7000": "a", "127.0.0.1:7000": "a", "here:7000": "b", "10.0.0.1:7000": "a"}
    world.rounds()
    assert world.formed() == dict.fromkeys("ab", ("a", "b"))


def test_a_node_that_the_others_do_not_list_waits_and_is_not_voted_in() -> None:
    world = World(a=["b:7000"], b=["a:7000"], d=["a:7000", "b:7000"])
    said = world.rounds(order=["d", "a", "b"])
    assert world.formed() == dict.fromkeys("ab", ("a", "b"))
    assert "asking to join" in said["d"]
    assert world.servers["d"].disk.vote is None
    # Nor before the others have formed.
    world = World(a=["b:7000", "c:7000"], b=["a:7000", "c:7000"], c=ABC, d=["a:7000", "b:7000"])
    world.down = {"c"}
    world.rounds()
    assert world.formed() == {}
    assert world.servers["d"].disk.vote is None


def test_a_disk_wiped_before_any_vote_is_just_another_start() -> None:
    world = World(a=ABC, b=ABC, c=ABC)
    world.down = {"c"}
    world.rounds()
    world.servers["b"].disk = Disk("disk-b2")
    world.servers["b"].boot()
    world.down = set()
    world.rounds()
    formed = world.servers["a"].disk.topology
    assert formed is not None
    assert formed.by_id["b"].disk_id == "disk-b2"
    assert len(world.formed()) == 3


def test_a_disk_wiped_after_voting_is_a_conflict_for_the_operator() -> None:
    world = World(a=["b:7000"], b=["a:7000"])
    for _ in range(3):  # Both see the same nodes, and only a has voted.
        world.ask("a")
        world.ask("b")
    assert world.servers["a"].act() == "voted"
    world.servers["b"].disk = Disk("disk-b2")
    world.servers["b"].boot()
    with pytest.raises(BootstrapConflict, match="changed after this node had voted"):
        for _ in range(4):
            world.ask("b")
            world.ask("a")
            world.servers["a"].act()
    said = world.rounds()
    assert world.formed() == {}
    assert "voted" in said["a"]
    assert "voted for a different first topology" in said["b"]
    world.servers["a"].disk = Disk("disk-a2")  # Nothing was stored, so empty directories can start again.
    world.servers["a"].boot()
    world.servers["b"].disk = Disk("disk-b3")
    world.servers["b"].boot()
    world.rounds()
    assert world.formed() == dict.fromkeys("ab", ("a", "b"))


def test_every_vote_is_needed_and_a_node_that_has_them_all_informs_the_rest() -> None:
    world = World(a=ABC, b=ABC, c=ABC)
    for _ in range(3):
        for name in "abc":
            world.ask(name)
    assert [world.servers[name].act() for name in "ab"] == ["voted", "voted"]
    world.ask("a")
    assert world.servers["a"].act() == "waiting for the vote of c"
    assert world.servers["c"].act() == "voted"
    world.ask("a")
    assert world.servers["a"].act() == "formed"
    world.down = {"b"}  # c never sees b's vote, but a has formed.
    world.ask("c")
    assert world.servers["c"].act() == "formed"
    assert world.formed() == dict.fromkeys("ac", ("a", "b", "c"))
    world.down = set()
    world.rounds(1)
    assert len(world.formed()) == 3


def test_a_voter_removed_before_it_learned_the_topology_asks_to_join() -> None:
    world = World(a=ABC, b=ABC, c=ABC)
    for _ in range(3):
        for name in "abc":
            world.ask(name)
    for name in "abc":
        world.servers[name].act()
    vote = world.servers["c"].disk.vote
    assert vote is not None
    for formed, asks in ((vote, True), (Topology.first("dht", 3, 8, "md5", vote.members[:2]), False)):
        world.servers["c"].boot()
        gone = formed.next([m for m in formed.members if m.node_id != "c"], "c is gone", 0)
        hello = msgspec.structs.replace(world.servers["a"].hello(), topology=gone.packed)
        with pytest.raises(ClusterError, match="asking to join"):
            world.servers["c"].core.answered("a:7000", hello)
        # The node only asks to join the cluster that it voted for. An operator must decide about any other.
        assert world.servers["c"].core.joining is asks


def test_a_vote_outlives_its_process_and_stays_the_only_one() -> None:
    world = World(a=["b:7000"], b=["a:7000"])
    for _ in range(3):
        world.ask("a")
        world.ask("b")
    assert world.servers["a"].act() == "voted"
    vote = world.servers["a"].disk.vote
    world.servers["a"].peers = ["b:7000", "c:7000"]  # An operator edits the list meanwhile.
    world.servers["a"].boot()
    world.servers["c"] = Server("c", ["a:7000", "b:7000"], Disk("disk-c"))
    world.addresses["c:7000"] = "c"
    world.rounds()
    assert world.servers["a"].disk.vote is vote
    digests = {s.disk.topology.digest for s in world.servers.values() if s.disk.topology is not None}
    assert len(digests) <= 1


def test_a_vote_is_not_shown_before_it_is_stored() -> None:
    world = World(a=["b:7000"], b=["a:7000"])
    for _ in range(3):
        world.ask("a")
        world.ask("b")
    core = world.servers["a"].core
    effect = core.step()
    assert isinstance(effect, StoreVote)
    assert core.vote is None
    assert world.servers["a"].hello().vote == b""
    again = core.step()  # The store has not answered yet, so the same vote comes again.
    assert isinstance(again, StoreVote)
    assert again.topology.digest == effect.topology.digest
    core.voted(effect.topology)
    assert core.vote is not None
    assert unpack(world.servers["a"].hello().vote).digest == effect.topology.digest
    assert isinstance(core.step(), NotYet)


def test_force_start_without_excludes_dead_peers() -> None:
    world = World(a=ABC, b=ABC, c=ABC)
    world.down = {"c"}
    for name in "ab":
        world.servers[name].without = ["c:7000"]
        world.servers[name].boot()
    world.rounds()
    assert world.formed() == dict.fromkeys("ab", ("a", "b"))
    world.down = set()
    said = world.rounds()
    assert "asking to join" in said["c"]
    assert "c" not in world.formed()


def test_formed_peers_are_joined_only_where_they_name_this_node_and_disk() -> None:
    world = World(a=["b:7000"], b=["a:7000"])
    world.rounds()
    formed = world.servers["a"].hello()
    newcomer = Server("n", ["a:7000"], Disk("disk-n"))
    with pytest.raises(HelloRefused, match="asking to join the cluster at a:7000"):
        newcomer.core.answered("a:7000", formed)
    returning = Server("b", ["a:7000"], Disk("disk-b"))
    assert isinstance(returning.core.answered("a:7000", formed), StoreTopology)
    wiped = Server("b", ["a:7000"], Disk("disk-b2"))
    with pytest.raises(ClusterError, match="with another disk"):
        wiped.core.answered("a:7000", formed)


def test_two_clusters_are_not_joined_into_one() -> None:
    world = World(a=[], b=[])
    world.rounds()
    bridge = Server("n", ["a:7000", "b:7000"], Disk("disk-n"))
    with pytest.raises(HelloRefused):
        bridge.core.answered("a:7000", world.servers["a"].hello())
    assert bridge.core.joining
    with pytest.raises(ClusterError, match="two clusters: b:7000 to one, a:7000 to another"):
        bridge.core.answered("b:7000", world.servers["b"].hello())
    assert not bridge.core.joining
    assert bridge.disk.topology is None
    assert isinstance(bridge.core.step(), NotYet)


def test_one_name_on_two_disks_is_an_error() -> None:
    server = Server("a", ["b:7000"], Disk("disk-a"))
    twin = Server("a", ["a:7000"], Disk("disk-x"))
    with pytest.raises(ClusterError, match="this node's id"):
        server.core.answered("b:7000", twin.hello())


# --- copies of another cluster's data


def from_backup(world: World, names: str, before: Topology) -> None:
    for name in names:
        world.servers[name].restored = before
        world.servers[name].boot()


def test_restored_directories_form_a_cluster_of_only_the_same_members() -> None:
    old = World(a=ABC, b=ABC, c=ABC)
    old.rounds()
    before = old.servers["a"].disk.topology
    assert before is not None
    world = World(a=ABC, b=ABC, c=ABC)
    from_backup(world, "ab", before)
    world.down = {"c"}
    assert "configured peers (c:7000: refused)" in world.rounds()["a"]
    world.down = set()  # Without its data, the third node would be a replica that lost writes.
    said = world.rounds()
    assert said["a"].startswith("c and this node do not come from one backup")
    assert "a, b and" in said["c"]
    assert said["a"].endswith("If the copy of c is lost, start it with `--replace c`")
    assert said["c"][-60:] in said["a"]
    assert world.formed() == {}
    from_backup(world, "c", before)
    world.rounds()
    assert world.formed() == dict.fromkeys("abc", ("a", "b", "c"))


def test_restored_cluster_waits_for_every_node_with_its_original_ring_share() -> None:
    old = World(a=ABC, b=ABC, c=ABC)
    old.rounds()
    before = old.servers["a"].disk.topology
    assert before is not None
    world = World(a=["b:7000"], b=["a:7000"])
    from_backup(world, "ab", before)
    assert world.rounds()["a"].startswith("waiting for c, whose data belongs to the backup")
    assert world.formed() == {}
    heavier = [msgspec.structs.replace(member, weight=1.0 + (member.node_id == "b")) for member in before.members]
    world = World(a=ABC, b=ABC, c=ABC)
    from_backup(world, "abc", before.next(heavier, "b gets weight 2", 0))
    assert world.rounds()["a"].startswith("b: not as in the backup")
    assert world.formed() == {}


def all_listed(names: str) -> World:
    return World(**{name: [f"{each}:7000" for each in names] for name in names})


def backup_of(names: str) -> Topology:
    old = all_listed(names)
    old.rounds()
    before = old.servers["a"].disk.topology
    assert before is not None
    assert len(before.members) == len(names)
    return before


@pytest.mark.parametrize("way", ["--replace", "force_start_without"])
def test_lost_copy_keeps_its_ring_position_until_a_node_replaces_it(way: str) -> None:
    """Each write is in two of three copies. An empty third replica could hide it, so there is none."""
    before = backup_of("abcde")
    world = all_listed("abcde")
    from_backup(world, "abde", before)
    if way == "--replace":
        world.servers["c"].replaces = "c"
        world.servers["c"].boot()
    else:
        world.down = {"c"}
        for server in world.servers.values():
            server.without = ["c:7000"]
            server.boot()
    world.ask("a")
    world.servers["b"].boot()  # A restart changes nothing.
    said = world.rounds()
    topology = world.servers["a"].disk.topology
    assert topology is not None
    assert world.formed() == dict.fromkeys("abde", tuple("abcde"))
    assert {part.replicas for part in topology.ring().partitions()} == {
        part.replicas for part in before.ring().partitions()
    }
    assert topology.by_id["c"].disk_id not in ("disk-c", "")
    assert topology.by_id["c"].address == "lost-1.invalid:1"
    if way == "--replace":
        assert said["c"] == "asking to join the cluster at a:7000"


def test_too_few_copies_form_no_cluster() -> None:
    """Two of five nodes hold a majority of the replicas of some keys."""
    world = all_listed("abcde")
    from_backup(world, "abc", backup_of("abcde"))
    for name in "de":
        world.servers[name].replaces = name
        world.servers[name].boot()
    assert world.rounds()["a"] == "the copies of d, e are lost, and with them too many replicas of some keys"
    assert world.formed() == {}


def test_a_restored_directory_joins_no_running_cluster() -> None:
    world = World(a=["b:7000"], b=["a:7000"])
    world.rounds()
    running = world.servers["a"].disk.topology
    assert running is not None
    for name in "bn":
        copy = Server(name, ["a:7000"], Disk("disk-copy"), restored=running)
        with pytest.raises(ClusterError, match="a:7000 belongs to a running cluster"):
            copy.core.answered("a:7000", world.servers["a"].hello())
        assert not copy.core.joining


# --- every order


class BootstrapMachine(RuleBasedStateMachine):
    """Servers poll each other, replies are delayed, and servers crash, lose disks and restart. Two different topologies
    must never be stored."""

    @initialize(
        lists=st.lists(st.lists(st.integers(0, 3), max_size=4, unique=True), min_size=2, max_size=4),
        aliased=st.booleans(),
    )
    def begin(self, lists: list[list[int]], aliased: bool) -> None:
        names = "abcd"[: len(lists)]
        peers = {
            name: [f"{'abcd'[i % len(lists)]}:{7001 if aliased and i % 2 else 7000}" for i in listed]
            for name, listed in zip(names, lists, strict=True)
        }
        self.world = World(**peers)
        self.world.addresses |= {f"{name}:7001": name for name in names}
        self.names = list(names)
        self.mail: list[tuple[str, str, str, Hello]] = []
        self.wiped = 0
        self.stored: list[Topology] = []

    def pick(self, number: int) -> Server:
        return self.world.servers[self.names[number % len(self.names)]]

    @rule(asker=st.integers(0, 3), which=st.integers(0, 9))
    def ask(self, asker: int, which: int) -> None:
        """One server polls an address. The reply stays in flight."""
        server = self.pick(asker)
        addresses = server.core.addresses
        if addresses:
            address = addresses[which % len(addresses)]
            answer = self.world.servers[self.world.addresses[address]].hello()
            self.mail.append((server.name, server.disk.disk_id, address, answer))

    @precondition(lambda self: self.mail)
    @rule(which=st.integers(0, 99), keep=st.booleans())
    def deliver(self, which: int, keep: bool) -> None:
        place = which % len(self.mail)
        name, disk_id, address, hello = self.mail[place] if keep else self.mail.pop(place)
        server = self.world.servers[name]
        if server.disk.disk_id != disk_id:
            return
        try:
            server.hear(address, hello)
        except ClusterError:
            return

    @rule(who=st.integers(0, 3))
    def act(self, who: int) -> None:
        try:
            self.pick(who).act()
        except ClusterError:
            return

    @rule(who=st.integers(0, 3))
    def ask_and_act(self, who: int) -> None:
        server = self.pick(who)
        try:
            self.world.ask(server.name)
            server.act()
        except ClusterError:
            return

    @rule(who=st.integers(0, 3), which=st.integers(0, 9))
    def unreachable(self, who: int, which: int) -> None:
        core = self.pick(who).core
        if core.addresses:
            core.unreachable(core.addresses[which % len(core.addresses)], "silence")

    @rule(who=st.integers(0, 3), before_the_vote_is_stored=st.booleans())
    def crash(self, who: int, before_the_vote_is_stored: bool) -> None:
        server = self.pick(who)
        if before_the_vote_is_stored and server.disk.topology is None:
            with contextlib.suppress(ClusterError):
                server.core.step()
        server.boot()

    @precondition(lambda self: self.wiped < 2)
    @rule(who=st.integers(0, 3))
    def wipe(self, who: int) -> None:
        self.wiped += 1
        server = self.pick(who)
        server.disk = Disk(f"{server.disk.disk_id}+")
        server.boot()

    @invariant()
    def one_topology(self) -> None:
        if not hasattr(self, "world"):
            return
        for server in self.world.servers.values():
            topology = server.disk.topology
            if topology is not None and topology.digest not in {known.digest for known in self.stored}:
                self.stored.append(topology)
        for i, one in enumerate(self.stored):  # This includes disks that were wiped since.
            for other in self.stored[:i]:
                shared = {(m.node_id, m.disk_id) for m in one.members} & {(m.node_id, m.disk_id) for m in other.members}
                assert not shared, f"{shared} belong to two topologies"


TestBootstrapOrders = BootstrapMachine.TestCase
TestBootstrapOrders.settings = settings(max_examples=150, stateful_step_count=40)


# --- real nodes


async def test_real_nodes_form_in_any_order_and_a_lone_one_waits() -> None:
    async with Cluster(3, formed=False) as cluster:
        await cluster.connected()
        topologies = [node.topology for node in cluster.living()]
        assert len({topology.digest for topology in topologies if topology is not None}) == 1
        client = await cluster.client()
        assert await client.put("k", b"1") > 0
    async with Cluster(3, formed=False) as cluster:
        cluster.network.can_connect = lambda src, dst: "n2" not in (src, dst)
        cluster.network.refuses = lambda src, dst: True
        await until(lambda: "n2:7000" in cluster.node(0).waiting_for and "n2:7000" in cluster.node(1).waiting_for)
        await asyncio.sleep(0.3)
        assert not any(node.formed.is_set() for node in cluster.living())
        cluster.network.can_connect = lambda src, dst: True
        await cluster.connected()


async def test_waiting_pod_suggests_the_required_kubernetes_settings(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.96.0.1")
    async with Cluster(2, formed=False) as cluster:
        cluster.network.can_connect = lambda src, dst: src == dst
        cluster.network.refuses = lambda src, dst: True
        await until(lambda: "podManagementPolicy: Parallel and publishNot" in cluster.node(0).waiting_for)


async def test_real_nodes_of_other_settings_or_names_are_refused() -> None:
    async with Cluster(2, formed=False) as cluster:
        await cluster.connected()
        hello = cluster.node(1).hello()
        for name, value in (("cluster", "other"), ("factor", 5), ("virtual_nodes", 9), ("hash_algorithm", "md5")):
            odd = cluster.node(1).hello()
            setattr(odd, name, value)
            with pytest.raises(HelloRefused, match=name):
                await cluster.wire(0, hello=odd)
        assert (await cluster.wire(0, hello=hello)).error is None


async def test_a_vote_is_durable_before_any_hello_shows_it() -> None:
    class SlowStore(KeptStore):
        gate: asyncio.Event

        async def put_meta(self, name: str, value: bytes) -> None:
            if name == "vote":
                await self.gate.wait()
            await super().put_meta(name, value)

    stores = [SlowStore(token_bytes("xxh3")) for _ in range(2)]
    for store in stores:
        store.gate = asyncio.Event()
    async with Cluster(2, formed=False, store=stores.__getitem__) as cluster:
        await until(lambda: all(node.hello().settled for node in cluster.living()))
        await asyncio.sleep(0.3)  # Both may have decided to vote by now. A broken node would show it.
        assert [node.hello().vote for node in cluster.living()] == [b"", b""]
        for store in stores:
            store.gate.set()
        await cluster.connected()

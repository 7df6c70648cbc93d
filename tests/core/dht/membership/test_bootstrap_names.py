"""Bootstrap with one DNS name for several nodes, such as a headless service.

At most one cluster forms, whatever the name resolves to at each node and at each time. Peer lists in which each name is
one node do not need `expected_nodes`.
"""

from __future__ import annotations

import itertools
import random

import pytest
from bootstrap_world import World

PODS = "abcd"
SERVICE = "dht.svc:7000"


def pods(count: int, *entries: str, expected: int = 0) -> World:
    """Creates nodes with these peers, each with an address that the service may or may not return. `{}` is the node's
    name."""
    world = World(**{name: [entry.format(name) for entry in entries] for name in PODS[:count]})
    world.addresses |= {f"10.0.0.{i + 1}:7000": name for i, name in enumerate(PODS[:count])}
    for server in world.servers.values():
        server.expected = expected
        server.boot()
    return world


def address(name: str) -> str:
    return f"10.0.0.{PODS.index(name) + 1}:7000"


def origins(world: World) -> set[str]:
    return {server.disk.topology.origin for server in world.servers.values() if server.disk.topology is not None}


LISTS = ([SERVICE], ["{}:7000", SERVICE], ["a:7000", SERVICE], ["a:7000", "b:7000", SERVICE])
ALL = [[address(name) for name in PODS if 1 << PODS.index(name) & bits] for bits in range(16)]
"""Every view that a node can have of the service."""
VIEWS = (
    [ALL[:8]] * 3,
    [[view for view in ALL if len(view) == 1]] * 4,
    [[view for view in ALL if len(view) == 2 and address(name) in view] for name in PODS],
)


@pytest.mark.parametrize("entries", LISTS[:2], ids=" ".join)
@pytest.mark.parametrize("views", VIEWS, ids=["three", "one-each", "pairs"])
def test_at_most_one_cluster_forms_whatever_each_node_sees(entries: list[str], views: list[list[list[str]]]) -> None:
    """Three nodes have any view each. Four nodes see one node each, or themselves and one more. They start one after
    the other, in one order, because the other orders are the same with the names changed."""
    names = PODS[: len(views)]
    for seen in itertools.product(*views):
        world = pods(len(names), *entries)
        world.names[SERVICE] = lambda asker, seen=seen: seen[PODS.index(asker)]
        for up in range(1, len(names) + 1):
            world.rounds(2, list(names[:up]))
        assert len(origins(world)) <= 1, f"{seen}: {world.formed()}"


def complete(world: World) -> None:
    """Makes the service answer with every node."""
    world.names[SERVICE] = lambda asker: [address(name) for name in world.servers]


@pytest.mark.parametrize("expected", [False, True])
def test_at_most_one_cluster_forms_while_the_answers_change(expected: bool) -> None:
    for seed in range(300):
        rng = random.Random(seed)
        names = PODS[: rng.randint(2, 4)]
        world = pods(len(names), *rng.choice(LISTS), expected=len(names) if expected else 0)
        few = rng.choice((1, len(names)))

        def answer(asker: str, rng: random.Random = rng, names: str = names, few: int = few) -> list[str]:
            return [address(name) for name in rng.sample(names, rng.randint(0, few))]

        world.names[SERVICE] = answer
        world.down = set(names)
        for _ in range(12):
            world.down ^= {rng.choice(names)}
            up = [name for name in names if name not in world.down]
            world.rounds(1, rng.sample(up, len(up)))
            assert len(origins(world)) <= 1, f"seed {seed}: {world.formed()}"
        if expected:
            world.down = set()
            complete(world)
            said = world.rounds(8)
            assert len(world.formed()) == len(names), f"seed {seed}: {said}"


def test_peer_lists_with_one_node_per_name_need_no_expected_count() -> None:
    """Each node draws its own list of some or all nodes, each under one of two names or an address."""
    for seed in range(150):
        rng = random.Random(seed)
        names = PODS[: rng.randint(2, 4)]
        aliases = {name: [f"{name}:7000", f"{name}.lan:7000", address(name)] for name in names}
        lists = {}
        for i, name in enumerate(names):
            listed = names if rng.random() < 0.5 else names[i - 1] + names[i - 2]
            lists[name] = [rng.choice(aliases[each]) for each in listed if each != name or rng.random() < 0.5]
        world = World(**lists)
        for name, known in aliases.items():
            world.addresses |= dict.fromkeys(known, name)
            world.names[f"{name}.lan:7000"] = lambda asker, name=name: [address(name), f"[fd00::{name}]:7000"]
        said = world.rounds(8)
        assert len(world.formed()) == len(names), f"seed {seed}: {lists} {said}"
        assert len(origins(world)) == 1, f"seed {seed}: {lists} {said}"


# --- error messages, and how an operator fixes the cause


def test_a_service_that_names_only_this_node_forms_no_cluster_of_one() -> None:
    world = pods(1, SERVICE)
    complete(world)
    assert world.rounds(9)["a"] == (
        "dht.svc:7000 reaches only this node so far, and may be one name for several: set cluster.expected_nodes to "
        "how many nodes form the cluster, 1 if it is alone"
    )
    world = pods(1, SERVICE, expected=1)
    complete(world)
    assert world.rounds(9)["a"] == "formed"


@pytest.mark.parametrize(
    "entry", ["a:7000", "127.0.0.1:7000", "10.0.0.1:7000", "localhost:7000", "[::1]:7000", "me:7000"]
)
def test_local_aliases_are_not_treated_as_a_service_name(entry: str) -> None:
    world = World(a=[entry])
    world.addresses |= {"127.0.0.1:7000": "a", "10.0.0.1:7000": "a", "[::1]:7000": "a"}
    world.names = dict.fromkeys(("localhost:7000", "me:7000"), lambda asker: ["127.0.0.1:7000", "[::1]:7000"])
    assert world.rounds(2)["a"] == "formed"


def test_nodes_behind_one_name_wait_without_an_expected_count() -> None:
    world = pods(3, SERVICE)
    complete(world)
    said = world.rounds(9)
    assert said["b"] == (
        "dht.svc:7000 is one name for several nodes (a, b, c): set cluster.expected_nodes to how many nodes form the "
        "cluster"
    )
    assert world.formed() == {}
    assert all(server.disk.vote is None for server in world.servers.values())
    world.servers["a"].expected = 3  # A node with the number does not form a cluster with nodes that have none.
    world.servers["a"].boot()
    assert world.rounds(9)["a"] == "waiting until b, c see the same 3 nodes"
    assert world.formed() == {}


def test_more_nodes_than_expected_are_refused_and_fewer_waited_for() -> None:
    world = pods(4, SERVICE, expected=3)
    complete(world)
    world.down = {"b", "d"}
    assert world.rounds(9)["a"] == "found 2 of 3 expected nodes: a, c"
    world.down = set()
    assert world.rounds(9)["a"].startswith("found 4 nodes, more than the 3 of cluster.expected_nodes: a, b, c, d.")
    assert world.formed() == {}
    world.down = {"d"}
    world.rounds(9)
    assert world.formed() == dict.fromkeys("abc", ("a", "b", "c"))
    world.down = set()
    assert "asking to join" in world.rounds(3)["d"]


def test_new_nodes_form_no_second_cluster_while_the_old_ones_are_down() -> None:
    world = pods(4, SERVICE, expected=2)
    world.names[SERVICE] = lambda asker: [address("a"), address("b")]
    world.down = {"c", "d"}
    world.rounds(8, ["a", "b"])
    complete(world)
    world.down = {"a", "b"}
    said = world.rounds(8, ["c", "d"])
    assert len(origins(world)) == 1
    assert "has 4 addresses, more than the 2" in str(said)


def test_joining_and_restarting_need_no_expected_count() -> None:
    world = pods(3, SERVICE, expected=3)
    complete(world)
    world.rounds(9)
    late = pods(4, SERVICE).servers["d"]
    world.servers["d"] = late
    world.addresses[address("d")] = "d"
    assert "asking to join" in world.rounds(3)["d"]
    world.servers["b"].disk.topology = None  # It had voted, but never learned the result.
    world.servers["b"].expected = 0
    world.servers["b"].boot()
    assert world.rounds(3)["b"] == "formed"
    assert len(origins(world)) == 1


def test_nodes_that_advertise_one_name_are_distinguished() -> None:
    world = pods(2, "a:7000")
    world.names["a:7000"] = lambda asker: [address("a"), address("b")]
    said = world.rounds(9)
    assert said["a"] == (
        "a:7000, which this node advertises, reaches b too: give each node an address of its own with --advertise"
    )
    assert world.formed() == {}


def test_refusal_at_one_address_of_a_name_is_not_ignored() -> None:
    """An unresponsive address is skipped, because a host may listen on only one of its addresses."""
    world = World(a=["a:7000", "b:7000"], b=["a:7000", "b:7000"])
    world.names["b:7000"] = lambda asker: ["10.0.0.2:7000", "10.1.0.2:7000"]
    world.addresses["10.0.0.2:7000"] = "b"
    world.servers["a"].core.found("b:7000", ["10.0.0.2:7000", "10.1.0.2:7000"])
    world.servers["a"].core.unreachable("10.1.0.2:7000", "HelloRefused: no", silent=False)
    world.servers["a"].hear("10.0.0.2:7000", world.servers["b"].hello())
    assert world.servers["a"].act() == "waiting for 1 of 1 configured peers (b:7000: 10.1.0.2:7000: HelloRefused: no)"
    world.rounds(9)
    assert world.formed() == dict.fromkeys("ab", ("a", "b"))

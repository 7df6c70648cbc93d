"""Which hosts of a job run nodes, and when their switches become zones."""

from __future__ import annotations

import os
import random
from collections import Counter
from pathlib import Path

import pytest

from agi.core.dht.errors import ConfigError
from agi.core.dht.launch import slurm
from agi.core.dht.launch.hosts import find_places
from agi.core.dht.launch.messages import LaunchCommand, MemberPlace, node_id
from agi.core.dht.launch.placement import balanced_zones, grown
from agi.core.dht.launch.stored import StoredCluster
from agi.core.dht.ring.hosts import overloaded
from agi.core.dht.ring.topology import Member, Topology


def topology_of(zones: list[str], replicas: int = 3) -> Topology:
    members = [Member(node_id(i), "d", f"n{i}:1", rack=f"n{i}", zone=zone) for i, zone in enumerate(zones)]
    return Topology.first("c", replicas, 150, "xxh3", members)


@pytest.mark.parametrize("sizes", ["222", "113", "334", "2222", "1444", "3344", "1119", "1212121", "22223", "111155"])
@pytest.mark.parametrize("replicas", [3, 5])
def test_zones_are_used_if_the_real_ring_stays_balanced(sizes: str, replicas: int) -> None:
    zones = [f"s{index}" for index, size in enumerate(sizes) for _ in range(int(size))]
    switches = {node_id(i): zone for i, zone in enumerate(zones)}
    ring = topology_of(zones, replicas).ring()
    rng = random.Random(1)
    copies = Counter(switches[name] for _ in range(2000) for name in ring.replicas(rng.randbytes(8)))
    load = max(copies[zone] / zones.count(zone) for zone in copies) * len(zones) / copies.total()
    if balanced_zones(switches, switches, replicas):
        assert load < 1.25
        assert len(sizes) >= replicas
    else:
        assert load > 1.1 or len(sizes) < replicas
    assert not balanced_zones([*switches, "unlisted"], switches, replicas)


def test_a_stored_cluster_keeps_its_zones() -> None:
    places = [MemberPlace(i, f"n{i}", "") for i in range(6)]
    proposed = {each.host: "x" for each in places}
    stored = StoredCluster("")
    assert [*stored.zones(places, proposed).values()] == [*"xxxxxx"]
    stored._topology = topology_of(["", "", ""])
    assert stored.zones(places, proposed) == {}
    stored._topology = topology_of([*"aabc"])
    assert [*stored.zones(places, proposed).values()] == [*"aabcbc"]


@pytest.mark.real_time
def test_hosts_are_taken_from_all_components_and_switches(tmp_path: Path) -> None:
    leaves = [f"SwitchName=s{i} Level=0 LinkSpeed=1 Nodes=n{i}[0-9]\n" for i in (1, 2, 3)]
    for name in ("srun", "scontrol"):
        (tmp_path / name).write_text(f"#!/bin/sh\necho '{''.join(leaves)}SwitchName=top Level=1 Nodes=n[10-39]'")
        (tmp_path / name).chmod(0o755)
    job = {"PATH": str(tmp_path), "SLURM_JOB_ID": "7", "SLURM_HET_SIZE": "2", "SLURM_MEM_PER_CPU_HET_GROUP_1": "90"}
    job |= {"SLURM_JOB_NODELIST_HET_GROUP_0": "n10", "SLURM_JOB_NODELIST_HET_GROUP_1": "n[10-30]"}
    order = LaunchCommand(environment={"SLURM_MEM_PER_NODE": "5"})
    some = find_places(order, 2, job, max_hosts=3)
    everyone = find_places(order, 2, job)
    assert (some.count, some.zones) == (6, {"n10": "s1", "n20": "s2", "n30": "s3"})
    assert {"--het-group=1", "--nodelist=n20,n30", "--ntasks=4"} <= {*some.commands[1]}
    assert some.orders[1].first_rank == 2
    assert [*filter(None, some.orders[1].environment.values())] == ["90"]
    assert (everyone.count, everyone.zones) == (42, {})
    assert some.omits_hosts
    assert not everyone.omits_hosts


def test_only_the_shell_of_an_interactive_job_may_launch() -> None:
    shell = {"SLURM_STEP_NUM_TASKS": "3", "SLURM_PTY_PORT": "5", "SLURM_PROCID": "0"}
    assert find_places(LaunchCommand(), 1, shell).count == 1
    for task in ({"SLURM_PROCID": "1"}, {"SLURM_TASK_PID": str(os.getpid())}, {"PMI_SIZE": "3", "PMI_RANK": "0"}):
        with pytest.raises(ConfigError, match="several times"):
            find_places(LaunchCommand(), 1, shell | task)


@pytest.mark.parametrize(("before", "after"), [("NONE", "A"), ("B=1", "A,B=1"), ("ALL,B=1", None), ("", None)])
def test_variables_are_added_to_what_the_job_exports(before: str, after: str | None) -> None:
    assert slurm.exporting(["A"], {"SLURM_EXPORT_ENV": before}).get("SLURM_EXPORT_ENV") == after


@pytest.mark.parametrize(
    ("stored", "hosts", "racks"), [("aaa", "vwxyz", 1), ("abc", "xyzab", 5), ("aaa", "wwxxyyzz", 3)]
)
def test_new_hosts_get_racks_unless_that_only_unbalances_the_ring(stored: str, hosts: str, racks: int) -> None:
    before, now = ({node_id(rank): name for rank, name in enumerate(names)} for names in (stored, hosts))
    after = grown(before, now, 3, prefers_new=True)
    assert after.items() >= before.items()
    assert len({*after.values()}) == racks


def test_an_uneven_ring_is_reported() -> None:
    assert overloaded(topology_of([*"aaabc"])).keys() == {node_id(3), node_id(4)}
    assert not overloaded(topology_of([*"aabbcc"]))

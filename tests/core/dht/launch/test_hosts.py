"""Where a launch starts its nodes, and the command lines that they get."""

from __future__ import annotations

import itertools
import socket
from pathlib import Path
from types import SimpleNamespace

import pytest

from agi.core.dht.config import load_config
from agi.core.dht.errors import ConfigError, ConnectFailed
from agi.core.dht.launch import interfaces, member
from agi.core.dht.launch.host_lists import hosts_named
from agi.core.dht.launch.hosts import LaunchPlan, find_places, on_hosts
from agi.core.dht.launch.messages import LaunchCommand, MemberPlace, Members, Seat
from agi.core.dht.launch.nodes import LaunchedNodes
from agi.core.dht.membership.hello import wait_for_former_peers_s
from agi.core.dht.runtime import memory_limit

PLACES = [
    MemberPlace(0, "n1", "10.0.0.1:5000"),
    MemberPlace(1, "n1", "10.0.0.1:5001"),
    MemberPlace(2, "n2.site", "10.0.0.2:5000"),
]


@pytest.mark.real_time
def test_a_slurm_job_uses_one_srun_without_inherited_options(tmp_path: Path) -> None:
    job = {"SLURM_JOB_ID": "7", "SLURM_JOB_NUM_NODES": "3", "PATH": f"{tmp_path}"}
    with pytest.raises(ConfigError, match="`srun` was not found in Slurm job 7"):
        find_places(LaunchCommand(), 2, job)
    srun = tmp_path / "srun"
    srun.write_text("#!/bin/sh\n")
    srun.chmod(0o755)
    meant_for_the_program = (
        "SLURM_NTASKS_PER_NODE SLURM_MEM_PER_CPU SRUN_CPUS_PER_TASK SLURM_GPUS SLURM_LABELIO SLURM_STDOUTMODE "
        "SLURM_STDINMODE SLURM_DEBUG SLURM_TIMELIMIT SLURM_WORKING_DIR"
    )
    wishes = dict.fromkeys(meant_for_the_program.split(), "1")
    job |= {"SLURM_CONF": "/etc/slurm.conf", "SLURM_JOB_NODELIST": "n[1-3]", "SLURM_WORKING_CLUSTER": "c:n0:6817"}
    places = find_places(LaunchCommand(network="ib0"), 2, {**job, **wishes})
    (command,) = places.commands
    assert command[0] == str(srun)
    assert {"--nodes=3", "--ntasks=6", "--ntasks-per-node=2", "--wait=0"} <= {*command}
    assert places.orders == [LaunchCommand(network="ib0")]
    assert (places.count, places.job, places.environment) == (6, "job-7", job)
    assert not [word for word in command if "oom" in word]
    srun.write_text("#!/bin/sh\necho '  --oom-kill-step=[0|1]  whether to kill the whole step'")
    assert "--oom-kill-step=0" in find_places(LaunchCommand(), 2, job).commands[0]
    for variable, launcher in {"SLURM_STEP_NUM_TASKS": "srun", "OMPI_COMM_WORLD_SIZE": "mpiexec"}.items():
        with pytest.raises(ConfigError, match=f"{launcher} has started this command several times: run it once"):
            find_places(LaunchCommand(), 1, {**job, variable: "3"})


def test_outside_of_a_job_all_nodes_are_on_this_host() -> None:
    places = find_places(LaunchCommand(port=7000), 3, {})
    assert places.count == 3
    assert places.where == "on this host (no Slurm job)"
    host = socket.gethostname()
    assert [order.seat for order in places.orders] == [Seat(rank, rank, host, []) for rank in range(3)]


def test_hosts_are_named_as_for_mpirun(tmp_path: Path) -> None:
    file = tmp_path / "hosts"
    file.write_text("# rack 1\nn1 slots=4\nn1\n\nn2:8\nn3.site # slow\n")
    assert hosts_named(str(file)) == hosts_named("n1, n2,n3.site") == ["n1", "n2", "n3.site"]
    file.write_text("#\n")
    for wrong, error in ((str(file), "lists no hosts"), ("n1,,n2", "got ''"), ("-oProxyCommand=x", "host names or")):
        with pytest.raises(ConfigError, match=error):
            hosts_named(wrong)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "text",
    [
        "n1 slots=4  # Küche\r\nn2 slots = 4 max-slots=8\r\n",
        "n1 n2",
        "n1:4,n2:4\r",
        "n1 4 all.q@n1 UNDEFINED\nn2 4 all.q@n2 UNDEFINED\n",
    ],
)
def test_host_files_are_read_as_editors_and_batch_systems_save_them(text: str, encoding: str, tmp_path: Path) -> None:
    (tmp_path / "hosts").write_bytes(text.encode(encoding))
    assert hosts_named(str(tmp_path / "hosts")) == ["n1", "n2"]


@pytest.mark.parametrize(
    "text",
    ["n[09-10],g1", "n[09,10],g[1]", "n09\nn10\ng1", "n09 n09 n10 g1 " * 99, "n09 4 n10 4 g1 1 ", "4*n09:n10:2*g1"],
    ids=lambda text: text[:20],
)
def test_lists_are_read_as_slurm_and_lsf_write_them(text: str, tmp_path: Path) -> None:
    (tmp_path / "hosts").write_text(text)
    assert hosts_named(text) == hosts_named(str(tmp_path / "hosts")) == ["n09", "n10", "g1"]


@pytest.mark.parametrize("text", ["n[3-1]", "n[1-", "n[]", "n[a-c]", "n[1-99999999999]", "n1 -oProxyCommand"])
def test_a_malformed_list_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="; got '"):
        hosts_named(text)


@pytest.mark.parametrize("text", ["n1:4:ib0", "n1:ib0", "fe80:abcd", "n1 2 n2", "n1 n2 2", "n1 4 q@n1 0\nn2 4 q@n2 0"])
def test_no_host_is_invented_or_dropped(text: str) -> None:
    with pytest.raises(ConfigError, match="; got '"):
        hosts_named(text)


@pytest.mark.parametrize("row", ["n1 2 n2", "n1 4 all.q 0", "n1 4 all.q@n1 1"])
def test_unknown_columns_of_a_host_file_get_a_warning(row: str, tmp_path: Path, capsys) -> None:
    (tmp_path / "hosts").write_text(row)
    assert hosts_named(str(tmp_path / "hosts")) == ["n1"]
    assert ("using only the host n1" in capsys.readouterr().err) == ("@" not in row)


def test_a_missing_host_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"cannot read .*hosts: No such file"):
        hosts_named(f"{tmp_path}/hosts")


def test_a_remote_shell_starts_the_members_of_other_hosts() -> None:
    places = on_hosts(["n1", "n2"], LaunchCommand(port=7000), 2, "ssh -F 'my config'", {})
    assert [command[:4] for command in places.commands] == [["ssh", "-F", "my config", host] for host in ("n1", "n2")]
    here = socket.gethostname()
    assert [order.seat for order in places.orders] == [
        Seat(0, 0, "n1", ["n2", here]),
        Seat(2, 0, "n2", ["n1", here]),
    ]
    assert places.count == 4
    assert [order.nodes for order in places.orders] == [2, 2]


def test_a_lone_node_must_be_reachable_from_the_hosts_without_one() -> None:
    hosts = [socket.gethostname(), "n2", "n3"]
    places = on_hosts(hosts, LaunchCommand(), 1, "ssh", {}, max_hosts=1)
    assert [order.seat for order in places.orders] == [Seat(0, 0, hosts[0], ["n2", "n3"])]
    assert places.count == 1
    assert places.omits_hosts
    assert not on_hosts(hosts, LaunchCommand(), 1, "ssh", {}, max_hosts=3).omits_hosts


@pytest.mark.real_time
def test_member_picks_the_address_that_routes_to_its_peers() -> None:
    assert member.find_address("", Seat(0, 0, "n1", [])) == "127.0.0.1"
    assert member.find_address("lo", Seat(0, 0, "n1", ["a..b"])) == "127.0.0.1"
    assert member.find_address("", Seat(0, 0, "n1", ["a..b", "127.0.0.1"])) == "127.0.0.1"
    with pytest.raises(ConfigError, match=r"n1 has no route to a\.\.b: choose a network with --network"):
        member.find_address("", Seat(0, 0, "n1", ["a..b"]))


def test_node_is_given_its_peers_and_its_host_as_rack() -> None:
    def settings(words: list[str]) -> set[str]:
        return {value for option, value in itertools.pairwise(words) if option == "--set"}

    members = Members("job-7", PLACES)
    words = member.arguments(LaunchCommand(settings=["node.weight=2"]), PLACES[1], members)
    assert " ".join(words).startswith(
        "--host 10.0.0.1 --port 5001 --node-id dht-1 --stop-with-stdin --peers 10.0.0.1:5000,10.0.0.2:5000 "
        "--storage memory"
    )
    assert {"node.rack=n1", "cluster.name=job-7", "node.weight=2"} <= settings(words)
    words = member.arguments(LaunchCommand(port=5000, path="/data", lock_wait_ms=7), PLACES[2], members)
    assert words[words.index("--storage") + 1] == "rocksdb"
    assert words[words.index("--path") + 1] == "/data/dht-2"
    assert {"node.rack=n2.site", "storage.lock_wait_ms=7"} <= settings(words)
    assert "--peers" not in member.arguments(LaunchCommand(), PLACES[0], Members("job-7", PLACES[:1]))


@pytest.mark.parametrize("count", [1, 3])
def test_a_launched_node_does_not_wait_for_former_peers(count: int) -> None:
    words = member.arguments(LaunchCommand(), PLACES[0], Members("job-7", PLACES[:count]))
    given = [*itertools.pairwise(words)]
    settings = dict(f"dht.{value}".split("=") for option, value in given if option == "--set")
    settings |= {
        "dht.network.port": dict(given)["--port"],
        "dht.cluster.bootstrap_nodes": dict(given).get("--peers", ""),
    }
    node = SimpleNamespace(config=load_config(None, {}, settings), address=PLACES[0].address, topology=None)
    assert wait_for_former_peers_s(node) == 0


def test_nodes_of_one_host_share_its_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in member.defaults(LaunchCommand(), PLACES[0], Members("c", PLACES)).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(memory_limit, "_allowed_bytes", memory_limit._allowed_bytes.__wrapped__)  # It is cached.
    monkeypatch.setattr(memory_limit, "_aside_bytes", 0)
    assert memory_limit.private_bytes() == memory_limit.memory_bytes() // 2
    assert member.defaults(LaunchCommand(), PLACES[2], Members("c", PLACES)) == {"DHT_OBSERVABILITY_LOG_LEVEL": "error"}


def test_nodes_of_one_host_have_a_numa_domain_each(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(member, "own_domains", lambda: [0, 2])
    four = Members("c", [MemberPlace(rank, f"n{rank // 4}", "10.0.0.1:5000") for rank in range(8)])
    assert [member.defaults(LaunchCommand(), place, four)["DHT_NODE_NUMA"] for place in four.places] == [*"02020202"]


@pytest.mark.real_time
def test_port_is_reserved_exclusively_for_the_node() -> None:
    with member.reserve("127.0.0.1", 0) as held:
        port = held.getsockname()[1]
        with pytest.raises(ConnectFailed, match=f"cannot listen on 127.0.0.1:{port}: Address already in use"):
            member.reserve("127.0.0.1", port)


@pytest.mark.real_time
def test_a_network_is_an_interface_or_a_range_of_addresses() -> None:
    assert interfaces.address_on("lo") == interfaces.address_on("127.0.0.0/8") == "127.0.0.1"
    assert interfaces.address_towards("127.0.0.1") == "127.0.0.1"
    for network in ("lo", "10.0.0.0/8", "fd00::/8"):
        interfaces.check_network(network)
    with pytest.raises(ConfigError, match=r"be an interface such as ib0, or a network such as \S+; got '10.0/99'"):
        interfaces.check_network("10.0/99")
    with pytest.raises(ConfigError, match=r"--network ib7: \S+ has no such address; it has lo 127\.0\.0\.1"):
        interfaces.address_on("ib7")


def test_clients_get_addresses_of_different_hosts_first() -> None:
    with LaunchedNodes(LaunchPlan("here", "job", [], [], {}, 0), LaunchCommand()) as nodes:
        nodes.members = PLACES
        assert nodes.connect == "10.0.0.1:5000,10.0.0.2:5000,10.0.0.1:5001"

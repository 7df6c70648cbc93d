"""Nodes on separate hosts that only know their port and their peers, and clients on each host."""

from __future__ import annotations

import asyncio
import json
import shlex
import signal
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from hosts_harness import SUBNET, Host, hosts, name_all
from process_harness import NodeProcess
from waiting import until

pytestmark = pytest.mark.root

NAMES = {f"dht-{number}": f"{SUBNET}.{number}" for number in (1, 2, 3)}
CONNECT = """
import socket, sys
for host in sys.argv[1:]:
    with socket.create_connection((host, 7000), 10):
        pass
"""


async def serve(stack: AsyncExitStack, folder: Path, host: Host, *more: str, peers: str = "") -> NodeProcess:
    """Starts a node as the README does, in a directory that all hosts share, like a home directory on an HPC
    cluster."""
    peers = peers or ",".join(f"{name}:7000" for name in NAMES if name != host.name)
    running = await host.serve(folder, "--port", 7000, "--peers", peers, *more)
    stack.push_async_callback(running.end)
    return running


@pytest.mark.long
async def test_three_hosts_form_a_cluster_that_survives_a_kill_and_an_address_change(tmp_path: Path) -> None:
    async with hosts(tmp_path, 3) as (one, two, three), AsyncExitStack() as stack:
        starting = [asyncio.create_task(serve(stack, tmp_path, host)) for host in (one, two, three)]
        log = tmp_path / "dht-1.log"
        await until(lambda: log.exists() and "waiting_for_address" in log.read_text(), "it waits for names")
        name_all(tmp_path, NAMES, as_debian=False)  # A node takes its name as its id only if that is its address.
        nodes = await asyncio.gather(*starting)
        for node, (name, address) in zip(nodes, NAMES.items(), strict=True):
            assert (node.announced["node_id"], node.address) == (f"{name}:7000", f"{address}:7000")
        for host in (one, two, three):
            await host.dht("put", host.name, "hello")
        for host in (one, two, three):
            assert await host.dht("scan", "dht-", "--keys-only") == "dht-1\ndht-2\ndht-3\n"

        await nodes[1].end(signal.SIGKILL)
        await one.dht("put", "dht-2", "killed")
        await serve(stack, tmp_path, two)
        assert await two.dht("get", "dht-2") == "killed"

        assert await nodes[2].end() == 0
        await three.move(f"{SUBNET}.33")
        name_all(tmp_path, {**NAMES, "dht-3": f"{SUBNET}.33"})
        moved = await serve(stack, tmp_path, three)
        assert (moved.announced["node_id"], moved.address) == ("dht-3:7000", f"{SUBNET}.33:7000")
        await three.dht("wait-healthy")
        topology = json.loads(await one.dht("topology", "--json"))
        assert {member["node_id"]: member["address"] for member in topology["members"]} == {
            "dht-1:7000": f"{SUBNET}.1:7000",
            "dht-2:7000": f"{SUBNET}.2:7000",
            "dht-3:7000": f"{SUBNET}.33:7000",
        }
        assert await three.dht("get", "dht-2") == "killed"


@pytest.mark.parametrize("names_address", [False, True], ids=["auto", "--host ADDRESS"])
async def test_a_cluster_forms_where_hosts_resolve_their_own_names_to_loopback(tmp_path, names_address) -> None:
    async with hosts(tmp_path, 2) as (one, two), AsyncExitStack() as stack:
        name_all(tmp_path, NAMES)
        for option in "--host=dht-1", "--peers=dht-1:7000":
            advice = rf"\({SUBNET}.1\), or replace dht-1 with localhost"
            with pytest.raises(AssertionError, match=rf"resolves only to 127.0.1.1.*{advice}"):
                await one.run(Path(sys.executable).with_name("agi-dht"), "serve", option)
        (tmp_path / "dht-2.hosts").write_text(f"127.0.0.1 localhost dht-2\n{SUBNET}.1 dht-1\n")
        options = {host: ["--host", NAMES[host.name]] if names_address else [] for host in (one, two)}
        await asyncio.gather(
            serve(stack, tmp_path, one, *options[one], peers="dht-2:7000"),
            serve(stack, tmp_path, two, *options[two], peers="dht-1:7000"),
        )
        for host in (one, two):
            address = NAMES[host.name] if names_address else host.name
            await host.run(Path(sys.executable).with_name("agi-dht"), "wait-healthy", "--connect", f"{address}:7000")


async def test_a_client_tries_the_next_address_of_a_name_if_the_first_is_silent(tmp_path: Path) -> None:
    async with hosts(tmp_path, 2) as (one, two), AsyncExitStack() as stack:
        stack.push_async_callback((await one.serve(tmp_path, "--host", NAMES["dht-1"], "--insecure")).end)
        # The resolver prefers the address that is closest to the client's own. Its frames reach no interface.
        await two.run("ip", "neighbour", "add", f"{SUBNET}.3", "lladdr", "02:00:00:00:00:01", "dev", "eth0")
        (tmp_path / "dht-2.hosts").write_text(f"{SUBNET}.3 both\n{SUBNET}.1 both\n")
        assert (await two.run("getent", "ahosts", "both")).startswith(f"{SUBNET}.3")
        command = Path(sys.executable).with_name("agi-dht"), "put", "k", "v", "--connect", "both:7000"
        await two.run("env", "AGI_DHT_INSECURE=1", *command)


def remote_shell(folder: Path, machines: Sequence[Host]) -> str:
    routes = "".join(f'*{host.name[-1]}) exec {shlex.join(host.inside())} "$@";; ' for host in machines)
    (folder / "rsh").write_text(f"host=$1; shift; case $host in {routes}esac")
    return f"sh {folder}/rsh"


@pytest.mark.long
async def test_a_stored_launch_runs_on_fewer_and_on_more_hosts(tmp_path: Path) -> None:
    names = {**NAMES, "dht-4": f"{SUBNET}.4"}
    async with hosts(tmp_path, 4) as machines:
        name_all(tmp_path, names)
        command = Path(sys.executable).with_name("agi-dht")
        options = "--path", tmp_path / "store", "--rsh", remote_shell(tmp_path, machines)
        program = f"{command} wait-healthy >&2 && {command} incr runs >&2 && {command} topology --json"
        for numbers, count in ("123", 3), ("41", 3), ("4321", 4), ("213", 4):
            listed = [f"dht-{number}" for number in numbers]
            launch = command, "launch", "--hosts", ",".join(listed), *options
            members = json.loads(await machines[0].run(*launch, "--", "sh", "-c", program))["members"]
            assert len(members) == count
            assert {member["address"].partition(":")[0] for member in members} == {names[name] for name in listed}
        assert await machines[1].run(command, "get", "runs", "--connect", tmp_path / "store") == "4"


async def test_a_machine_with_two_names_in_a_host_list_gets_one_node(tmp_path: Path) -> None:
    async with hosts(tmp_path, 3) as machines:
        name_all(tmp_path, NAMES)
        listed = ",".join(word for name, address in NAMES.items() for word in (address, name))
        command = Path(sys.executable).with_name("agi-dht")
        options = "--hosts", listed, "--max-hosts", 3, "--rsh", remote_shell(tmp_path, machines)
        topology = json.loads(await machines[0].run(command, "launch", *options, "--", command, "topology", "--json"))
        assert sorted(member["address"].partition(":")[0] for member in topology["members"]) == [*NAMES.values()]


async def test_wildcard_host_binds_every_port_on_all_addresses(tmp_path: Path) -> None:
    """The node needs no address to advertise. The third host has no IPv6. All nodes have the same list, which includes
    their own name."""
    async with hosts(tmp_path, 3) as (one, two, three), AsyncExitStack() as stack:
        name_all(tmp_path, NAMES)
        await three.run("sh", "-c", "echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6")
        wildcards = {one: "0.0.0.0", two: "::", three: ""}
        all_of_them = ",".join(f"{name}:7000" for name in NAMES)
        nodes = await asyncio.gather(
            *(
                serve(stack, tmp_path, host, "--host", wildcard, peers=all_of_them)
                for host, wildcard in wildcards.items()
            )
        )
        assert [node.address for node in nodes] == [f"{address}:7000" for address in NAMES.values()]
        await one.run(sys.executable, "-c", CONNECT, "127.0.0.1", "::1", *NAMES)
        await two.run(sys.executable, "-c", CONNECT, "127.0.0.1", "::1", *NAMES)
        await three.run(sys.executable, "-c", CONNECT, "127.0.0.1", *NAMES)
        await one.dht("put", "k", "v")
        assert await three.dht("get", "k") == "v"


@pytest.mark.long
async def test_unreachable_first_node_gets_advice_and_keeps_its_data(tmp_path: Path) -> None:
    """The first node has no peers through which to find its address. It advertises one that leads a joiner to
    itself."""
    async with hosts(tmp_path, 2) as (one, two), AsyncExitStack() as stack:
        name_all(tmp_path, NAMES)
        first = await one.serve(tmp_path, "--host", "0.0.0.0")
        stack.push_async_callback(first.end)
        await one.dht("put", "k", "v")
        second = await two.serve(tmp_path, "--peers", "dht-1:7000")
        stack.push_async_callback(second.end)
        await until(lambda: "`--node-id 127.0.0.1:7000 --advertise HOST:PORT`" in second.said(), "it says what to do")
        await one.dht("put", "k", "w")  # No change began that could delay it.
        await first.end()
        again = ["--host", "0.0.0.0", "--node-id", "127.0.0.1:7000", "--advertise", "dht-1:7000"]
        stack.push_async_callback((await one.serve(tmp_path, *again)).end)
        await two.dht("wait-healthy")
        assert await two.dht("get", "k") == "w"

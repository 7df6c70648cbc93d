"""`agi-dht launch`: starts a cluster on the hosts of a batch job, and runs a program against it."""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import signal
import socket
import time
from collections.abc import Sequence
from pathlib import Path

import click

from agi.core.dht import system
from agi.core.dht.cli import output, subprocesses
from agi.core.dht.cli.argument import argument
from agi.core.dht.cli.connection import json_option
from agi.core.dht.client.arguments import TRANSPORT_VARIABLE
from agi.core.dht.config import Config, load_config, pairs_of
from agi.core.dht.errors import ConfigError, DHTError
from agi.core.dht.launch.discovery import LaunchClaim, Notice
from agi.core.dht.launch.hosts import REMOTE_SHELL, LaunchPlan, find_places, hosts_named, on_hosts
from agi.core.dht.launch.interfaces import check_network
from agi.core.dht.launch.messages import LaunchOrder, MemberPlace
from agi.core.dht.launch.nodes import LaunchedNodes
from agi.core.dht.runtime.memory_limit import JOB_VARIABLES
from agi.core.dht.runtime.tasks import first_of, until_sigterm
from agi.core.dht.security import job_certificates
from agi.core.dht.security.dns_and_env_names import IDENTITY_VARIABLE
from agi.core.dht.storage.directory_kinds import check_launch_directory

WAIT_S = 120.0
PER_HOST_MAX = 64
GRACE_S = 10.0
NOT_FOUND = 127


@click.command(context_settings={"allow_interspersed_args": False})
@argument(
    "program", nargs=-1, type=click.UNPROCESSED, metavar="[--] [PROGRAM...]", help="The program and its arguments."
)
@click.option(
    "--per-host",
    type=click.IntRange(1, PER_HOST_MAX),
    default=1,
    metavar="N",
    help="Nodes per host. One is enough unless it saturates a CPU core.",
)
@click.option(
    "--hosts",
    metavar="HOST,...|FILE",
    help="The hosts to use, or an `mpirun`-style host file. Default: the Slurm job's hosts.",
)
@click.option("--rsh", default=REMOTE_SHELL, metavar="COMMAND", help="Command that starts the nodes on --hosts.")
@click.option(
    "--network",
    metavar="INTERFACE|NETWORK",
    help="Interface of the nodes, such as ib0, or their network, such as 10.1.0.0/16. "
    "Default: the one through which the hosts were reached.",
)
@click.option(
    "--port",
    type=click.IntRange(0, 63_000),
    default=0,
    metavar="PORT",
    help="Port of the first node on each host. Default: free ports.",
)
@click.option(
    "--path",
    metavar="FOLDER",
    help="Directory that persists the data for later jobs, ideally on a shared file system. "
    "Default: keep the data in memory until the job ends.",
)
@click.option(
    "--name",
    metavar="NAME",
    help="A name for the cluster. Later launches with the same name reuse it instead of starting another.",
)
@click.option(
    "--logs",
    metavar="FOLDER",
    help="Directory for per-node logs. Default: log only errors, to stderr.",
)
@click.option(
    "--certs",
    metavar="FOLDER",
    help="Certificate directory, on a shared file system. Default: temporary certificates for this launch.",
)
@click.option(
    "--open",
    "is_open",
    is_flag=True,
    help="Disable certificates. Anyone who can reach the hosts can then read and write.",
)
@click.option("--set", "settings", multiple=True, metavar="KEY=VALUE", help="Any other setting of the nodes.")
@click.option("--wait", type=float, default=WAIT_S, metavar="SECONDS", help="The startup timeout.")
@json_option
def launch(
    program: tuple[str, ...],
    per_host: int,
    hosts: str | None,
    rsh: str,
    network: str | None,
    port: int,
    path: str | None,
    name: str | None,
    logs: str | None,
    certs: str | None,
    is_open: bool,
    settings: tuple[str, ...],
    wait: float,
) -> None:
    """Start a cluster on the hosts of a Slurm job, and run a program against it.

    Each host of the job runs one node. All nodes are equal, and they stop when this command exits. Outside a job, list
    the hosts with --hosts, and the nodes are started over `ssh`. With neither, the cluster runs on this host only.

    PROGRAM starts once all nodes are ready. It finds the cluster through AGI_DHT_CONNECT, which `connect()` and
    `agi-dht` read. The exit code is the program's. Without PROGRAM, the cluster runs until SIGTERM or Ctrl-C.

    Other users of the hosts are refused. Your own programs get the right certificate automatically; its path is in
    AGI_DHT_IDENTITY.

    --json prints {"connect", "identity", "nodes": [{"node_id", "host", "address"}]} once all nodes are ready. With a
    program, it prints to stderr.

    Examples:

        sbatch -N3 --wrap "agi-dht launch -- python examples/train.py"

        salloc -N3 agi-dht launch -- bash

        agi-dht launch -- mpirun python examples/train.py

        agi-dht launch --hosts n1,n2,n3 -- python examples/train.py

        agi-dht launch --name lab -- python examples/train.py
    """
    if program and shutil.which(program[0]) is None:
        output.note(f"error: {program[0]}: command not found")
        raise click.exceptions.Exit(NOT_FOUND)
    for option, given in (
        ("--hosts", hosts),
        ("--network", network),
        ("--path", path),
        ("--name", name),
        ("--logs", logs),
        ("--certs", certs),
    ):
        if given is not None and not given.strip():
            raise ConfigError(f"{option} must not be empty; is a shell variable unset?")
    if network:
        check_network(network)
    if certs and is_open:
        raise ConfigError("--open cannot be combined with --certs")
    if path:
        check_launch_directory(path)
    config = _load_settings(settings, certs)
    private = not (certs or is_open or _chooses_certificates(settings))
    if private and config.network.transport == "ucx":
        output.note("other users of the hosts can reach the nodes: network.transport=ucx does not support certificates")
        private = False
    order = LaunchOrder(
        network=network or "",
        port=port,
        path=_absolute(path),
        logs=_absolute(logs),
        certs=str(job_certificates.new_path()) if private else _absolute(certs),
        private=private,
        settings=list(settings),
        environment={
            name: value for name, value in os.environ.items() if name.startswith("DHT_") or name in JOB_VARIABLES
        },
        lock_wait_ms=int(min(max(0.0, wait) * 800, 3_600_000)),  # Leave a fifth of --wait for startup itself.
    )
    with LaunchClaim(name, order.path, wait) as claim:
        if claim.found is not None:
            output.note(f"reusing the cluster {name}, which is running {claim.found.where}")
            _use_cluster(claim.found, program, [])
            return
        places = on_hosts(hosts_named(hosts), order, per_host, rsh) if hosts else find_places(order, per_host)
        if private:  # The program's clients read their identity from the environment.
            os.environ.update(job_certificates.environment(Path(order.certs), os.environ))
        elif order.certs:
            os.environ[IDENTITY_VARIABLE] = f"{order.certs}/{job_certificates.IDENTITY}"
        os.environ.setdefault(TRANSPORT_VARIABLE, config.network.transport)
        _run(places, order, wait, claim, program)


def _run(places: LaunchPlan, order: LaunchOrder, wait: float, claim: LaunchClaim, program: Sequence[str]) -> None:
    """Starts the nodes and keeps them running until the program exits or a signal arrives."""
    began = time.monotonic()
    with LaunchedNodes(places, order) as nodes:
        try:
            system.run(until_sigterm(nodes.form(wait)))
        except asyncio.CancelledError:
            raise click.Abort from None
        identity = os.environ[IDENTITY_VARIABLE] if order.certs else ""
        # Private certificates have a different path on each host, so clients look them up by cluster address.
        claim.publish(
            Notice(nodes.connect, "" if order.private else identity, f"{places.where} of {socket.gethostname()}")
        )
        count = "1 node serves" if places.count == 1 else f"{places.count} nodes serve"
        output.note(f"{count} {places.where} after {time.monotonic() - began:.1f} s")
        _use_cluster(Notice(nodes.connect, identity, ""), program, nodes.members)
        system.run(_wait_for_signal(nodes))


def _use_cluster(cluster: Notice, program: Sequence[str], members: Sequence[MemberPlace]) -> None:
    """Runs the user's program with the cluster's address in its environment, and exits with the program's exit code.
    Without a program, prints how to connect."""
    if output.as_json():
        document = {
            "connect": cluster.connect,
            "identity": cluster.identity or None,
            "nodes": [{"node_id": each.node_id, "host": each.host, "address": each.address} for each in members],
        }
        (output.note_document if program else output.document)(document)
    variables = {"AGI_DHT_CONNECT": cluster.connect}
    if cluster.identity:
        variables[IDENTITY_VARIABLE] = cluster.identity
    if program:
        code = subprocesses.run(program, {**os.environ, **variables}, lambda: True, GRACE_S).code
        raise click.exceptions.Exit(code if code >= 0 else 128 - code)
    if not output.as_json():
        for variable, value in variables.items():
            output.line(f"export {variable}={shlex.quote(value)}")
    output.flush()


def _absolute(folder: str | None) -> str:
    """Returns an absolute path, because the nodes may start in another working directory."""
    return str(Path(folder).absolute()) if folder else ""


def _chooses_certificates(settings: Sequence[str]) -> bool:
    """Whether the user chose a certificate directory with --set."""
    return any(setting.partition("=")[0].removeprefix("dht.") == "security.certs" for setting in settings)


def _load_settings(settings: Sequence[str], certs: str | None) -> Config:
    """Loads the node settings, so that a ConfigError is raised once here instead of on every host."""
    return load_config(None, os.environ, pairs_of(settings) | ({"security.certs": certs} if certs else {}))


async def _wait_for_signal(nodes: LaunchedNodes) -> None:
    """Waits for SIGTERM or SIGINT. Raises DHTError if all nodes exit first."""
    signalled = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        system.on_signal(asyncio.get_running_loop(), number, signalled.set)
    await first_of(signalled.wait(), nodes.ended())
    if not signalled.is_set():
        raise DHTError("all nodes have exited")

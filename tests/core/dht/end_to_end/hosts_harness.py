"""Several hosts on one machine. Each has its own network, name and /etc/hosts. A bridge joins them.

    async with hosts(tmp_path, 3) as (one, two, three):
        await one.run("ping", "-c1", "dht-2")

Each host is a process with its own namespaces. The kernel removes them when that process ends.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from process_harness import WAIT_S, NodeProcess, environment, start
from waiting import until

from lab.chaos.network import obstacle

SUBNET = "10.77.1"


class Host:
    """One host: the process that holds its namespaces."""

    def __init__(self, name: str, holder: asyncio.subprocess.Process) -> None:
        self.name = name
        self.holder = holder

    def inside(self, *words: object) -> list[str]:
        """The command line that runs a command on this host."""
        return ["nsenter", f"--target={self.holder.pid}", "--net", "--mount", "--uts", "--wd", "--", *map(str, words)]

    async def run(self, *words: object, environ: dict[str, str] | None = None) -> str:
        """Runs a command on this host and returns its stdout. It has to succeed."""
        process = await asyncio.create_subprocess_exec(
            *self.inside(*words),
            env=environ or environment(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        try:
            async with asyncio.timeout(3 * WAIT_S):
                out, err = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        assert process.returncode == 0, f"{self.name}: {words}: {err.decode()}"
        return out.decode()

    async def dht(self, *words: object) -> str:
        """Runs `agi-dht` on this host, against its own node."""
        return await self.run(Path(sys.executable).with_name("agi-dht"), *words, "--connect", "localhost:7000")

    async def serve(self, folder: Path, *arguments: object) -> NodeProcess:
        """Starts a node on this host. It uses no Unix socket, as hosts share a file system, and assumes one clock."""
        log = folder / f"{self.name}.log"
        settings = {"DHT_NETWORK_UNIX_SOCKET": "", "DHT_VERSIONS_MAX_CLOCK_SKEW_MS": "200"}
        environ = environment(**settings, DHT_REPAIR_INTERVAL_MS="2000")
        return await start(folder, *arguments, environ=environ, log=log, before=self.inside())

    async def move(self, address: str) -> None:
        """Replaces the host's address."""
        await self.run("sh", "-ec", f"ip address flush dev eth0; ip address add {address}/24 dev eth0")


@asynccontextmanager
async def _held(name: str, folder: Path) -> AsyncIterator[Host]:
    here = Path("/proc/self/ns/net").readlink()
    words = ["unshare", "--net", "--mount", "--uts", "--propagation", "private", "sleep", "infinity"]
    holder = await asyncio.create_subprocess_exec(*words, stdin=subprocess.DEVNULL, cwd=folder)
    try:
        await until(lambda: Path(f"/proc/{holder.pid}/comm").read_text() == "sleep\n", f"{name} is there")
        assert Path(f"/proc/{holder.pid}/ns/net").readlink() != here
        yield Host(name, holder)
    finally:
        holder.kill()
        await holder.wait()


@asynccontextmanager
async def hosts(folder: Path, count: int) -> AsyncIterator[list[Host]]:
    """Creates the hosts dht-1, dht-2 ... with the addresses 10.77.1.1, 10.77.1.2 ... `name_all` names them to each
    other. Skips the test if the machine does not allow namespaces."""
    if why := "needs root" if os.geteuid() else obstacle():
        pytest.skip(why)
    async with AsyncExitStack() as stack:
        hub = await stack.enter_async_context(_held("hub", folder))
        made = [await stack.enter_async_context(_held(f"dht-{number}", folder)) for number in range(1, count + 1)]
        cables = ["ip link add bridge0 type bridge", "ip link set bridge0 up"]
        for number, host in enumerate(made):
            cables.append(f"ip link add port{number} type veth peer name eth0 netns {host.holder.pid}")
            cables.append(f"ip link set port{number} master bridge0 up")
        await hub.run("sh", "-ec", "\n".join(cables))
        for number, host in enumerate(made, 1):
            names = folder / f"{host.name}.hosts"
            names.write_text(f"127.0.0.1 localhost\n127.0.1.1 {host.name}\n", encoding="ascii")
            own = f"hostname {host.name}; ip link set lo up; ip link set eth0 up; mount --bind '{names}' /etc/hosts"
            await host.run("sh", "-ec", f"{own}; ip address add {SUBNET}.{number}/24 dev eth0")
        yield made


def name_all(folder: Path, addresses: dict[str, str], *, as_debian: bool = True) -> None:
    """Writes each host's /etc/hosts in place, since it is mounted. Debian maps a host's own name to 127.0.1.1."""
    for file in folder.glob("dht-*.hosts"):
        known = addresses | ({file.stem: "127.0.1.1"} if as_debian else {})
        lines = ["127.0.0.1 localhost", *(f"{address} {name}" for name, address in known.items()), ""]
        file.write_text("\n".join(lines), encoding="ascii")

"""Failed calls, and time over the minimum transfer time, on links of 100 Mbit/s and 1 Gbit/s, beside etcd.

Three nodes run in a network namespace each, and the clients in a fourth. `tc tbf` limits what each of the four sends
and receives. Both stores have default settings and sync their writes, and their clients have the same timeout.
etcd's clients connect to its leader. Each rate gets new connections, because TCP remembers earlier congestion.

The minimum transfer time is the time in which the clients' link can carry each value once.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from bench import pages
from bench.machine import provenance
from bench.peers.processes import START_TIMEOUT_S, Servers

from agi.core.dht import DHTClient, DHTError
from lab.chaos.network import SUBNET, Network, command, enter, obstacle

NODES = ("n0", "n1", "n2")
RATES = {"100 Mbit/s": 100_000_000, "1 Gbit/s": 1_000_000_000}
READERS = 32
CALL_TIMEOUT_S = 15
ETCD_PORT = 2379
ETCD_PEER_PORT = 2380
OUR_PORT = 7000
CONGESTION_CONTROL = Path("/proc/sys/net/ipv4/tcp_congestion_control")


@dataclass(frozen=True)
class Client:
    get: Callable[[str], Awaitable[bytes | None]]
    put: Callable[[str, bytes], Awaitable[object]]
    errors: type[Exception]


@dataclass(frozen=True)
class Load:
    """Each client makes `calls` calls, one after another. The clients of a get read the keys of the put before it."""

    title: str
    is_put: bool
    size: int
    calls: int
    clients: int = 1


LOADS = (
    Load("put 100 B", is_put=True, size=100, calls=500),
    Load("get 100 B", is_put=False, size=100, calls=500),
    Load("put 1 MB", is_put=True, size=1_000_000, calls=20),
    Load("get 1 MB", is_put=False, size=1_000_000, calls=20),
    Load(f"{READERS} clients get the same 1 MB", is_put=False, size=1_000_000, calls=1, clients=READERS),
)
Result = tuple[int, float]
"""The number of failed calls, and the seconds that the load took."""


@contextlib.asynccontextmanager
async def ours(servers: Servers, hosts: dict[str, str]) -> AsyncIterator[list[Client]]:
    addresses = {name: f"{host}:{OUR_PORT}" for name, host in hosts.items()}
    for name, host in hosts.items():
        peers = ",".join(address for other, address in addresses.items() if other != name)
        await servers.spawn(
            name, *Network.inside(name), sys.executable, "-m", "agi.core.dht.server", "--host", host,
            "--port", OUR_PORT, "--node-id", name, "--peers", peers,
            "--storage", "rocksdb", "--path", servers.folder / name,
        )  # fmt: skip
    async with contextlib.AsyncExitStack() as stack:
        clients = []
        for _ in range(READERS):
            opening = DHTClient.open(
                list(addresses.values()), unix=False, timeout=CALL_TIMEOUT_S, connect_timeout=START_TIMEOUT_S
            )
            client = await stack.enter_async_context(opening)
            clients.append(Client(client.get, client.put, DHTError))
        yield clients


@contextlib.asynccontextmanager
async def etcd(servers: Servers, hosts: dict[str, str]) -> AsyncIterator[list[Client]]:
    members = ",".join(f"{name}=http://{host}:{ETCD_PEER_PORT}" for name, host in hosts.items())
    for name, host in hosts.items():
        client_url = f"http://{host}:{ETCD_PORT}"
        peer_url = f"http://{host}:{ETCD_PEER_PORT}"
        await servers.spawn(
            name, *Network.inside(name), "etcd", "--name", name, "--data-dir", servers.folder / name,
            "--listen-client-urls", client_url, "--advertise-client-urls", client_url,
            "--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url, "--initial-cluster", members,
        )  # fmt: skip
    leader = await _etcd_leader(hosts)
    async with contextlib.AsyncExitStack() as stack:
        yield [await stack.enter_async_context(_etcd_client(leader)) for _ in range(READERS)]


async def _etcd_leader(hosts: dict[str, str]) -> str:
    import aetcd

    async with asyncio.timeout(START_TIMEOUT_S):
        while True:
            await asyncio.sleep(0.5)
            with contextlib.suppress(aetcd.exceptions.ClientError):
                async with aetcd.Client(hosts[NODES[0]], ETCD_PORT, timeout=CALL_TIMEOUT_S) as client:
                    status = await client.status()
                if status.leader is not None:
                    return hosts[status.leader.name]


@contextlib.asynccontextmanager
async def _etcd_client(host: str) -> AsyncIterator[Client]:
    import aetcd

    own_connection = {"grpc.use_local_subchannel_pool": 1}
    async with aetcd.Client(host, ETCD_PORT, timeout=CALL_TIMEOUT_S, options=own_connection) as client:

        async def get(key: str) -> bytes | None:
            found = await client.get(key.encode())
            return None if found is None else found.value

        yield Client(get, lambda key, value: client.put(key.encode(), value), aetcd.exceptions.ClientError)


async def limit_links(bits_per_s: int) -> None:
    """Limits both directions of each node's link, and of the clients' link."""
    shaper = ("root", "tbf", "rate", str(bits_per_s), "burst", "64k", "latency", "20ms")
    for number, name in enumerate(NODES, 2):
        await command("tc", "qdisc", "replace", "dev", f"port{number}", *shaper)
        await command(*Network.inside(name), "tc", "qdisc", "replace", "dev", "eth0", *shaper)
    for end in ("clients0", "clients1"):
        await command("tc", "qdisc", "replace", "dev", end, *shaper)


async def add_client_link() -> None:
    """Moves the clients' address from the bridge to a link of their own, which can be limited."""
    await command("ip", "address", "flush", "dev", "bridge0")
    await command("ip", "link", "add", "clients0", "type", "veth", "peer", "name", "clients1")
    await command("ip", "link", "set", "clients1", "master", "bridge0", "up")
    await command("ip", "address", "add", f"{SUBNET}.1/24", "dev", "clients0")
    await command("ip", "link", "set", "clients0", "up")


async def measure(load: Load, clients: list[Client], values: dict[int, bytes]) -> Result:
    value = values[load.size]

    async def failures(client: Client) -> int:
        failed = 0
        for number in range(load.calls):
            key = f"{load.size}:{number}"
            try:
                if load.is_put:
                    await client.put(key, value)
                elif await client.get(key) != value:
                    failed += 1
            except client.errors:
                failed += 1
        return failed

    began = time.monotonic()
    failed = await asyncio.gather(*map(failures, clients[: load.clients]))
    return sum(failed), time.monotonic() - began


async def compare(came_from: str, rounds: int) -> list[list[str]]:
    network = Network(came_from)
    await network.open()
    await add_client_link()
    hosts = {name: await network.attach(name) for name in NODES}
    values = {load.size: os.urandom(load.size) for load in LOADS}

    results = defaultdict(list)
    for _, link, store in itertools.product(range(rounds), RATES, (ours, etcd)):
        await limit_links(RATES[link])
        with tempfile.TemporaryDirectory() as folder:
            async with Servers(Path(folder)) as servers, store(servers, hosts) as clients:
                await asyncio.gather(*(client.get("connect") for client in clients))
                for load in LOADS:
                    await asyncio.sleep(1)  # The last replica may still be receiving the previous load.
                    results[link, load, store].append(await measure(load, clients, values))

    rows = []
    for link, load in itertools.product(RATES, LOADS):
        cells = [cell for store in (ours, etcd) for cell in _cells(load, RATES[link], results[link, load, store])]
        rows.append([link, load.title, *cells])
    return rows


def _cells(load: Load, bits_per_s: int, rounds: list[Result]) -> list[str]:
    failed, durations = zip(*rounds, strict=True)
    seconds = median(durations)
    calls = load.calls * load.clients
    took = f"{pages.two_digits(1000 * seconds / load.calls)} ms"
    if load.size >= 1_000_000:  # For a small value, latency is the limit.
        took += f" ({seconds / (8 * load.size * calls / bits_per_s):.1f} \N{MULTIPLICATION SIGN})"
    return [f"{sum(failed)} of {calls * len(rounds):,}", took]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--came-from", help=argparse.SUPPRESS)
    parser.add_argument("--rounds", type=int, default=3)
    pages.add_option(parser)
    options = parser.parse_args()
    if options.came_from is None:
        if reason := obstacle():
            sys.exit(reason)
        enter(sys.argv[1:], "bench.links")
    rows = asyncio.run(compare(options.came_from, options.rounds))
    version = subprocess.check_output(["etcd", "--version"], text=True, timeout=30).split()[2]
    took = "time per call (over the minimum transfer time)"
    table = pages.table(("link", "load", "failed calls", took, f"etcd {version}: failed calls", took), rows)
    algorithm = CONGESTION_CONTROL.read_text().strip().upper()
    table += f"\nMedians of {options.rounds} rounds, with {algorithm} as TCP's congestion control."
    print(table, provenance(), sep="\n")
    if options.docs:
        pages.write(options.docs, "links", table)


if __name__ == "__main__":
    main()

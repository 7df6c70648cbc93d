"""Measures the cost of mutual TLS (throughput with and without it) and of permission checks.

    python -m bench tls [--rounds 5] [--seconds 1] [--json FILE]

Two three-node clusters run concurrently, and rounds alternate between them because the speed of a shared machine
drifts. Clients use TCP. The calls are half puts and half gets of 100 bytes.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from pathlib import Path
from statistics import median

import uvloop
from bench.machine import provenance
from bench.transport import OVER_TCP

from agi.core.dht.cli.loadgen import Load, measure, preload
from agi.core.dht.client import DHTClient
from agi.core.dht.local import LocalCluster
from agi.core.dht.protocol.access import BUILT_IN, Permissions
from agi.core.dht.protocol.catalog import refused
from agi.core.dht.protocol.wire.messages import Get, Message, ReplicaPut

CALLERS = (1, 32, 256)
LOAD = Load(keys=10_000, value_bytes=100, batch=1000)


async def compare(rounds: int, seconds: float) -> dict[str, dict[str, float]]:
    """Returns both clusters' calls per second and the median of their ratios, by number of callers."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        for each in ("plain", "tls"):
            (directory / each).mkdir()
        certs = directory / "certs"
        admin = certs / "admin.pem"
        async with (
            LocalCluster(3, directory / "plain", storage="memory", settings=OVER_TCP) as plain,
            LocalCluster(
                3,
                directory / "tls",
                storage="memory",
                settings=OVER_TCP | {"security.certs": str(certs)},
                identity=admin,
            ) as secured,
            DHTClient(unix=False) as open_client,
            DHTClient(unix=False, identity=admin) as known_client,
        ):
            await open_client.connect(plain.addresses)
            await known_client.connect(secured.addresses)
            clients = {"plain": open_client, "tls": known_client}
            for client in clients.values():
                await preload(client, LOAD)
            found: dict[int, dict[str, list[float]]] = {count: {"plain": [], "tls": []} for count in CALLERS}
            for _ in range(rounds):
                for count in CALLERS:
                    for kind, client in clients.items():
                        sample = await measure(client, LOAD, "a", count, seconds)
                        found[count][kind].append(sample.ops_per_s)
    return {
        str(count): {
            "plain": median(by["plain"]),
            "tls": median(by["tls"]),
            "ratio": median(tls / clear for clear, tls in zip(by["plain"], by["tls"], strict=True)),
        }
        for count, by in found.items()
    }


def judging_us() -> dict[str, float]:
    """Returns the CPU time in us of the permission check for one message."""
    agent = Permissions((b"skill:", b"agent:ann:"), (b"agent:ann:",), (b"agent:ann:",))
    one = [b"agent:ann:1"]
    many = [b"agent:ann:%d" % number for number in range(1000)]
    cases: dict[str, tuple[Permissions, Message]] = {
        "writer, 1 key": (BUILT_IN["writer"], ReplicaPut(1, 1, "", 1, 1, one, one)),
        "own role, 1 key": (agent, ReplicaPut(1, 1, "", 1, 1, one, one)),
        "own role, get of 1 key": (agent, Get(1, 1, 1, one)),
        "writer, 1000 keys": (BUILT_IN["writer"], ReplicaPut(1, 1, "", 1, 1, many, many)),
        "own role, 1000 keys": (agent, ReplicaPut(1, 1, "", 1, 1, many, many)),
    }
    taken = {}
    for name, (permissions, message) in cases.items():
        times = 200_000 // len(getattr(message, "keys"))  # noqa: B009  # not every message has keys
        began = time.process_time()
        for _ in range(times):
            refused(permissions, message)
        taken[name] = (time.process_time() - began) / times * 1e6
    return taken


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0)
    parser.add_argument("--json", type=Path, metavar="FILE")
    given = parser.parse_args()
    print(provenance(), flush=True)
    found = {"calls_per_s": uvloop.run(compare(given.rounds, given.seconds)), "judging_us": judging_us()}
    for count, row in found["calls_per_s"].items():
        print(f"{count:>4} callers: {row['plain']:9,.0f} plain, {row['tls']:9,.0f} with TLS, ratio {row['ratio']:.2f}")
    for name, us in found["judging_us"].items():
        print(f"{name}: {us:.2f} us")
    if given.json is not None:
        given.json.write_text(json.dumps(found))


if __name__ == "__main__":
    main()

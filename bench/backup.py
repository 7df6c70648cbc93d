"""Snapshots and restores against `dump` and `load`, on real nodes: python -m bench backup --keys 1000000 --nodes 3

CPU time is that of the command and the nodes together.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import resource
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from bench.machine import provenance

from agi.core.dht import DHTClient
from agi.core.dht.local import LocalCluster

PAUSES = 7


def say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


async def cpu_s(client: DHTClient) -> float:
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return commands.ru_utime + commands.ru_stime + sum(float(node["cpu_s"]) for node in (await client.stats()).values())


async def measure(title: str, cluster: LocalCluster, client: DHTClient, *arguments: object) -> Any:
    """Runs a command, prints what it cost, and returns its JSON output."""
    connect = () if "--into" in arguments else ("--connect", cluster.addresses[0])
    command = sys.executable, "-m", "agi.core.dht.cli", *map(str, arguments), *connect, "--json"
    before = await cpu_s(client)
    began = time.monotonic()
    process = await asyncio.create_subprocess_exec(*command, stdout=-1, stderr=-1)
    out, err = await process.communicate()
    if process.returncode:
        sys.exit(err.decode())
    say(f"{title}: {await cpu_s(client) - before:.1f} s of CPU time, {time.monotonic() - began:.1f} s elapsed")
    return json.loads(out)


async def main(keys: int, nodes: int, directory: Path) -> None:
    rng = random.Random(1)
    source = directory / "keys.jsonl"
    backup = directory / "backup"
    with source.open("w") as file:
        for number in range(keys):
            file.write(f'{{"key":"key:{number}","value":"{rng.randbytes(50).hex()}"}}\n')
    async with LocalCluster(nodes) as cluster, DHTClient.open(cluster.addresses[0], timeout=60) as client:
        await measure("load", cluster, client, "load", source)
        await measure("dump", cluster, client, "dump", "--to", directory / "dump.jsonl")
        first = await measure("first backup", cluster, client, "snapshot", "--to", backup)
        await client.put_many(
            {f"key:{n}": rng.randbytes(50).hex().encode() for n in rng.sample(range(keys), keys // 100)}
        )
        second = await measure("backup after 1 % changed", cluster, client, "snapshot", "--to", backup)
        say(f"transferred {first['transferred']} bytes, then {second['transferred'] / second['bytes']:.2%}")
        pauses = [first["pause_ms"], second["pause_ms"]]
        while len(pauses) < PAUSES:
            await client.put_many({f"key:{number}": b"changed" for number in range(100)})
            pauses.append((await client.snapshot(keep=1))["pause_ms"])
        say(f"pause: median {statistics.median(pauses):.0f} ms, longest {max(pauses):.0f} ms")
        await measure("restore into a directory", cluster, client, "restore", backup, "--into", directory / "state")
    async with LocalCluster(nodes) as cluster, DHTClient.open(cluster.addresses[0], timeout=60) as client:
        await measure("restore into a cluster", cluster, client, "restore", backup)
        if await client.get(f"key:{keys - 1}") is None:
            sys.exit("the last key was not restored")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.split(":")[0])
    parser.add_argument("--keys", type=int, default=100_000, help="keys with values of 100 bytes (default 100000)")
    parser.add_argument("--nodes", type=int, default=3, help="nodes in each cluster (default 3)")
    given = parser.parse_args()
    print(provenance(), flush=True)
    with tempfile.TemporaryDirectory(prefix="dht-backup-") as temporary:
        asyncio.run(main(given.keys, given.nodes, Path(temporary)))

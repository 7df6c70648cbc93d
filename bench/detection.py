"""Measures failure detection on real processes, for deaths and for nodes with too little CPU.

    python -m bench detection [--nodes 8] [--kills 20] [--minutes 30] [--starved 0.8] [--longest 2] [--json FILE]

First it kills one node of eight with SIGKILL, repeatedly, each time after that node has come back. It measures how long
all others take to declare the node dead.

Then it starves one node for half an hour. SIGSTOP and SIGCONT let that node run in bursts, with pauses of 0.1 to 2 s. A
death is false if the node was running, starved or not. Two clusters run side by side under the same bursts. One has the
default settings. The other is plain SWIM without Lifeguard: no self-awareness, and fixed suspicion timeouts.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import random
import re
import signal
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import Any

import uvloop
from bench.machine import provenance

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError
from agi.core.dht.local import LocalCluster

PLAIN = {"health.awareness_max": "0", "health.suspicion_max_mult": "1"}
SETTINGS = {"health.preset": "lan", "observability.log_level": "warning"}
STILL_S = 0.1
"""The shortest pause of a starved node."""
WAIT_S = 60.0


def _settings(plain: bool) -> dict[str, str]:
    return {**SETTINGS, **(PLAIN if plain else {})}


async def kills(nodes: int, count: int) -> dict[str, Any]:
    """Returns the seconds from a SIGKILL until every other node has declared the victim dead."""
    took: list[float] = []
    with tempfile.TemporaryDirectory(prefix="dht-bench-") as directory:
        async with (
            LocalCluster(nodes, Path(directory), settings=_settings(False)) as cluster,
            DHTClient(timeout=10.0) as client,
        ):
            await client.connect(cluster.addresses)
            victim = nodes - 1
            for _ in range(count):
                await _until(client, victim, nodes, "ALIVE")
                await asyncio.sleep(random.Random(len(took)).uniform(0.5, 1.5))
                began = time.perf_counter()
                await cluster.kill(victim)
                await _until(client, victim, nodes, "DEAD")
                took.append(time.perf_counter() - began)
                await cluster.start_node(victim)
    took.sort()
    return {
        "kills": count,
        "p50_s": round(took[len(took) // 2], 2),
        "p99_s": round(took[min(len(took) - 1, int(len(took) * 0.99))], 2),
        "longest_s": round(took[-1], 2),
    }


async def _until(client: DHTClient, victim: int, nodes: int, wanted: str) -> None:
    name = f"n{victim}"
    async with asyncio.timeout(WAIT_S):
        while True:
            with contextlib.suppress(DHTError):
                states = await client.status()
                held = [states[f"n{i}"]["peers"][name]["status"] for i in range(nodes) if i != victim]
                if set(held) == {wanted}:
                    return
            await asyncio.sleep(0.05)


async def starve(nodes: int, minutes: float, share: float, longest_s: float) -> dict[str, Any]:
    """Counts false deaths with one starved node, with Lifeguard and without."""
    with tempfile.TemporaryDirectory(prefix="dht-bench-") as directory:
        directories = [Path(directory) / name for name in ("lifeguard", "plain")]
        for each in directories:
            each.mkdir()
        async with (
            LocalCluster(nodes, directories[0], storage="memory", settings=_settings(False)) as guarded,
            LocalCluster(nodes, directories[1], storage="memory", settings=_settings(True)) as plain,
        ):
            await asyncio.sleep(3.0)
            pids = [cluster.node(nodes - 1).announced["pid"] for cluster in (guarded, plain)]
            rng = random.Random(0)
            until = time.perf_counter() + minutes * 60
            stood = 0.0
            began = time.perf_counter()
            try:
                while time.perf_counter() < until:
                    still_s = rng.uniform(STILL_S, longest_s)
                    for pid in pids:
                        os.kill(pid, signal.SIGSTOP)
                    await asyncio.sleep(still_s)
                    stood += still_s
                    for pid in pids:
                        os.kill(pid, signal.SIGCONT)
                    await asyncio.sleep(still_s * (1 - share) / share)
            finally:
                for pid in pids:
                    os.kill(pid, signal.SIGCONT)
            minutes_run = (time.perf_counter() - began) / 60
            await asyncio.sleep(5.0)  # Late refutations still count.
            deaths = {"lifeguard": await _deaths(guarded), "plain SWIM": await _deaths(plain)}
    return {
        "minutes": round(minutes_run, 1),
        "stood_still": round(stood / (minutes_run * 60), 2),
        "false_deaths": deaths,
    }


async def _deaths(cluster: LocalCluster) -> dict[str, int]:
    """Counts the members that were falsely declared dead. Takes the highest count on any one node, separately for the
    healthy nodes and for the starved node, which may wrongly accuse others."""
    seen = []
    for i in range(len(cluster.nodes)):
        address = cluster.node(i).announced["http_address"]
        text = await asyncio.to_thread(
            lambda at=address: urllib.request.urlopen(f"http://{at}/metrics", timeout=10).read().decode()
        )
        found = re.search(r"^dht_false_deaths_total (\S+)$", text, re.MULTILINE)
        assert found is not None
        seen.append(int(float(found[1])))
    return {"by_sound_nodes": max(seen[:-1]), "by_the_starved": seen[-1]}


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--nodes", type=int, default=8)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--minutes", type=float, default=30.0)
    parser.add_argument("--starved", type=float, default=0.8, help="share of the time that the starved node is paused")
    parser.add_argument("--longest", type=float, default=2.0, help="longest pause of that node, in seconds")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    given = parser.parse_args()
    print(provenance(), flush=True)
    found: dict[str, Any] = {}
    if given.kills:
        found["kills"] = uvloop.run(kills(given.nodes, given.kills))
        print(f"known to all others: {found['kills']}", flush=True)
    if given.minutes:
        found["starved"] = uvloop.run(starve(given.nodes, given.minutes, given.starved, given.longest))
        print(f"one node starved: {found['starved']}")
    if given.json is not None:
        given.json.write_text(json.dumps(found, indent=1) + "\n")


if __name__ == "__main__":
    main()

"""Measures the cost per key of a bulk load as the key count grows, compared with Redis Cluster and etcd.

    python -m bench load [--keys-max 3000000] [--peers ours-group,etcd] [--json FILE]

Each store starts empty and receives new keys in batches. After each stage the load pauses until the servers are idle,
so that deferred work is attributed to the keys that caused it. Results are the CPU time of all servers and the client.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import random
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec
import uvloop
from bench.machine import busy_share, provenance
from bench.pages import table
from bench.peers.base import Calls, Peer, PeerFailed, missing
from bench.peers.processes import cost
from bench.peers.systems import chosen

from agi.core.dht.runtime.tasks import until_sigterm

STAGES = (100_000, 300_000, 1_000_000, 3_000_000)
CHOSEN = ("ours-group", "redis-cluster-glide-everysec", "etcd")
CALLERS = 4
BATCH_KEYS = 1000
VALUE_BYTES = 100
REST_S = 2.0
REST_SHARE = 0.04
"""Servers count as idle once they average less than this fraction of a core each, for this long."""
REST_MAX_S = 300.0
LOAD_MAX_S = 3600.0
START_TIMEOUT_S = 120.0
TRIES = 20
PAUSE_S = 0.5
"""An overloaded server may refuse a batch."""


class Stage(msgspec.Struct, frozen=True):
    """The keys that one stage added. CPU time is in microseconds for each of them."""

    keys: int
    """Total number of keys at the end of the stage."""
    cpu_us: float
    """CPU time until the last batch was acknowledged."""
    later_cpu_us: float
    """CPU time after that, until the servers were idle."""
    seconds: float
    rss_mib: float
    """Total over all servers."""

    @property
    def whole_us(self) -> float:
        return self.cpu_us + self.later_cpu_us


class Loads(msgspec.Struct):
    """The results of a run."""

    command: str
    provenance: str
    busy: float
    """The busy share of the processors before the run."""
    peers: dict[str, list[Stage]]
    durability: dict[str, str]
    absent: dict[str, str]


async def measure(peer: Peer, stages: tuple[int, ...], say: Callable[[str], None]) -> list[Stage]:
    """Loads a peer that starts empty. Raises PeerFailed, or errors of its client."""
    done: list[Stage] = []
    with tempfile.TemporaryDirectory(prefix="load-", ignore_cleanup_errors=True) as directory:
        async with peer.running(Path(directory)) as running:
            first = 0
            for keys in stages:
                before = cost(running.pids).cpu_s + time.process_time()
                began = time.monotonic()
                async with asyncio.timeout(LOAD_MAX_S):
                    await _load(running.calls, range(first, keys))
                seconds = time.monotonic() - began
                loaded = cost(running.pids).cpu_s + time.process_time()
                rested = await _rest(running.pids) + time.process_time()
                each = 1e6 / (keys - first)
                stage = Stage(
                    keys=keys,
                    cpu_us=round((loaded - before) * each, 1),
                    later_cpu_us=round((rested - loaded) * each, 1),
                    seconds=round(seconds, 1),
                    rss_mib=round(cost(running.pids).rss_bytes / (1 << 20)),
                )
                say(f"{peer.facts.name}: {keys:,} keys, {stage.whole_us:.1f} us of CPU a key, {seconds:.0f} s")
                done.append(stage)
                first = keys
    return done


async def _load(calls: Calls, numbers: range) -> None:
    """Stores these keys in batches, in a scattered key order like that of hashes and paths."""
    store = calls.put_many
    assert store is not None
    rng = random.Random(numbers.start)
    batches: Iterator[range] = (
        numbers[at : at + BATCH_KEYS] for at in range(0, len(numbers), BATCH_KEYS)
    )  # All callers share it.

    async def caller() -> None:
        for batch in batches:
            value = rng.randbytes(VALUE_BYTES + BATCH_KEYS)
            items = {_name(n): value[i : i + VALUE_BYTES] for i, n in enumerate(batch)}
            for left in reversed(range(TRIES)):
                try:
                    await store(items)
                    break
                except Exception:  # Clients may raise anything. Retrying the batch is idempotent.
                    if not left:
                        raise
                    await asyncio.sleep(PAUSE_S)

    async with asyncio.TaskGroup() as group:
        for _ in range(CALLERS):
            group.create_task(caller())


def _name(number: int) -> str:
    """Returns a unique key for each number, with consecutive numbers far apart in key order."""
    return f"load.{number * 0x9E3779B97F4A7C15 % (1 << 64):016x}"


async def _rest(pids: tuple[int, ...]) -> float:
    """Returns the servers' CPU time once they are idle. Raises PeerFailed on timeout."""
    until = time.monotonic() + REST_MAX_S
    used = cost(pids).cpu_s
    while time.monotonic() < until:
        await asyncio.sleep(REST_S)
        now = cost(pids).cpu_s
        if now - used < REST_SHARE * REST_S * len(pids):
            return now
        used = now
    raise PeerFailed(f"its servers still work {REST_MAX_S:g} s after the load")


def text(loads: Loads) -> str:
    """Returns the results as Markdown."""
    sizes = sorted({stage.keys for stages in loads.peers.values() for stage in stages})
    rows = []
    for name, stages in loads.peers.items():
        at = {stage.keys: stage for stage in stages}
        row = [f"{at[size].whole_us:.0f}" if size in at else "" for size in sizes]
        growth = f"{stages[-1].whole_us / stages[0].whole_us:.2f}" if len(stages) > 1 else ""
        rows.append([name, loads.durability[name], *row, growth, f"{stages[-1].rss_mib:,.0f}"])
    head = ["", "durability", *(f"to {size:,}" for size in sizes), "last / first", "MiB at the end"]
    absent = "".join(f"\n{name} was not measured: {why}.\n" for name, why in loads.absent.items())
    return (
        "CPU time for each new key, in us, of all servers and the client."
        f" `{loads.command}` wrote the table. {loads.provenance}"
        f" The processors were {loads.busy:.0%} busy before.\n\n{table(head, rows)}{absent}"
    )


async def _run(peers: Sequence[Peer], stages: tuple[int, ...], command: str) -> Loads:
    loads = Loads(
        command=command,
        provenance=await asyncio.to_thread(provenance),
        busy=round(await busy_share(), 2),
        peers={},
        durability={peer.facts.title: peer.facts.durability for peer in peers},
        absent={},
    )
    for peer in peers:
        name = peer.facts.title
        if why := missing(peer.facts):
            loads.absent[name] = why
            continue
        try:
            loads.peers[name] = await measure(peer, stages, _say)
        except Exception as error:  # noqa: BLE001  # One client's error must not stop the other peers.
            loads.absent[name] = " ".join(f"{type(error).__name__}: {error}".split())[:300]
            _say(f"{name}: {loads.absent[name]}")
    return loads


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench load", description="The cost of a key in large loads.")
    parser.add_argument("--keys-max", type=int, default=STAGES[-1], help="the last stage: %(default)s")
    parser.add_argument("--peers", default=",".join(CHOSEN), help="%(default)s")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results to this file")
    given = parser.parse_args()
    try:
        peers = chosen(given.peers)
    except ValueError as error:
        parser.error(str(error))
    if given.keys_max < BATCH_KEYS:
        parser.error(f"at least {BATCH_KEYS} keys")
    stages = (*(size for size in STAGES if size < given.keys_max), given.keys_max)
    logging.disable(logging.CRITICAL)  # Clients log each error that they also raise.
    command = "python -m bench load" + (f" --keys-max {given.keys_max}" if given.keys_max != STAGES[-1] else "")
    command += f" --peers {given.peers}" if given.peers != ",".join(CHOSEN) else ""
    loads = uvloop.run(until_sigterm(_run(peers, stages, command)))
    if given.json is not None:
        given.json.write_bytes(msgspec.json.format(msgspec.json.encode(loads), indent=1) + b"\n")
    print(text(loads))


if __name__ == "__main__":
    try:
        main()
    except asyncio.CancelledError:
        sys.exit("stopped")

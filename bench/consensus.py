"""Compares compare-and-set, increments and locks with plain puts, and measures their waits when a node is cut off.

    python -m bench consensus [--nodes 3] [--storage rocksdb] [--rounds 5] [--seconds 2] [--json FILE] ...

Speed: there are three nodes unless --nodes is given, with N=3. The same callers first put, each to its own key. Then
they compare and set, increment, acquire and release a lock, and move something between two keys in one transaction.
Each caller has its own keys, except in the transfers between random accounts. The report has medians over all rounds,
and the CPU time of the client and the nodes together. If etcd and its client aetcd are installed (`make bench-setup`
does that), three of its nodes run the transactions on the callers' own keys afterwards.

Isolation: this needs a network namespace of its own, and is skipped if the machine allows none. There are three forms
of compare-and-set: by version, by value, and increments. 24 callers of each form change their own keys without a pause.
One node after the other is cut off silently from all others, and comes back. For each form the report has the longest
time that a caller went without a successful call, over all callers and isolations.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import random
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from statistics import median
from typing import Any

import uvloop
from bench import pages
from bench.machine import provenance
from bench.peers.base import importable, program
from bench.peers.processes import HOST
from bench.peers.systems.etcd import leader
from bench.transport import OVER_TCP
from bench.usage import cpu_s

from agi.core.dht.client import DHTClient, Transaction
from agi.core.dht.errors import DHTError, VersionConflict
from agi.core.dht.local import LocalCluster
from agi.core.dht.protocol.latency import quantile, quantile_ms
from agi.core.dht.types import Consistency
from lab.chaos.network import CLIENTS, Network, namespace, obstacle, unshare
from lab.chaos.nodes import ChaosNodes

CALLERS = (1, 32, 256)
VALUE = b"x" * 100
CUT_OFF_S = 6.0
CALM_S = 4.0
FORM_S = 60.0
CALL_TIMEOUT_S = 2.0
FORM_CALLERS = 24
TRANSACTION = "transaction of 2"
ACCOUNTS = (10_000, 10)
Call = Callable[[int], Awaitable[object]]
Row = tuple[float, float, float, float]


async def measured(call: Call, callers: int, seconds: float, servers: Sequence[int]) -> Row:
    """Returns calls per second, the p50 and p99 latency in ms, and the CPU time per call in microseconds. `servers` are
    the process ids of the nodes."""
    latencies: list[float] = []
    cpu_before = time.process_time() + cpu_s(*servers)
    start = time.perf_counter()
    until = start + seconds

    async def caller(number: int) -> None:
        # A stall may outlast a short measurement, which must still have a call.
        while (began := time.perf_counter()) < until or not latencies:
            await call(number)
            latencies.append(time.perf_counter() - began)

    await asyncio.gather(*map(caller, range(callers)))
    elapsed = time.perf_counter() - start
    cpu_us = (time.process_time() + cpu_s(*servers) - cpu_before) / len(latencies) * 1e6
    latencies.sort()
    return len(latencies) / elapsed, quantile_ms(latencies, 0.5), quantile_ms(latencies, 0.99), cpu_us


def pair(number: int) -> list[str]:
    """Returns the two keys of a caller."""
    return [f"one:{number}", f"other:{number}"]


def changed(value: bytes | None) -> bytes:
    return b"%d" % (int(value or b"0") + 1)


async def beside(rounds: int, seconds: float) -> dict[int, dict[str, float]] | str:
    """Runs the transactions on three nodes of etcd. Returns a row for each number of callers, or why there is none."""
    if program("etcd") is None or not importable("aetcd"):
        return "not installed"
    import aetcd

    found: dict[int, list[Row]] = {}
    with tempfile.TemporaryDirectory() as directory:
        async with (
            leader(Path(directory)) as (servers, port),
            aetcd.Client(HOST, port, timeout=CALL_TIMEOUT_S) as client,
        ):
            steps = client.transactions

            async def transfer(number: int) -> None:
                keys = [key.encode() for key in pair(number)]
                _, rows = await client.transaction(compare=[], success=[steps.get(key) for key in keys], failure=[])
                held = [(row[0][0], row[0][1].mod_revision) if row else (None, 0) for row in rows]
                done, _ = await client.transaction(
                    compare=[steps.mod(key) == revision for key, (_, revision) in zip(keys, held, strict=True)],
                    success=[steps.put(key, changed(value)) for key, (value, _) in zip(keys, held, strict=True)],
                    failure=[],
                )
                assert done, "no other caller uses these keys"

            await measured(transfer, max(CALLERS), 0.5, servers.pids)
            for _ in range(rounds):
                for callers in CALLERS:
                    found.setdefault(callers, []).append(await measured(transfer, callers, seconds, servers.pids))
    return {callers: middle(rows) for callers, rows in found.items()}


def middle(rows: list[Row]) -> dict[str, float]:
    return dict(zip(("per_s", "p50_ms", "p99_ms", "cpu_us"), map(median, zip(*rows, strict=True)), strict=True))


async def speed(nodes: int, storage: str, rounds: int, seconds: float) -> dict[str, Any]:
    found: dict[str, dict[int, list[Row]]] = {}
    with tempfile.TemporaryDirectory() as directory:
        client = DHTClient(unix=False, timeout=10)
        async with LocalCluster(nodes, Path(directory), storage=storage, settings=OVER_TCP) as cluster, client:
            await client.connect(cluster.addresses)
            pids = [cluster.node(number).process.pid for number in range(nodes)]
            await client.put_many({f"account:{count}:{n}": b"0" for count in ACCOUNTS for n in range(count)})
            versions: dict[int, int] = {}
            for number in range(max(CALLERS)):
                versions[number] = await client.put(f"cas:{number}", VALUE, if_absent=True)

            async def cas(number: int) -> None:
                versions[number] = await client.put(f"cas:{number}", VALUE, if_version=versions[number])

            async def lock(number: int) -> None:
                async with client.lock(f"lock:{number}", ttl=10):
                    pass

            async def transfer(keys: list[str]) -> None:
                async def move(tx: Transaction) -> None:
                    for key, value in (await tx.get_many(keys)).items():
                        tx.put(key, changed(value))

                await client.transact(move)

            def between_accounts(count: int) -> Call:
                return lambda _: transfer([f"account:{count}:{n}" for n in random.sample(range(count), 2)])

            calls: dict[str, Call] = {
                "put": lambda number: client.put(f"plain:{number}", VALUE),
                "compare-and-set": cas,
                "increment": lambda number: client.incr(f"count:{number}", 1),
                "lock and unlock": lock,
                TRANSACTION: lambda number: transfer(pair(number)),
                **{f"{count:,} accounts": between_accounts(count) for count in ACCOUNTS},
            }
            for call in calls.values():
                await measured(call, max(CALLERS), 0.5, pids)
            for number in range(rounds):
                for name, call in calls.items():
                    for callers in CALLERS:
                        each = await measured(call, callers, seconds, pids)
                        found.setdefault(name, {}).setdefault(callers, []).append(each)
                print(f"round {number + 1} of {rounds}", file=sys.stderr, flush=True)
    return {name: {callers: middle(rows) for callers, rows in by_callers.items()} for name, by_callers in found.items()}


def forms(client: DHTClient) -> dict[str, Call]:
    """Returns the forms of compare-and-set. A call may find that the previous, failed call did take effect."""
    versions: dict[int, int] = {}
    values: dict[int, bytes | None] = {}

    async def by_version(number: int) -> None:
        key = f"version:{number}"
        try:
            versions[number] = (
                await client.put(key, VALUE, if_version=versions[number])
                if number in versions
                else await client.put(key, VALUE, if_absent=True)
            )
        except VersionConflict as conflict:
            versions[number] = conflict.version
            raise

    async def by_value(number: int) -> None:
        key = f"value:{number}"
        before = values.get(number)
        after = b"%d" % (int(before or b"0") + 1)
        try:
            await client.compare_and_set(key, before, after)
        except VersionConflict:
            values[number] = await client.get(key, consistency=Consistency.LINEARIZABLE)
            raise
        values[number] = after

    return {
        "bound to a version": by_version,
        "by value": by_value,
        "increment": lambda number: client.incr(f"counter:{number}"),
    }


class Waits:
    """Measures how long the callers of one form went without a successful call."""

    def __init__(self) -> None:
        self._done = [time.perf_counter()] * FORM_CALLERS
        self._longest = [0.0] * FORM_CALLERS
        self.errors: Counter[str] = Counter()

    async def call(self, form: Call, number: int) -> None:
        """Repeats the call forever, without backoff."""
        while True:
            try:
                await form(number)
            except VersionConflict:  # An earlier attempt with an unknown outcome did take effect.
                continue
            except DHTError as error:
                self.errors[type(error).__name__] += 1
                continue
            now = time.perf_counter()
            self._longest[number] = max(self._longest[number], now - self._done[number])
            self._done[number] = now

    def cut(self) -> list[float]:
        """Returns each caller's longest wait since the last call, including a wait in progress."""
        now = time.perf_counter()
        found = [max(gap, now - at) for gap, at in zip(self._longest, self._done, strict=True)]
        self._longest = [0.0] * FORM_CALLERS
        return found


async def isolation(count: int, came_from: str) -> dict[str, Any]:
    """Measures the longest wait of each caller in each isolation, on the side of the majority."""
    network = Network(came_from)
    await network.open()
    gaps: dict[str, list[float]] = {}
    calm: dict[str, list[float]] = {}
    waits: dict[str, Waits] = {}
    with tempfile.TemporaryDirectory() as directory:
        died: list[str] = []
        nodes = ChaosNodes(
            Path(directory), network, lambda name, what: died.append(f"{name}: {what}"), lambda name, what: None
        )
        for number in range(3):
            await nodes.add(f"n{number}")
        nodes.first = [node.address for node in nodes.all.values()]
        for node in nodes.all.values():
            node.wanted = True
        supervisor = asyncio.create_task(nodes.supervise())
        client = DHTClient(unix=False, timeout=CALL_TIMEOUT_S)
        try:
            await client.connect(nodes.first, timeout=FORM_S)
            await client.wait_healthy(timeout=FORM_S)
            callers = []
            for name, form in forms(client).items():
                waits[name] = Waits()
                callers += [asyncio.create_task(waits[name].call(form, number)) for number in range(FORM_CALLERS)]
            await asyncio.sleep(CALM_S)
            for number in range(count):
                for each in waits.values():
                    each.cut()
                await asyncio.sleep(CALM_S)
                for form_name, each in waits.items():
                    calm.setdefault(form_name, []).extend(each.cut())
                name = f"n{number % 3}"
                others = [other for other in (*nodes.all, CLIENTS) if other != name]
                cuts = [(name, other) for other in others] + [(other, name) for other in others]
                await network.cut(cuts)
                await asyncio.sleep(CUT_OFF_S)
                worst = []
                for form_name, each in waits.items():
                    found = each.cut()
                    gaps.setdefault(form_name, []).extend(found)
                    worst.append(f"{form_name} {max(found):.2f} s")
                await network.restore(cuts)
                await client.wait_healthy(timeout=FORM_S)
                print(f"isolation {number + 1} of {count}: {', '.join(worst)}", file=sys.stderr, flush=True)
            for task in callers:
                task.cancel()
            await asyncio.gather(*callers, return_exceptions=True)
        finally:
            await client.close()
            supervisor.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await supervisor
            await nodes.kill_all()
            await network.close()
        if died:
            raise SystemExit(f"nodes died: {died}")
    return {
        "isolations": count,
        "callers of each form": FORM_CALLERS,
        "timeout_s": CALL_TIMEOUT_S,
        "forms": {
            name: {
                "longest_wait_s": {
                    of: round(quantile(sorted(found), share), 3)
                    for of, share in (("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("max", 1.0))
                },
                "longest_wait_before_s": round(max(calm[name]), 3),
                "errors": dict(waits[name].errors),
            }
            for name, found in gaps.items()
        },
    }


def show(found: dict[str, Any]) -> None:
    plain = found["speed"]["put"]
    print(
        f"\n{'':>16}  {'callers':>7}  {'calls/s':>9}  {'of put':>6}  {'p50 ms':>7}  {'p99 ms':>7}  {'of put p50':>10}"
        f"  {'CPU us':>7}  {'in puts':>7}"
    )
    for name, by_callers in found["speed"].items():
        for callers, row in by_callers.items():
            share = row["per_s"] / plain[callers]["per_s"]
            times = row["p50_ms"] / plain[callers]["p50_ms"]
            print(
                f"{name:>16}  {callers:>7}  {row['per_s']:>9,.0f}  {share:>6.2f}  {row['p50_ms']:>7.2f}"
                f"  {row['p99_ms']:>7.2f}  {times:>10.2f}  {row['cpu_us']:>7,.0f}"
                f"  {row['cpu_us'] / plain[callers]['cpu_us']:>7.1f}"
            )
    etcd = found["etcd"]
    if isinstance(etcd, str):
        print(f"\n{TRANSACTION} at etcd: {etcd}")
    else:
        for callers, row in etcd.items():
            ours = found["speed"][TRANSACTION][callers]
            print(
                f"{'same at etcd':>16}  {callers:>7}  {row['per_s']:>9,.0f}  {row['cpu_us']:>7,.0f} us of CPU  ours: "
                f"{ours['per_s'] / row['per_s']:.2f} of its rate, {ours['cpu_us'] / row['cpu_us']:.2f} of its CPU time"
            )
    isolated = found["isolation"]
    if isinstance(isolated, str):
        print(f"\none node of three cut off: {isolated}")
        return
    print("\none node of three cut off, longest wait in s:")
    for name, row in isolated["forms"].items():
        waits = row["longest_wait_s"]
        errors = row["errors"] or "no errors"
        print(
            f"{name:>20}  p50 {waits['p50']}  p90 {waits['p90']}  p99 {waits['p99']}  longest {waits['max']}  "
            f"before {row['longest_wait_before_s']}  {errors}"
        )


def publish(found: dict[str, Any], root: Path) -> None:
    speeds = found["speed"]
    etcd = found["etcd"]
    if isinstance(etcd, str):
        raise SystemExit(f"the documentation needs the results of etcd, which is {etcd}")

    def row(name: str, results: dict[int, dict[str, float]], *, ours: bool = True) -> list[str]:
        cells = [name]
        for callers in CALLERS:
            puts = results[callers]["cpu_us"] / speeds["put"][callers]["cpu_us"]
            cells.append(pages.rounded(results[callers]["per_s"]) + (f" ({puts:.1f})" if ours else ""))
        return cells

    heads = [pages.callers(count) for count in CALLERS]
    rows = [row(name, speeds[name]) for name in ("put", "compare-and-set", "increment", "lock and unlock")]
    pages.write(root, "consensus", pages.table(["operations per second (CPU time in puts)", *heads], rows))
    rows = [row("each caller's own keys", speeds[TRANSACTION]), row("the same in etcd", etcd, ours=False)]
    rows += [row(f"two of {count:,} accounts", speeds[f"{count:,} accounts"]) for count in ACCOUNTS]
    pages.write(root, "transactions", pages.table(["transactions per second (CPU time in puts)", *heads], rows))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=3, help="the size of the cluster whose speed is measured")
    parser.add_argument("--storage", default="rocksdb", choices=("rocksdb", "memory"))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--isolations", type=int, default=10, help="0 measures only the speed")
    parser.add_argument("--json", type=Path)
    pages.add_option(parser)
    parser.add_argument("--came-from", default="", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.docs is not None and options.nodes != 3:
        parser.error(f"--nodes must be 3 with --docs, because the pages describe three nodes; got {options.nodes}")
    why = obstacle() if options.isolations else "--isolations is 0"
    if not why and not options.came_from:
        words = [*unshare(), sys.executable, *sys.orig_argv[1:], "--came-from", namespace()]
        os.execvp(words[0], words)
    found: dict[str, Any] = {"command": sys.argv, "isolation": f"not measured: {why}"}
    if not why:
        found["isolation"] = uvloop.run(isolation(options.isolations, options.came_from))
    found["speed"] = uvloop.run(speed(options.nodes, options.storage, options.rounds, options.seconds))
    found["etcd"] = uvloop.run(beside(options.rounds, options.seconds))
    print(provenance(), flush=True)
    show(found)
    if options.json is not None:
        options.json.write_text(json.dumps(found, indent=1))
    if options.docs is not None:
        publish(found, options.docs)


if __name__ == "__main__":
    main()

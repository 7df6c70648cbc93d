"""`agi-dht bench`: benchmarks a cluster from one Python client."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import shutil
import signal
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from statistics import median

import click
import msgspec

from agi.core.dht import system
from agi.core.dht.cli import options, output
from agi.core.dht.cli.connection import addresses, identity_option, json_option, with_early_fallback
from agi.core.dht.cli.loadgen import (
    BATCHES,
    CALLERS_MAX,
    CAS,
    NAMES,
    SECONDS_MAX,
    SECONDS_MIN,
    Load,
    Sample,
    clear,
    measure,
    preload,
)
from agi.core.dht.client import DHTClient
from agi.core.dht.config import pairs_of
from agi.core.dht.errors import ConfigError
from agi.core.dht.local import LocalCluster
from agi.core.dht.runtime.tasks import until_sigterm
from agi.core.dht.security.dns_and_env_names import IDENTITY_VARIABLE

CONNECT_TIMEOUT_S = 10.0
ROUNDS_MAX = 1000
CLUSTER_OPTIONS = "--nodes", "--storage", "--set"
"""The options that make the benchmark start a temporary cluster of its own."""


@click.command()
@click.option(
    "--connect",
    metavar="HOST:PORT,...",
    envvar="AGI_DHT_CONNECT",
    show_envvar=True,
    callback=with_early_fallback,
    help="Use a running cluster, temporarily storing new keys in it. Default: start a temporary cluster.",
)
@identity_option
@click.option("--nodes", type=int, default=3, help="Number of nodes to start.")
@click.option("--storage", default="rocksdb", help="Storage of these nodes: rocksdb or memory.")
@click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="KEY=VALUE",
    help="An extra setting for these nodes, such as storage.wal_sync=interval.",
)
@click.option(
    "--workload",
    default="a,b,c,batch",
    help="a (half reads), b (95 % reads), c (reads), batch_put, batch_get, batch (both), cas.",
)
@click.option("--callers", default="1,32,256", help="Concurrent callers. Batch workloads have one.")
@click.option("--keys", type=int, default=10_000, help="Number of keys, written beforehand.")
@click.option("--value-bytes", type=int, default=100, help="Size of each value.")
@click.option(
    "--batch", type=int, default=1000, help="Keys per call in the batch workloads, and when writing beforehand."
)
@click.option("--seconds", type=float, default=3.0, help="Length of each measurement.")
@click.option("--rounds", type=int, default=1, help="Repeat everything, and show the medians.")
@click.option("--unix", is_flag=True, help="Use the Unix sockets of nodes on this machine.")
@json_option
def bench(
    connect: str | None,
    nodes: int,
    storage: str,
    settings: tuple[str, ...],
    workload: str,
    callers: str,
    keys: int,
    value_bytes: int,
    batch: int,
    seconds: float,
    rounds: int,
    unix: bool,
) -> None:
    """Measure throughput, latency, and CPU and memory use.

    Each operation is one awaited client call, issued from a single event loop without a cache.

    --nodes, --storage and --set start a temporary cluster, even if AGI_DHT_CONNECT is set. In a running cluster, the
    benchmark uses only keys below bench:ID: and bench-cas:ID:, with a random ID, and deletes them afterwards.

    Examples:

        agi-dht bench --storage memory --workload a --callers 1,32

        agi-dht bench --connect localhost:7000 --value-bytes 1024 --json
    """
    if options.given_options("--connect"):
        options.warn_unused(*CLUSTER_OPTIONS, when="with --connect, which measures a running cluster")
    elif connect is None or options.given_options(*CLUSTER_OPTIONS):
        if not any(key.removeprefix("dht.") == "security.certs" for key in pairs_of(settings)):
            options.warn_unused("--identity", when="on a temporary cluster without --set security.certs")
            os.environ.pop(IDENTITY_VARIABLE, None)  # The temporary nodes would refuse it.
        connect = None
    batch = batch if options.given_options("--batch") else min(batch, keys)
    load = Load(keys, value_bytes, batch, run="" if connect is None else f"{secrets.token_hex(6)}:")
    load.check()
    plan = _plan(workload, callers)
    if all(name in BATCHES for name, _ in plan) and callers != "1":
        options.warn_unused("--callers", when="on the batch workloads, which have one caller")
    if not 1 <= rounds <= ROUNDS_MAX:
        raise ConfigError(f"--rounds must be 1 to {ROUNDS_MAX}; got {rounds}")
    if not SECONDS_MIN <= seconds <= SECONDS_MAX:
        raise ConfigError(f"--seconds must be {SECONDS_MIN} to {SECONDS_MAX}; got {seconds:g}")
    chosen = pairs_of(settings)
    try:
        work = _run(connect, nodes, storage, chosen, load, plan, seconds, rounds, unix)
        samples = system.run(until_sigterm(work))
    except asyncio.CancelledError:
        raise SystemExit(128 + signal.SIGTERM) from None
    if output.as_json():
        output.document([msgspec.to_builtins(sample) for sample in samples])
    else:
        _show(samples)


def _plan(workload: str, callers: str) -> list[tuple[str, int]]:
    """Parses --workload and --callers into the benchmark runs to make, each as (workload name, number of concurrent
    callers). Raises ConfigError."""
    counts = []
    for text in callers.split(","):
        if not text.strip().isdecimal() or not 1 <= int(text) <= CALLERS_MAX:
            raise ConfigError(f"--callers must be comma-separated numbers from 1 to {CALLERS_MAX}; got {text!r}")
        counts.append(int(text))
    plan: list[tuple[str, int]] = []
    for name in workload.split(","):
        if name in NAMES and name not in BATCHES:
            plan += [(name, count) for count in counts]
        elif name in BATCHES or name == "batch":
            plan += [(each, 1) for each in (BATCHES if name == "batch" else (name,))]
        else:
            raise ConfigError(f"unknown workload {name!r}: use {', '.join(NAMES)} or batch")
    return plan


@contextlib.asynccontextmanager
async def _cluster(connect: str | None, nodes: int, storage: str, settings: dict[str, str]) -> AsyncIterator[list[str]]:
    """Yields the addresses of the cluster to measure."""
    if connect is not None:
        yield addresses(connect, create=True)
        return
    directory = Path(tempfile.mkdtemp(prefix="agi-dht-bench-"))
    try:
        async with LocalCluster(nodes, directory, storage=storage, settings=settings) as cluster:
            yield cluster.addresses
    finally:
        shutil.rmtree(directory, ignore_errors=True)


async def _run(
    connect: str | None,
    nodes: int,
    storage: str,
    settings: dict[str, str],
    load: Load,
    plan: list[tuple[str, int]],
    seconds: float,
    rounds: int,
    unix: bool,
) -> list[Sample]:
    samples = []
    async with _cluster(connect, nodes, storage, settings) as known, DHTClient(unix=unix) as client:
        await client.connect(known, timeout=CONNECT_TIMEOUT_S)
        if connect is not None:
            output.note(f"measuring the running cluster at {connect}, with keys below bench:{load.run}")
        try:
            await preload(client, load)
            for _ in range(rounds):
                for workload, callers in plan:
                    sample = await measure(client, load, workload, callers, seconds)
                    samples.append(sample)
                    rate = f"{sample.ops_per_s:,.0f} operations per second"
                    output.note(f"{workload}, {output.count_text(callers, 'caller')}: {rate}")
        finally:
            if connect is not None:
                await clear(client, load, max((callers for workload, callers in plan if workload == CAS), default=0))
    return samples


def _show(samples: list[Sample]) -> None:
    rows: dict[tuple[str, int], list[Sample]] = {}
    for sample in samples:
        rows.setdefault((sample.workload, sample.callers), []).append(sample)
    output.table(
        [
            "workload",
            "callers",
            "ops/s",
            "p50 ms",
            "p99 ms",
            "p99.9 ms",
            "errors",
            "CPU us/op: client",
            "nodes",
            "RSS MiB",
        ],
        [
            [
                workload,
                str(callers),
                f"{median(sample.ops_per_s for sample in found):,.0f}",
                f"{median(sample.p50_ms for sample in found):.2f}",
                f"{median(sample.p99_ms for sample in found):.2f}",
                f"{median(sample.p999_ms for sample in found):.2f}",
                str(sum(sum(sample.errors.values()) for sample in found)),
                f"{median(sample.client_cpu_us_per_op for sample in found):.1f}",
                " ".join(
                    f"{median(sample.nodes[name].cpu_us_per_op for sample in found if name in sample.nodes):.1f}"
                    for name in sorted(found[-1].nodes)
                ),
                " ".join(f"{found[-1].nodes[name].rss_mib:.0f}" for name in sorted(found[-1].nodes)),
            ]
            for (workload, callers), found in rows.items()
        ],
    )

"""`agi-dht demo`: stores real data on three node processes while killing one of them."""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
import sysconfig
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import click

from agi.core.dht import system
from agi.core.dht.cli import output
from agi.core.dht.cli.connection import json_option
from agi.core.dht.cli.progress import ProgressBar
from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError
from agi.core.dht.local import LocalCluster
from agi.core.dht.runtime.tasks import until_sigterm
from agi.core.dht.security.dns_and_env_names import IDENTITY_VARIABLE

PREFIX = "file:"
CALLERS = 32
PAGE_KEYS = 200
KILL_TIMEOUT_S = 300.0
TTL_S = 1.0
TTL_TIMEOUT_S = 10.0
CALL_TIMEOUT_S = 15.0
"""The timeout per call. It is generous so that a busy machine slows the demo down instead of failing it."""


class DemoFailed(DHTError):
    """The demo could not read back what it stored."""


@click.command()
@json_option
def demo() -> None:
    """Start three nodes, store the standard library, kill a node, read everything back.

    Each `.py` file in this Python's standard library is stored under one key. Halfway through, one node is killed with
    SIGKILL. Writes continue at QUORUM, and the node is restarted. Every file is then read back and checked against its
    SHA-256. The exit code is 0 only if all match. The demo cleans up after itself.
    """
    os.environ.pop(IDENTITY_VARIABLE, None)  # The demo's nodes would refuse it.
    directory = Path(tempfile.mkdtemp(prefix="agi-dht-demo-"))
    try:
        report = system.run(until_sigterm(_run(directory)))
    except asyncio.CancelledError:
        raise DemoFailed("the demo was stopped by SIGTERM before it finished") from None
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    if output.as_json():
        output.document(report)


async def _run(directory: Path) -> dict[str, object]:
    files = list(_library())
    total = sum(path.stat().st_size for _, path in files)
    empty = sum(not path.stat().st_size for _, path in files)
    output.note(f"{len(files)} files of the standard library, {output.size_text(total)}, {empty} of them empty")
    began = time.monotonic()
    async with LocalCluster(3, directory) as cluster:
        output.note(f"three nodes on {', '.join(cluster.addresses)}: RocksDB, 3 replicas, quorums of 2")
        # These writes are idempotent, so it is safe to retry after an unknown outcome.
        async with DHTClient(timeout=CALL_TIMEOUT_S, retry_unknown=True) as client:
            await client.connect(cluster.addresses)
            report = await _main_job(cluster, client, files, total)
    report["seconds"] = round(time.monotonic() - began, 1)
    output.note(f"all {len(files)} files came back byte for byte, in {report['seconds']} s; nothing is left behind")
    return report


async def _store_and_kill(
    cluster: LocalCluster, client: DHTClient, files: list[tuple[str, Path]]
) -> tuple[dict[str, bytes], float, float]:
    """Stores the files, and kills a node halfway through. Returns the files' checksums, and the seconds spent before
    and after the kill."""
    sums: dict[str, bytes] = {}

    async def store(item: tuple[str, Path]) -> None:
        key, path = item
        value = path.read_bytes()
        await client.put(key, value)
        sums[key] = hashlib.sha256(value).digest()

    with ProgressBar("stored", len(files)) as progress:

        async def kill_halfway() -> float:
            async with asyncio.timeout(KILL_TIMEOUT_S):
                while len(sums) < len(files) // 2:  # noqa: ASYNC110  # polling keeps the writers running
                    await asyncio.sleep(0)
            victim = cluster.node(2).process.pid
            await cluster.kill(2)
            progress.note(f"n2 (process {victim}) got SIGKILL at file {len(sums)}; writes continue")
            return time.perf_counter()

        started = time.perf_counter()
        killer = asyncio.create_task(kill_halfway())
        store_s = await _each(files, store, progress)
        first_s = await killer - started
    return sums, first_s, store_s - first_s


async def _compare(client: DHTClient, files: list[tuple[str, Path]], sums: dict[str, bytes]) -> float:
    """Reads every file back, and returns the seconds that it took. Raises DemoFailed if any differs."""
    wrong: list[str] = []

    async def compare(item: tuple[str, Path]) -> None:
        value = await client.get(item[0])
        if value is None or hashlib.sha256(value).digest() != sums[item[0]]:
            wrong.append(item[0])

    with ProgressBar("compared", len(files)) as progress:
        read_s = await _each(files, compare, progress)
    if wrong:
        raise DemoFailed(f"{len(wrong)} files differ from what was stored, such as {wrong[0]}")
    return read_s


async def _main_job(
    cluster: LocalCluster, client: DHTClient, files: list[tuple[str, Path]], total: int
) -> dict[str, object]:
    sums, first_s, second_s = await _store_and_kill(cluster, client, files)
    half = len(files) // 2
    missed = len(files) - half
    back = time.monotonic()
    await cluster.start_node(2)
    await cluster.wait_ready()
    output.note(f"n2 is back after {time.monotonic() - back:.1f} s and has missed about {missed} files")
    read_s = await _compare(client, files, sums)
    pages, scan_s = await _scan(client, sums)
    ttl_s = await _expire(client)
    stats = await client.stats()
    repaired = sum(node["read_repairs"] for node in stats.values())
    rates = {
        "stored": (half, first_s),
        "stored with a node down": (missed, second_s),
        "read and compared": (len(files), read_s),
        "scanned": (len(files), scan_s),
    }
    for what, (count, seconds) in rates.items():
        mib = total / len(files) * count / seconds / (1 << 20)
        output.note(f"  {what:<24} {count:>5} files in {seconds:5.2f} s: {count / seconds:7.0f}/s, {mib:6.1f} MiB/s")
    output.note(f"  {pages} pages of {PAGE_KEYS} keys in order; read repair restored {repaired} files on n2")
    output.note(f"  a key with a TTL of {TTL_S:g} s expired after {ttl_s:.2f} s")
    return {
        "files": len(files),
        "bytes": total,
        "matched": len(files),
        "per_second": {what: round(count / seconds, 1) for what, (count, seconds) in rates.items()},
        "pages": pages,
        "read_repairs": repaired,
        "ttl_seconds": round(ttl_s, 2),
    }


def _library() -> Iterator[tuple[str, Path]]:
    """Yields (key to store it under, path) for every `.py` file of Python's standard library, in a fixed order."""
    root = Path(sysconfig.get_path("stdlib"))
    for directory, directories, names in os.walk(root):
        directories[:] = sorted(set(directories) - {"site-packages", "dist-packages", "__pycache__"})
        for name in sorted(names):
            path = Path(directory, name)
            if path.suffix == ".py" and path.is_file():
                yield PREFIX + path.relative_to(root).as_posix(), path


async def _each(
    items: list[tuple[str, Path]], work: Callable[[tuple[str, Path]], Awaitable[None]], progress: ProgressBar
) -> float:
    """Runs `work` on every item with CALLERS concurrent tasks. Returns the elapsed seconds."""
    started = time.perf_counter()
    left = iter(items)

    async def caller() -> None:
        for item in left:
            await work(item)
            progress.advance(1)

    async with asyncio.TaskGroup() as group:
        for _ in range(CALLERS):
            group.create_task(caller())
    return time.perf_counter() - started


async def _scan(client: DHTClient, sums: dict[str, bytes]) -> tuple[int, float]:
    """Scans the keys of all files that the demo stored, and raises DemoFailed if any is missing or out of order.
    Returns the number of scan pages and the elapsed seconds."""
    started = time.perf_counter()
    keys = [key async for key, _ in client.iterate(PREFIX, page_size=PAGE_KEYS)]
    if keys != sorted(sums, key=str.encode):
        raise DemoFailed(f"a scan found {len(keys)} of {len(sums)} keys, or not in order")
    return -(-len(keys) // PAGE_KEYS), time.perf_counter() - started


async def _expire(client: DHTClient) -> float:
    """Stores a key with a TTL, and returns the seconds until it expired."""
    started = time.perf_counter()
    await client.put("demo:ttl", b"soon gone", ttl_seconds=TTL_S)
    if await client.get("demo:ttl") != b"soon gone":
        raise DemoFailed("a key expired before its TTL")
    async with asyncio.timeout(TTL_TIMEOUT_S):
        while await client.get("demo:ttl") is not None:  # noqa: ASYNC110  # polling is the demonstration
            await asyncio.sleep(0.01)
    return time.perf_counter() - started

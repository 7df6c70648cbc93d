"""Starts the single Redis server that several benchmarks compare with. Like our nodes, it syncs each write."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from bench.peers.processes import Servers, free_ports
from bench.peers.systems.redis import spawn


@contextmanager
def redis_server(*options: str, program: str = "redis-server") -> Iterator[tuple[int, int]]:
    """Yields the port and the pid of a server that accepts connections. Raises PeerFailed."""
    (port,) = free_ports(1)
    runner = asyncio.Runner()
    # The caller's thread may be running an event loop already.
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(1) as thread:
        servers = Servers(Path(directory))
        try:
            thread.submit(runner.run, spawn(servers, "redis", port, "always", *options, server=program)).result()
            thread.submit(runner.run, servers.listening("redis", port)).result()
            yield port, servers.pids[0]
        finally:
            thread.submit(runner.run, servers.stop()).result()
            thread.submit(runner.close).result()

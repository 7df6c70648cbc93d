"""Runs MinIO on loopback, as the S3 that the file system is compared with."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import fsspec
from bench.peers.processes import HOST, START_TIMEOUT_S, Servers, free_ports

BUCKET = "bucket"


class Minio(NamedTuple):
    """A running server with one bucket. `options` are the storage options of s3fs."""

    options: dict[str, Any]
    pids: tuple[int, ...]


@contextlib.contextmanager
def running(directory: Path, program: str = "minio") -> Iterator[Minio]:
    """Starts a server in an existing directory. Neither it nor its clients contact any other host."""
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    (port,) = free_ports(1)
    key = "tester"
    secret = secrets.token_hex(16)
    environment = {"MINIO_ROOT_USER": key, "MINIO_ROOT_PASSWORD": secret}
    environment |= dict.fromkeys(("MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"), "off")
    arguments = "server", "--quiet", "--address", f"{HOST}:{port}", "--certs-dir", "certs", "data"
    options: dict[str, Any] = {"endpoint_url": f"http://{HOST}:{port}", "key": key, "secret": secret}
    options |= {"client_kwargs": {"region_name": "us-east-1"}, "config_kwargs": {"proxies": {}}}
    servers = Servers(directory)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        try:
            runner.run(servers.spawn("minio", program, *arguments, env=environment))
            runner.run(servers.listening("minio", port))
            runner.run(_make_bucket(options))
            yield Minio(options, servers.pids)
        finally:
            runner.run(servers.stop())


async def _make_bucket(options: dict[str, Any]) -> None:
    """MinIO accepts connections before it has formatted its disk."""
    until = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            await asyncio.to_thread(fsspec.filesystem("s3", **options).mkdir, BUCKET)
        except OSError:
            if time.monotonic() > until:
                raise
            await asyncio.sleep(0.2)
        else:
            return

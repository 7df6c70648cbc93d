"""Real clusters for the CLI tests, and helpers that run a command in-process or as a subprocess."""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import msgspec
import pytest
from waiting import HANG_S, blocking_until

from agi.core.dht import DHTClient, cli
from agi.core.dht.local import LocalCluster

WAIT_S = HANG_S


class Background:
    """An event loop in a thread, for clusters that several tests use."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="cluster-loop")
        self._thread.start()

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(WAIT_S)

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(WAIT_S)
        self._loop.close()


class Started(NamedTuple):
    cluster: LocalCluster
    run: Callable[[Coroutine[Any, Any, Any]], Any]

    @property
    def connect(self) -> str:
        return ",".join(self.cluster.addresses)


async def _all_connected(cluster: LocalCluster) -> bool:
    """A node is ready once it has peers for quorums. These tests need all of its peers."""
    async with DHTClient() as client:
        await client.connect(cluster.addresses)
        states = (await client.status()).values()
    peers = [peer for state in states for peer in state.get("peers", {}).values()]
    return len(peers) == len(cluster.nodes) * (len(cluster.nodes) - 1) and all(peer["connected"] for peer in peers)


@contextlib.contextmanager
def local_cluster(
    count: int, folder: Path, *, start: int | None = None, per_node: Mapping[int, Mapping[str, str]] | None = None
) -> Iterator[Started]:
    """Creates in-memory nodes. If `start` is given, starts only that many and does not wait for readiness."""
    background = Background()
    try:

        async def begin() -> LocalCluster:
            cluster = LocalCluster(count, folder, storage="memory", per_node=per_node)
            if start is None:
                return await cluster.__aenter__()
            for i in range(start):
                await cluster.start_node(i)
            return cluster

        cluster = background.run(begin())
        try:
            if start is None:
                blocking_until(lambda: background.run(_all_connected(cluster)))
            yield Started(cluster, background.run)
        finally:
            background.run(cluster.stop())
    finally:
        background.close()


@pytest.fixture(scope="package")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Started]:
    """A shared three-node cluster that tests must not disrupt. Each test uses its own keys."""
    settings = {"observability.slow_request_ms": "60000"}  # A busy machine must not add to the list of slow requests.
    with local_cluster(3, tmp_path_factory.mktemp("nodes"), per_node=dict.fromkeys(range(3), settings)) as started:
        yield started


class Run(NamedTuple):
    code: int
    out: bytes
    err: str

    @property
    def text(self) -> str:
        return self.out.decode()

    @property
    def json(self) -> Any:
        return msgspec.json.decode(self.out)

    @property
    def lines(self) -> list[Any]:
        return [msgspec.json.decode(line) for line in self.out.splitlines()]


class Runner(Protocol):
    def __call__(self, *arguments: str, stdin: bytes | None = None) -> Run: ...


@pytest.fixture
def run_cli(capsysbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch) -> Runner:
    """Runs a command in this process. Without `stdin`, stdin is a terminal."""
    for name in [name for name in os.environ if name.startswith("DHT_")]:
        monkeypatch.delenv(name)

    def run(*arguments: str, stdin: bytes | None = None) -> Run:
        given = io.TextIOWrapper(io.BytesIO(stdin or b""))
        if stdin is None:
            monkeypatch.setattr(given, "isatty", lambda: True)
        monkeypatch.setattr(sys, "stdin", given)
        capsysbinary.readouterr()
        code = cli.main(list(arguments))
        out, err = capsysbinary.readouterr()
        return Run(code, out, err.decode())

    return run


@pytest.fixture
def dht(cluster: Started, run_cli: Runner, monkeypatch: pytest.MonkeyPatch) -> Runner:
    """Returns `run_cli` with the cluster's address in the environment."""
    monkeypatch.setenv("AGI_DHT_CONNECT", cluster.connect)
    return run_cli


def command(*arguments: str | bytes) -> list[str | bytes]:
    return [sys.executable, "-m", "agi.core.dht.cli", *arguments]


def unmeasured(connect: str) -> dict[str, str]:
    """Returns an environment with coverage disabled. A signal could leave coverage's lock held forever, and its files
    would count against a test's resource limits."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("COVERAGE_")}
    return {**environment, "AGI_DHT_CONNECT": connect}


def process(connect: str, *arguments: str | bytes, stdin: bytes = b"") -> Run:
    """Runs a command as a subprocess."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("DHT_")}
    done = subprocess.run(
        command(*arguments),
        input=stdin,
        capture_output=True,
        timeout=WAIT_S,
        env={**environment, "AGI_DHT_CONNECT": connect},
    )
    return Run(done.returncode, done.stdout, done.stderr.decode())


class Helpers(NamedTuple):
    local_cluster: Any
    process: Callable[..., Run]
    command: Callable[..., list[str | bytes]]
    until: Callable[..., Any]
    unmeasured: Callable[[str], dict[str, str]]


@pytest.fixture(scope="session")
def helpers() -> Helpers:
    return Helpers(local_cluster, process, command, blocking_until, unmeasured)

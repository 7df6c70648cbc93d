"""Real nodes for the framework tests."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import uuid

import pytest
from temporary_home import use_temporary_home

from agi.core.dht import SyncDHTClient
from agi.core.dht.local import LocalCluster

use_temporary_home()


@pytest.fixture(autouse=True)
def _time_for_programs(monkeypatch):
    """Extends the limits that only end a program that hangs. Models are slow when other tests share the processors."""
    run = subprocess.run

    def patient(*command, timeout=None, **options):
        return run(*command, timeout=timeout if timeout is None or timeout < 60 else max(timeout, 280), **options)

    monkeypatch.setattr(subprocess, "run", patient)


@pytest.fixture(scope="session")
def nodes(tmp_path_factory):
    """The address of a running cluster."""
    runner = asyncio.Runner()
    settings = {"network.timeout_ms": "20000"}  # Importing a framework or collecting its garbage can take seconds.
    cluster = LocalCluster(3, tmp_path_factory.mktemp("nodes"), storage="memory", settings=settings)
    runner.run(cluster.__aenter__())
    yield cluster.addresses[0]
    runner.run(cluster.stop())
    runner.close()


@pytest.fixture(scope="session")
def client(nodes):
    """One client for threads and event loops."""
    with SyncDHTClient() as client:
        client.connect(nodes)
        yield client


@pytest.fixture
def prefix() -> str:
    """A key prefix that no other test uses."""
    return f"{uuid.uuid4().hex}:"


def pytest_runtest_setup() -> None:
    """Makes Ctrl-C work in each test, because a shell starts background jobs with SIGINT ignored."""
    signal.signal(signal.SIGINT, signal.default_int_handler)

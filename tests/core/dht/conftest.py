"""Fixtures shared by several test files."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator, Iterator, Mapping

import pytest
from cluster import ThreadedCluster
from still_time import REAL_TIME, StillLoop

import agi.core.dht.node.grpc  # noqa: F401  # It configures gRPC, which tests import before they start a node.

WHOLE_PROGRAMS = {"benchmarks", "cli", "end_to_end", "integrations", "local_mode", "upgrades"}
"""The directories whose tests run beside real processes, and so use the ordinary event loop."""


@pytest.fixture
def hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shortens the intervals at which nodes poll, report and retry during a membership change. The defaults are far
    longer than any in-memory reply takes."""
    monkeypatch.setattr("agi.core.dht.membership.changes.STEP_S", 0.05)
    monkeypatch.setattr("agi.core.dht.membership.joins.QUIET_S", 0.05)
    monkeypatch.setattr("agi.core.dht.membership.epochs.EXCHANGE_S", 0.2)
    monkeypatch.setattr("agi.core.dht.membership.migration.REPLY_TIMEOUT_S", 0.3)
    monkeypatch.setattr("agi.core.dht.membership.migration.RETRY_MAX_S", 0.2)


@pytest.fixture
def two_phases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes transactions commit in two phases even if their keys have the same replicas, unless there is only one."""
    monkeypatch.setattr("agi.core.dht.transactions.attempt.LINKED_KEYS_MAX", 0)


@pytest.fixture(scope="module")
def nodes() -> Iterator[ThreadedCluster]:
    """An in-memory cluster for synchronous clients."""
    cluster = ThreadedCluster()
    yield cluster
    cluster.stop()


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Uses a loop with virtual time, which does not advance while code runs. Tests of real processes use real
    clocks."""
    return {"asyncio": asyncio.new_event_loop} if runs_whole_programs(item) else {"still": StillLoop}


def runs_whole_programs(item: pytest.Item) -> bool:
    parts = item.path.relative_to(item.config.rootpath).parts  # The checkout's own path may contain these names.
    return not WHOLE_PROGRAMS.isdisjoint(parts)


def pytest_itemcollected(item: pytest.Item) -> None:
    if runs_whole_programs(item) or "nodes" in getattr(item, "fixturenames", ()):
        item.add_marker("real_time")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    REAL_TIME.is_allowed = item.get_closest_marker("real_time") is not None
    REAL_TIME.unmarked_uses.clear()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown() -> Generator[None, None, None]:
    """Fails a test whose loop needed the real clock although the test is not marked."""
    yield
    if REAL_TIME.unmarked_uses:
        reason = REAL_TIME.unmarked_uses[0]
        pytest.fail(f"a test must run in virtual time or be marked `real_time`; {reason}", pytrace=False)

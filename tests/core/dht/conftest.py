"""Fixtures shared by several test files."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping

import pytest
from cluster import ThreadedCluster
from still_time import StillLoop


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
    parts = item.path.relative_to(config.rootpath).parts  # The checkout's own path may contain these names.
    whole = {"benchmarks", "cli", "end_to_end", "integrations", "local_mode", "upgrades"} & set(parts)
    return {"asyncio": asyncio.new_event_loop} if whole else {"still": StillLoop}

"""A cluster that speaks the Redis protocol."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry
from temporary_home import use_temporary_home

from agi.core.dht.local import ClusterOfThreads, LocalCluster

SETTINGS = {"redis.port": "0", "redis.flush": "true", "health.preset": "local"}
PATIENT = Retry(ConstantBackoff(0.1), 100)

use_temporary_home()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--backlog", type=float, default=0, help="run the backlog tests at this fraction of their size")


def port_of(cluster: ClusterOfThreads, i: int) -> int:
    """Returns the Redis port of a node that accepts connections."""
    number: int = cluster._cluster.node(i).announced["redis_port"]
    redis.Redis(port=number, retry=PATIENT).ping()
    return number


@pytest.fixture(scope="session")
def port() -> Iterator[int]:
    with LocalCluster(1, storage="memory", settings={**SETTINGS, "replication.factor": "1"}) as cluster:
        yield port_of(cluster, 0)


@pytest.fixture
def client(port: int) -> Iterator[redis.Redis]:
    """A client of an empty database."""
    with redis.Redis(port=port, db=5) as client:
        client.flushdb()
        yield client

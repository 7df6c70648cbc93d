"""Rate limits through the blocking client."""

from __future__ import annotations

import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import ThreadedCluster
from waiting import HANG_S, NEVER_S, blocking_until

from agi.core.dht import ClientClosed, InvalidRequest, RateLimited, SyncDHTClient

pytestmark = pytest.mark.real_time


@pytest.fixture
def blocking():
    nodes = ThreadedCluster(1)
    with SyncDHTClient(timeout=HANG_S) as client:
        client.connect(nodes.cluster.addresses)
        yield client
    nodes.stop()


def test_threads_share_the_rate(blocking):
    limit = blocking.rate_limit("r", per_second=100)
    began = time.monotonic()
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: limit.reserve(), range(21)))
    assert time.monotonic() - began >= 0.19


def test_a_block_corrects_its_amount_once(blocking):
    limit = blocking.rate_limit("r", per_minute=0.01, burst=10)
    with limit.reserve(10) as use:
        use.amount = 4
    with pytest.raises(InvalidRequest, match="only once"), use:
        pass
    with pytest.raises(RateLimited):
        limit.reserve(7, timeout=0)
    limit.reserve(6, timeout=0)


def test_closing_the_client_ends_a_wait(blocking):
    limit = blocking.rate_limit("r", per_second=1)
    limit.pause(NEVER_S)
    paused = blocking.get("rate-limit:r")
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(limit.reserve)
        blocking_until(lambda: blocking.get("rate-limit:r") != paused)
        blocking.close()
        assert isinstance(waiting.exception(HANG_S), ClientClosed)


@pytest.mark.heavy
@pytest.mark.posix
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_shares_its_parents_limit(tmp_path):
    with SyncDHTClient.open(tmp_path / "state", timeout=HANG_S) as client:
        limit = client.rate_limit("r", per_minute=0.01, burst=10)
        limit.reserve(3)
        if (child := os.fork()) == 0:
            try:
                with limit.reserve(1) as use:
                    use.amount = 4
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        limit.reserve(3, timeout=0)
        with pytest.raises(RateLimited):
            limit.reserve(1, timeout=0)

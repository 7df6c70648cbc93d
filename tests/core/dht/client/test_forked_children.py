"""What a forked child inherits of its parent's locks and transactions."""

from __future__ import annotations

import os
import time
import warnings
from collections.abc import Callable, Iterator

import pytest
from cluster import ThreadedCluster

from agi.core.dht import ClientClosed, SyncDHTClient

pytestmark = pytest.mark.posix


@pytest.fixture(scope="module")
def client() -> Iterator[SyncDHTClient]:
    nodes = ThreadedCluster(1)
    with SyncDHTClient() as client:
        client.connect(nodes.cluster.addresses)
        yield client
    nodes.stop()


def succeeds_in_a_child(check: Callable[[], object]) -> bool:
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # This process has threads.
        child = os.fork()
    if not child:
        code = 1
        try:
            check()
            code = 0
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def test_a_child_never_holds_its_parents_lock_but_may_use_the_fence(client: SyncDHTClient) -> None:
    def check() -> None:
        assert not lock.held
        with pytest.raises(ClientClosed, match="forked"):
            lock.check()
        lock._inner._deadline = time.monotonic() - 1e9  # The child sees none of the parent's renewals.
        client.put("k", b"child", fence=lock, timeout=20)

    with client.lock("l", ttl=60) as lock:
        assert succeeds_in_a_child(check) and lock.held
    assert client.get("k") == b"child"


def test_a_child_forked_inside_a_transaction_runs_its_own(client: SyncDHTClient) -> None:
    def in_child() -> None:
        client.transact(lambda tx: tx.put("own", b"1"), timeout=20)

    assert client.transact(lambda tx: succeeds_in_a_child(in_child), timeout=30)
    assert client.get("own") == b"1"

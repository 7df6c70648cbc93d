"""Locks in the synchronous client."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest
from cluster import ThreadedCluster
from coordinator.locks_support import Clock
from waiting import HANG_S, NEVER_S

from agi.core.dht import Fence, FenceRejected, InvalidRequest, InvalidTTL, LockHeld, LockLost
from agi.core.dht.runtime.signal_handlers import Wakeup


@pytest.fixture(scope="module")
def nodes() -> Iterator[ThreadedCluster]:
    cluster = ThreadedCluster()
    yield cluster
    cluster.stop()


def test_blocking_lock_excludes_other_clients_and_provides_a_fence(nodes: ThreadedCluster) -> None:
    with nodes.client() as client, nodes.client() as other:
        with client.lock("s", ttl=10) as lock:
            assert lock.held
            assert lock.fence == Fence("s", lock.token)
            lock.check()
            client.put("k", b"1", fence=lock)
            assert other.try_lock("s") is None
            with pytest.raises(LockHeld), other.lock("s", timeout=0.2):
                raise AssertionError("it is held")
            status = other.lock_status("s")
            assert status is not None
            assert status.token == lock.token
        second = other.try_lock("s")
        assert second is not None
        assert second.token > lock.token
        other.put("k", b"2", fence=second)
        with pytest.raises(FenceRejected):
            client.put("k", b"late", fence=lock)
        with second:
            second.check()
            with pytest.raises(InvalidRequest, match="already entered"), second:
                raise AssertionError
            second.check()
        with pytest.raises(InvalidRequest):
            second.release()
        with pytest.raises(InvalidTTL):
            client.lock("s", ttl=0)


def test_thread_gets_lock_lost_at_its_next_check(nodes: ThreadedCluster) -> None:
    clock = Clock()
    with nodes.client(clock=clock) as client:
        with pytest.raises(LockLost), client.lock("t", ttl=30) as lock:
            clock.slept_s += 30
            assert not lock.held
        with pytest.raises(LockLost), client.lock("u", ttl=30) as lock:
            clock.slept_s += 30
            with pytest.raises(LockLost):
                lock.check()
        with pytest.raises(ValueError, match="mine"), client.lock("v", ttl=30):
            clock.slept_s += 30
            raise ValueError("mine")
        with pytest.raises(LockLost), client.lock("w", ttl=30):
            client.close()


def test_an_interrupt_at_the_end_of_a_block_leaves_no_lock_behind(
    nodes: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client's thread is busy, so it sees the end of the block and the interrupt together."""

    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    busy = threading.Event()
    with nodes.client() as client, nodes.client() as other:
        try:
            with pytest.raises(KeyboardInterrupt), monkeypatch.context() as patch, client.lock("x", ttl=NEVER_S):
                assert client._loop is not None
                client._loop._loop.call_soon_threadsafe(busy.wait, HANG_S)
                patch.setattr(Wakeup, "wait", interrupted)
        finally:
            busy.set()
        with other.lock("x", timeout=HANG_S) as lock:
            lock.check()

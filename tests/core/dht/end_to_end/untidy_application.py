"""An application's tests that leave all kinds of state behind. test_pytest_plugin.py runs them in this order."""

from __future__ import annotations

import asyncio
import threading

import pytest

from agi.core.dht import DHTClient, Fence, SyncDHTClient

PROCESSES = []


@pytest.fixture(scope="session")
def lasting(dht_cluster):
    return dht_cluster.client(timeout=30.0)


@pytest.fixture
def client(dht_cluster, lasting):
    """A client of a cluster that has been checked for leftovers."""
    assert len(dht_cluster.addresses) == 3
    PROCESSES.append(dht_cluster._cluster.node(0))
    assert list(lasting.iterate_keys(consistency="all")) == []
    return dht_cluster.client(timeout=30.0)


@pytest.mark.parametrize("turn", [1, 2])
def test_features(client, turn):
    jobs = client.queue("jobs")
    done = []
    jobs.add(b"%d" % turn)
    jobs.work(done.append, idle=0)
    assert len(done) == 1
    jobs.add(b"left over")
    assert client.try_lock("held", ttl=600) is not None
    assert client.incr("count") == 1
    client.put("large", bytes(9 << 20))
    documents = client.collection("docs:", dims=turn + 1)
    documents.put(f"d{turn}", vector=[1.0] * (turn + 1))
    assert [hit.key for hit in documents.search([1.0] * (turn + 1))] == [f"d{turn}"]


def test_an_asyncio_client(client, dht_cluster):
    async def application():
        async with DHTClient(timeout=30.0) as own:
            await own.connect(dht_cluster.addresses)
            await own.put("user:1", b"ann")

    asyncio.run(application())


def test_a_closed_client(client, dht_client):
    with dht_client:
        dht_client.put("user:2", b"bob", timeout=30)


def test_keys_alone_need_no_restart(client):
    assert len(set(PROCESSES)) < len(PROCESSES)  # A very slow machine may cause some.


def test_a_fence(client):
    with client.lock("one", ttl=60) as lock:
        client.put("report", b"1", fence=lock)
        client.delete("report")


def test_another_fence(client):
    client.put("report", b"2", fence=Fence("two", 7))


def test_a_killed_node(client, dht_cluster):
    client.put("report", b"3", fence=Fence("three", 1))
    dht_cluster.kill(0)


def test_a_paused_node(client, dht_cluster):
    dht_cluster.pause(1)


def test_twice_the_nodes(client, lasting, dht_cluster):
    assert [dht_cluster.add_node() for _ in range(3)] == [3, 4, 5]
    while len(lasting.topology()["members"]) < 6:
        threading.Event().wait(0.1)


class TestWithData:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def data(dht_cluster):
        with dht_cluster.client(timeout=30.0) as loader:
            loader.put("loaded", b"once")

    @pytest.mark.parametrize("turn", [1, 2])
    def test_the_data_of_a_wider_fixture_stays(self, lasting, turn):
        assert lasting.scan() == [("loaded", b"once")]


def test_the_data_ends_with_its_fixture(client):
    client.put("plain", b"1")


def test_a_cluster_that_is_requested_late(request):
    with SyncDHTClient(timeout=30.0) as own:
        own.connect(request.getfixturevalue("dht_cluster").addresses)
        assert own.get("plain") is None
        own.put("plain", b"2")


@pytest.fixture(scope="module")
def indirect(request):
    return request.getfixturevalue("dht_cluster").client(timeout=30.0)


@pytest.mark.parametrize("turn", [1, 2, 3])
def test_a_wider_fixture_that_requests_the_cluster_late(indirect, turn):
    assert indirect.incr("turns") == 1


def test_nothing_is_left(client):
    assert client.scan() == []

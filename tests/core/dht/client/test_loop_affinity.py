"""A client belongs to one process, thread and event loop, and raises a helpful error anywhere else. An unclosed client
causes a warning but leaks nothing."""

from __future__ import annotations

import asyncio
import copy
import gc
import os
import pickle
import threading
import warnings
from collections.abc import Callable
from typing import Any

import pytest
from cluster import LOST, WAIT_S, Cluster, ThreadedCluster
from waiting import HANG_S, until

from agi.core.dht import ClientClosed, DHTClient, InvalidRequest, MemberStatus, SyncDHTClient, TimedOut
from agi.core.dht.protocol.wire.messages import GetReply, ReplicaReadReply
from agi.core.dht.transport.native import NativeTransport

CALLS: dict[str, Callable[[DHTClient], Any]] = {
    "get": lambda c: c.get("k"),
    "put": lambda c: c.put("k", b"2"),
    "put at a level": lambda c: c.put("k", b"2", consistency="ALL"),
    "large put": lambda c: c.put("k", b"2" * 200_000),
    "delete": lambda c: c.delete("k"),
    "put_many": lambda c: c.put_many({"k": b"2"}),
    "incr": lambda c: c.incr("n"),
    "scan": lambda c: c.scan(),
    "lock": lambda c: c.try_lock("l"),
    "topology": lambda c: c.topology(),
    "connect": lambda c: c.connect(["n0:7000"]),
}


@pytest.mark.real_time
async def test_call_from_another_event_loop_raises_and_leaves_the_client_usable() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", b"1")
        errors: list[InvalidRequest] = []

        async def ask() -> None:
            for call in CALLS.values():
                with pytest.raises(InvalidRequest, match="another event loop") as caught:
                    await call(client)
                errors.append(caught.value)

        # A batch of the client's own loop is open, and the others must not join it.
        own = asyncio.create_task(client.get("k"))
        await asyncio.sleep(0)
        thread = threading.Thread(target=lambda: asyncio.run(ask(), debug=True))
        thread.start()
        thread.join(HANG_S)
        assert len(errors) == len(CALLS)
        assert await own == b"1"
        assert await client.get("k") == b"1"
        assert await client.put("k", b"3")


@pytest.mark.real_time
def test_client_is_closed_when_its_event_loop_ends() -> None:
    nodes = ThreadedCluster(1)
    try:
        client = DHTClient(seed_transport=NativeTransport(), data_transport=NativeTransport())
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", ResourceWarning)  # asyncio warns about the links that were left open.
            asyncio.run(client.connect(nodes.cluster.addresses))

            async def ask(client: DHTClient) -> None:
                for call in CALLS.values():
                    with pytest.raises(ClientClosed, match=r"asyncio\.run"):
                        await call(client)
                await client.close()
                with pytest.raises(ClientClosed, match="is closed"):
                    await client.get("k")

            asyncio.run(ask(client))
            del client
            gc.collect()
    finally:
        nodes.stop()


@pytest.mark.real_time
def test_event_loop_may_move_to_another_thread() -> None:
    nodes = ThreadedCluster(1)
    loop = asyncio.new_event_loop()
    client = DHTClient(seed_transport=NativeTransport(), data_transport=NativeTransport())
    try:
        loop.run_until_complete(client.connect(nodes.cluster.addresses))
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        for call in (client.put("k", b"1"), client.get("k"), client.incr("n"), client.close()):
            asyncio.run_coroutine_threadsafe(call, loop).result(HANG_S)
        loop.call_soon_threadsafe(loop.stop)
        thread.join(HANG_S)
    finally:
        loop.close()
        nodes.stop()


@pytest.mark.real_time
@pytest.mark.posix
def test_calls_in_a_forked_child_raise() -> None:
    nodes = ThreadedCluster(1)

    async def in_parent() -> None:
        client = DHTClient(seed_transport=NativeTransport(), data_transport=NativeTransport())
        await client.connect(nodes.cluster.addresses)
        await client.put("k", b"1")
        child = os.fork()
        if not child:
            code = 1
            try:
                for call in CALLS.values():
                    with pytest.raises(ClientClosed, match="after a fork"):
                        call(client).send(None)
                with pytest.raises(StopIteration):
                    client.close().send(None)
                code = 0
            finally:
                os._exit(code)
        _, status = await asyncio.to_thread(os.waitpid, child, 0)
        assert os.waitstatus_to_exitcode(status) == 0
        assert await client.get("k") == b"1"
        await client.close()

    try:
        asyncio.run(in_parent())
    finally:
        nodes.stop()


@pytest.mark.real_time
def test_a_copy_of_a_blocking_client_connects_to_the_same_cluster() -> None:
    nodes = ThreadedCluster(1)
    try:
        with SyncDHTClient.open(",".join(nodes.cluster.addresses), once=iter(["a"])) as client:
            client.put("k", b"1")
            for other in (pickle.loads(pickle.dumps(client)), copy.copy(client), copy.deepcopy(client)):
                with other:
                    assert other.get("k") == b"1"
            assert client.get("k") == b"1"
        with pytest.raises(ClientClosed):
            copy.copy(client).get("k")
    finally:
        nodes.stop()


@pytest.mark.real_time
def test_locks_and_clients_with_a_custom_transport_cannot_be_pickled_or_copied() -> None:
    nodes = ThreadedCluster(1)
    try:
        with nodes.client() as client:
            lock = client.try_lock("l")
            for thing, advice in [
                (client, "create and connect one there"),
                (client.map("m:"), "create and connect one there"),
                (lock, "`fence`"),
            ]:
                for send in (pickle.dumps, copy.copy, copy.deepcopy):
                    if send is copy.copy and thing not in (client, lock):
                        continue  # A second view of the same client is allowed.
                    with pytest.raises(InvalidRequest, match=advice):
                        send(thing)
            assert lock is not None
            assert pickle.loads(pickle.dumps(lock.fence)) == lock.fence
        with pytest.raises(InvalidRequest, match="create and connect one there"):
            pickle.dumps(DHTClient())
    finally:
        nodes.stop()


async def _make_unanswered_calls(cluster: Cluster, client: DHTClient) -> None:
    """Starts calls that get no reply. The last one is held back behind the others."""
    drop = cluster.rule(lambda src, dst, m: LOST if isinstance(m, ReplicaReadReply | GetReply) else None)
    calls = [asyncio.create_task(client.get("k"))]
    async with asyncio.timeout(WAIT_S):
        while client._core._hold_timer is None:
            await asyncio.sleep(0)
            calls.append(asyncio.create_task(client.get("k")))
    assert {type(error) for error in await asyncio.gather(*calls, return_exceptions=True)} == {TimedOut}
    drop()


async def test_an_unclosed_client_warns_and_leaks_nothing() -> None:
    async with Cluster(3) as cluster:
        kept = await cluster.client()
        tasks = len(asyncio.all_tasks())
        sessions = []
        with pytest.warns(ResourceWarning, match="DHTClient was never closed") as warned:
            for _ in range(3):
                client = await cluster.client()
                await asyncio.gather(client.put("k", b"1"), client.get("k"))
                await client.get("k")
                await _make_unanswered_calls(cluster, client)
                sessions.append(client._core.live())
                cluster._clients.remove(client)
                del client
                await asyncio.sleep(0)  # The loop now releases the errors, whose frames refer to the client.
                gc.collect()
            open_links = [each.dialer._links for each in sessions]
            await until(lambda: len(asyncio.all_tasks()) == tasks and not any(open_links))
        assert len(warned) == 3
        assert all(each.closed for each in sessions)
        assert await kept.get("k") == b"1"


async def test_repeated_connect_and_close_during_connect_raise() -> None:
    async with Cluster(1, factor=1) as cluster:
        transport = cluster._transport("x")
        client = DHTClient(seed_transport=transport, data_transport=transport)
        for call in CALLS:
            if call != "connect":
                with pytest.raises(ClientClosed, match=r"connect\(\) first"):
                    await CALLS[call](client)
        drop = cluster.rule(lambda src, dst, m: LOST if "x" in (src, dst) else None)
        first = asyncio.create_task(client.connect(cluster.addresses))
        await asyncio.sleep(0)
        with pytest.raises(InvalidRequest, match="already connecting"):
            await client.connect(cluster.addresses)
        await client.close()
        with pytest.raises(ClientClosed):
            await first
        drop()
        await client.connect(cluster.addresses)
        with pytest.raises(InvalidRequest, match="already connected"):
            await client.connect(cluster.addresses)
        assert await client.get("k") is None
        await client.close()
        for each in CALLS.values():
            with pytest.raises(ClientClosed, match="is closed"):
                await each(client)


async def test_a_status_callback_keeps_its_client_alive() -> None:
    """An application may keep a reference only to the callback."""
    heard: list[str] = []
    async with Cluster(3) as cluster:
        client = await cluster.client()
        client.on_member_status(lambda name, status: heard.append(f"{name} {MemberStatus(status).name}"))
        cluster._clients.remove(client)
        live = client._core.live()
        del client
        gc.collect()
        await asyncio.sleep(0)
        assert not live.closed
        await live.close()

"""Connections whose clients send long pipelines and read the replies late."""

from __future__ import annotations

import asyncio
import socket
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from cluster import Cluster
from redis_callers import Caller, as_port_client
from structlog.testing import capture_logs
from waiting import HANG_S, until

from agi.core.dht.client.api.base import core_of
from agi.core.dht.errors import DHTError, StorageFull, TimedOut
from agi.core.dht.parts.redis_lists import CHUNK_PREFIX
from agi.core.dht.protocol.access import USER, Principal
from agi.core.dht.redis import connection
from agi.core.dht.redis.auth import Users
from agi.core.dht.redis.commands import transactions
from agi.core.dht.redis.connection import Connection
from agi.core.dht.redis.engine import endpoints
from agi.core.dht.redis.engine.executor import CLIENT_OPTIONS
from agi.core.dht.redis.engine.session import Session
from agi.core.dht.redis.model.item import ONE_KEY
from agi.core.dht.redis.resp.replies import NO_LIST, RedisError
from agi.core.dht.runtime.tasks import cancel_all

VALUE = b"x" * 10_000
COUNT = 500
PAIR = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$%d\r\n%b\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\n" % (len(VALUE), VALUE)
REPLY = b"+OK\r\n$%d\r\n%b\r\n" % (len(VALUE), VALUE)


async def replies_to(caller: Caller, requests: bytes) -> bytes:
    """Sends all requests before it reads the first reply, as redis-py does with a pipeline."""
    loop = asyncio.get_running_loop()
    with socket.socket() as listening, socket.socket() as client:
        for each in (listening, client):  # The OS would otherwise buffer several MB.
            each.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65536)
            each.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        listening.bind(("127.0.0.1", 0))
        client.setblocking(False)
        server = await loop.create_server(lambda: Connection(caller.session.port), sock=listening)
        await loop.sock_connect(client, listening.getsockname())
        async with asyncio.timeout(HANG_S):
            await loop.sock_sendall(client, requests)
            heard = b""
            while part := await loop.sock_recv(client, 1 << 20):
                heard += part
        server.close()
    return heard


@pytest.fixture(autouse=True)
def small_buffers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "WAITING_BYTES_MAX", 500_000)
    monkeypatch.setattr(connection, "SHARED_WAITING_BYTES_MAX", 1_000_000)
    monkeypatch.setattr(connection, "PARSE_BATCH_BYTES", 100_000)


@pytest.mark.real_time
async def test_replies_are_buffered_until_the_whole_pipeline_is_sent() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        assert await replies_to(ask, PAIR * COUNT + b"QUIT\r\n") == REPLY * COUNT + b"+OK\r\n"
        assert not Connection.unread


async def test_reading_pauses_only_while_there_is_no_room() -> None:
    """A client whose write stays blocked would time out, and send its pipeline again."""
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        transport = Mock(get_extra_info=lambda _: None)
        before = Connection.waiting
        port = ask.session.port
        served = Connection(ask.session.port)
        served.connection_made(transport)
        sent = 0
        while not transport.pause_reading.called:
            served.data_received(PAIR if sent != 30 else b"BLPOP l 0\r\n")
            sent += 1
        assert Connection.waiting > connection.SHARED_WAITING_BYTES_MAX
        await until(lambda: len(port.waiters) == 1)
        assert transport.resume_reading.call_count == 1
        assert port.counts["SET"] == 30
        await Caller.beside(ask)("RPUSH l a")
        served.eof_received()
        await until(lambda: transport.close.called)
        assert port.counts["SET"] == sent - 1
        assert Connection.waiting == before
        served.connection_lost(None)


async def test_a_client_that_has_not_logged_in_gets_no_shared_room() -> None:
    async with Cluster(1, factor=1) as cluster:
        transport = Mock(get_extra_info=lambda _: None)
        before = Connection.waiting
        served = Connection(Caller(await cluster.client(), secured=True).session.port)
        served.connection_made(transport)
        served.data_received(b"PING\r\n" * 100_000)
        assert transport.pause_reading.called
        served.connection_lost(None)
        assert Connection.waiting == before


@pytest.mark.real_time
async def test_unread_replies_above_the_limit_fail_each_remaining_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "REPLIES_BYTES_MAX", 1_000_000)
    monkeypatch.setattr(connection, "STALLED_S", 0.2)
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        replies, *errors = (await replies_to(ask, PAIR * COUNT)).split(b"-ERR too many unread replies")
        assert len(replies) > 1_000_000
        assert (REPLY * COUNT).startswith(replies)
        assert replies.count(b"+OK") + replies.count(VALUE) + len(errors) == 2 * COUNT, "or it would resend them all"
        assert errors[-1].endswith(b"\r\n")
        assert await ask("PING") == "PONG"
        assert not Connection.unread


@pytest.mark.real_time
async def test_invalid_command_aborts_multi_even_if_it_is_never_queued() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        replies = await replies_to(ask, b"MULTI\r\nWATCH\r\nSET k 1\r\nEXEC\r\nGET k\r\nQUIT\r\n")
        assert replies.endswith(
            b"+QUEUED\r\n-EXECABORT Transaction discarded because of previous errors.\r\n$-1\r\n+OK\r\n"
        )


@pytest.mark.real_time
async def test_pipeline_completes_although_the_client_has_disconnected() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        port = ask.session.port
        async with await asyncio.get_running_loop().create_server(lambda: Connection(port), "127.0.0.1", 0) as server:
            with socket.create_connection(server.sockets[0].getsockname()) as client:
                client.sendall(b"INCR n\r\nDEL other\r\n" * 10 + b"BLPOP l 0\r\nINCR n\r\n")
            await until(lambda: port.counts["INCR"] and not port.sessions)
        assert await ask("GET n") == b"10", "as in Redis, it ends at the command that blocks"


async def test_the_last_command_completes_although_the_client_has_disconnected() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        served = Connection(ask.session.port)
        served.connection_made(Mock(get_extra_info=lambda _: None))
        served.data_received(b"RPUSH l a\r\n")
        served.eof_received()
        await asyncio.sleep(0)
        served.connection_lost(ConnectionResetError())
        await until(lambda: not ask.session.port.sessions)
        assert await ask("LLEN l") == 1


@pytest.mark.real_time
async def test_a_reply_that_cannot_be_encoded_closes_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "run", lambda *_: asyncio.sleep(0, object()))
    async with Cluster(1, factor=1) as cluster:
        with capture_logs() as logs:
            assert await replies_to(Caller(await cluster.client()), b"PING\r\n") == b""
        assert "command_failed" in [each["event"] for each in logs]


async def test_a_users_client_outlives_its_connections_until_its_lists_are_chunked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        client = as_port_client(await cluster.client())
        monkeypatch.setattr(client, "connect", lambda *_, **__: asyncio.sleep(0))
        monkeypatch.setattr(Users, "_new", lambda *_: client)
        monkeypatch.setattr(Users, "own", lambda _: asyncio.sleep(0, ask.client))
        users = Users("", "", None)
        ann = Principal("dht", USER, "ann")
        for _ in range(2):
            await (await users.enter(ann)).change("k", ONE_KEY["RPUSH"], [b"x"] * 500)
            users.leave(ann)
        await until(lambda: not users._entered and not users._closing)
        assert [name async for name in ask.client.iterate_keys(CHUNK_PREFIX)]


@pytest.mark.parametrize("is_secured", [False, True])
def test_the_port_creates_its_clients_with_its_options(is_secured: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.redis.auth._LocalNodeTransport", Mock())
    client = Users("", "", Mock() if is_secured else None)._new(None)
    assert core_of(client).adapter_options == CLIENT_OPTIONS
    assert client._steps.groups.locks_at_once


@pytest.mark.parametrize("certified", [None, Principal("dht", USER, "bob")])
async def test_reset_undoes_auth(certified: Principal | None) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client(), secured=True)
        ask.session = Session(ask.session.port, "", certified)
        ask.session.log_in(Principal("dht", USER, "ann"))
        await ask.together("GET k", "RESET")
        assert ask.session.who == certified
        assert ask.session.keys is None


@pytest.mark.real_time
async def test_client_reply_suppresses_replies() -> None:
    requests = b"CLIENT REPLY SKIP\r\nSET k 1\r\nGET k\r\nCLIENT REPLY OFF\r\nINCR k\r\nINCR k\r\nCLIENT REPLY SKIP\r\n"
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        assert await replies_to(ask, requests + b"CLIENT REPLY ON\r\nGET k\r\nQUIT\r\n") == (
            b"$1\r\n1\r\n+OK\r\n$1\r\n3\r\n+OK\r\n"
        )


async def test_client_kill_with_an_invalid_filter_closes_nothing() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        number = await ask("CLIENT ID")
        ask.session.port.sessions[number] = ask.session  # Normally registered by the connection.
        for filters, error in (
            ("ID 0 SKIPME no", "greater than 0"),
            ("ID -1 SKIPME no", "greater than 0"),
            (f"ID {number} SKIPME maybe", "syntax error"),
        ):
            with pytest.raises(RedisError, match=error):
                await ask(f"CLIENT KILL {filters}")
        assert not ask.session.ends
        assert await ask(f"CLIENT KILL ID {number + 1} SKIPME no") == 0
        assert await ask(f"CLIENT KILL ID {number} SKIPME no") == 1
        assert ask.session.ends


@pytest.mark.real_time
async def test_slow_transaction_sends_keepalive_output_to_its_client(monkeypatch: pytest.MonkeyPatch) -> None:
    """The client hears from the port while EXEC runs, and gets the usual replies."""
    started = asyncio.Event()
    resumed = asyncio.Event()

    async def slow(*args: Any, usual: Any = transactions.run_together) -> Any:
        started.set()
        await resumed.wait()
        return await usual(*args)

    monkeypatch.setattr(transactions, "run_together", slow)
    monkeypatch.setattr(connection, "KEEPALIVE_S", 0.02)
    async with Cluster(1, factor=1) as cluster, asyncio.timeout(HANG_S):
        port = Caller(await cluster.client()).session.port
        async with await asyncio.get_running_loop().create_server(lambda: Connection(port), "127.0.0.1", 0) as server:
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            queued = b"+QUEUED\r\n" * 100
            writer.write(b"MULTI\r\n" + b"GET k\r\n" * 100)  # A client may also wait for these replies first.
            assert await reader.readexactly(5 + len(queued)) == b"+OK\r\n" + queued
            writer.write(b"GET k\r\n" * 100 + b"EXEC\r\nQUIT\r\n")
            await started.wait()
            parts = [await reader.read(len(queued)) for _ in range(4)]
            heard = b"".join(parts)
            assert len(parts[-1]) >= 9 or len(heard) > len(queued) - 64, "redis.asyncio times each whole reply"
            resumed.set()
            assert heard + await reader.read() == queued + b"*200\r\n" + b"$-1\r\n" * 200 + b"+OK\r\n"
            writer.close()


@pytest.mark.real_time
async def test_a_drain_answers_received_commands_and_drops_blocked_ones() -> None:
    async with Cluster(1, factor=1) as cluster, asyncio.timeout(HANG_S):
        ask = Caller(await cluster.client())
        port = ask.session.port
        await ask("RPUSH l a")
        blocked = asyncio.create_task(replies_to(ask, b"BLPOP empty 0\r\nINCR n\r\n"))
        await until(lambda: len(port.waiters) == 1)
        busy = asyncio.create_task(replies_to(ask, b"INCR n\r\nBLPOP l 0\r\n"))
        while not port.counts["INCR"]:  # noqa: ASYNC110  # The command must still be in flight.
            await asyncio.sleep(0)
        await port.drain(60)
        assert not port.sessions
        assert (await blocked, await busy) == (b"", b":1\r\n*2\r\n$1\r\nl\r\n$1\r\na\r\n")


@pytest.mark.real_time
@pytest.mark.parametrize(("error", "is_down"), [(TimedOut("hung"), True), (StorageFull("full"), False)])
async def test_a_port_that_cannot_reach_the_cluster_sends_sentinel_clients_away(
    error: DHTError, is_down: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(endpoints, "ADVERTISE_S", 0.01)
    async with Cluster(1, factor=1) as cluster, asyncio.timeout(HANG_S):
        ask = Caller(await cluster.client())
        port = ask.session.port
        connected = asyncio.create_task(replies_to(ask, b"PING\r\n"))
        await until(lambda: port.counts["PING"])
        put = AsyncMock(side_effect=error)
        monkeypatch.setattr(ask.client, "put", put)
        advertising = asyncio.create_task(port.places.advertise(port.close_clients_when_answered))
        await until(lambda: put.call_count > endpoints.DOWN_AFTER_FAILURES)
        assert [each.is_dismissed for each in port.sessions.values()] in (([], [True]) if is_down else ([False],))
        assert (b"s_down" in (await ask("SENTINEL MASTERS"))[0][b"flags"]) == is_down
        assert (await ask("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster") is NO_LIST) == is_down
        put.side_effect = None
        await until(lambda: not port.places.is_down)
        port.close_clients_when_answered()
        assert await connected == b"+PONG\r\n"
        await cancel_all([advertising])


async def test_hosts_in_one_domain_have_different_cluster_node_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        places = [endpoints.PortAddress(f"dht-{i}.dht.default.svc.cluster.local", 6379) for i in range(3)]
        monkeypatch.setattr(ask.session.port.places, "alive", AsyncMock(return_value=places))
        assert len({line.split()[0] for line in (await ask("CLUSTER NODES")).splitlines()}) == 3


async def test_the_system_probes_idle_clients() -> None:
    async with Cluster(1, factor=1) as cluster:
        served = Connection(Caller(await cluster.client()).session.port)
        with socket.socket() as sock:
            served.connection_made(Mock(get_extra_info={"socket": sock}.get))
            served.connection_lost(None)
            assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)

"""No reply makes a client repeat a write."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from cluster import Cluster
from redis._parsers.base import BaseParser
from redis.exceptions import ConnectionError as ClientConnectionError
from redis_callers import Caller

from agi.core.dht import errors
from agi.core.dht.errors import BatchError, DHTError, IdentityRefused, LinkClosed, TimedOut, Unavailable
from agi.core.dht.redis import connection
from agi.core.dht.redis.connection import Connection
from agi.core.dht.redis.engine.executor import Executor, as_redis
from agi.core.dht.redis.engine.resends import SPLIT_BYTES, SPLIT_S, causes_resend, without_resend
from agi.core.dht.redis.resp import parser
from agi.core.dht.redis.resp.replies import RedisError


class Peer:
    """A client of a port at which the key `down` has no quorum."""

    def __init__(self, caller: Caller) -> None:
        self.error: DHTError = Unavailable("no quorum")
        self.heard = bytearray()
        self.port = caller.session.port
        self.transport = Mock(get_extra_info=lambda _: None, write=self.heard.extend)
        self.served = Connection(self.port)
        self.served.connection_made(self.transport)

    def send(self, burst: str) -> None:
        self.served.data_received(burst.replace("|", "\r\n").encode() + b"\r\n")

    async def codes(self, *bursts: str, pause_s: float = 0.1) -> list[str]:
        """Sends bursts of commands with pauses in between, and returns the codes of the errors."""
        self.heard.clear()
        for burst in bursts:
            self.send(burst)
            await asyncio.sleep(pause_s)
        await asyncio.sleep(3 * SPLIT_S)
        return [line[1:].split()[0].decode() for line in self.heard.splitlines() if line.startswith(b"-")]


@pytest.fixture
async def peer(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Peer]:
    monkeypatch.setattr(connection, "time", SimpleNamespace(monotonic=asyncio.get_running_loop().time))
    monkeypatch.setattr(Executor, "forward", AsyncMock())
    async with Cluster(1, factor=1) as cluster:
        caller = Caller(await cluster.client())
        made = Peer(caller)

        def failing(usual: Any) -> Any:
            async def call(key: str, *args: Any, **options: Any) -> Any:
                if key == "down":
                    raise made.error
                return await usual(key, *args, **options)

            return call

        for name in ("get", "incr"):
            monkeypatch.setattr(caller.client, name, failing(getattr(caller.client, name)))
        yield made
        made.served.connection_lost(None)


NO_WRITES = ["PING", "MGET a b", "EXISTS a"]
WRITES = [
    "INCR a",
    "MSET a 1 b 1",
    "DEL a",
    "PUBLISH c m",
    "MULTI|INCR a|INCR b|EXEC",
    "|".join(["INCR a"] * 8) + "|PING",
]


@pytest.mark.parametrize("failing", ["GET down", "INCR down", "MULTI|INCR down|EXEC"])
async def test_loading_is_sent_only_without_other_writes_in_the_pipeline(peer: Peer, failing: str) -> None:
    for before, after in itertools.product(NO_WRITES + WRITES, repeat=2):
        expected = "ERR" if before in WRITES or after in WRITES else "LOADING"
        assert await peer.codes(f"{before}|{failing}|PING|{after}") == [expected], (before, after)


async def test_a_worker_that_waits_for_each_reply_gets_loading(peer: Peer) -> None:
    assert await peer.codes("MULTI|INCR a|INCR b|EXEC", "GET down") == ["LOADING"]
    assert await peer.codes(f"SET a {'x' * SPLIT_BYTES}", "GET down", pause_s=2 * SPLIT_S) == ["LOADING"]


@pytest.mark.parametrize("large", [0, 1])
async def test_an_awaited_transaction_is_no_part_of_a_pipeline(peer: Peer, large: int) -> None:
    """Celery's worker stores a task in one transaction, and acknowledges it in the next."""
    first, second = (f"ECHO {'x' * (SPLIT_BYTES if place == large else 1)}" for place in range(2))
    transaction = f"MULTI|{first}|INCR a|EXEC"
    failing = f"MULTI|{second}|INCR down|EXEC"
    assert await peer.codes(transaction, failing) == ["LOADING"]
    assert await peer.codes(*transaction.split("|"), *failing.split("|")) == ["LOADING"]
    assert await peer.codes(transaction, f"{second}|GET down") == ["LOADING"]
    assert await peer.codes(f"{first}|INCR a", failing) == ["LOADING"]

    assert await peer.codes(f"{transaction}|{failing}") == ["ERR"]
    assert await peer.codes(f"{transaction}|PING", f"{second}|GET down") == ["ERR"]
    assert await peer.codes(f"{transaction}|MULTI", f"{second}|INCR down|EXEC") == ["ERR"]
    assert await peer.codes(f"{first}|INCR a", f"PING|{failing}") == ["ERR"]


@pytest.mark.parametrize(
    ("module", "limit"), [(parser, "REQUEST_BYTES_MAX"), (connection, "UNFINISHED_BYTES_MAX")], ids=["size", "buffer"]
)
async def test_a_request_without_room_gets_an_error_and_keeps_its_connection(
    peer: Peer, monkeypatch: pytest.MonkeyPatch, module: Any, limit: str
) -> None:
    monkeypatch.setattr(module, limit, 80_000)
    start, rest = f"*3|$3|SET|$1|k|$100002|{'x' * 90_000}", "x" * 10_000
    assert await peer.codes(f"INCR a|{start}", f"{rest}|INCR a") == ["ERR"]
    assert await peer.codes(f"MULTI|INCR a|{start}", f"{rest}|INCR a|EXEC") == ["ERR", "EXECABORT"]
    assert await peer.codes("MGET a k") == []
    assert peer.heard == b"*2\r\n$1\r\n2\r\n$-1\r\n"
    assert not peer.transport.close.called


@pytest.mark.parametrize(
    ("sent", "rest", "replies"),
    [
        ("INCR a|*2|$4|INCR|$1", "a|INCR a", [b":1", b":2", b":3"]),
        ("INCR a|MULTI|INCR a", "EXEC", [b":1", b"+OK", b"+QUEUED", b"*1", b":2"]),
        ("INCR a|BLPOP l 0|INCR a", "", [b":1", b"-ERR", b":2"]),
        ("PING|BLPOP l 0|INCR a", "", [b"+PONG"]),
        ("INCR a", "INCR a", [b":1"]),
    ],
)
async def test_a_closing_port_answers_all_of_a_pipeline_that_has_written(
    peer: Peer, sent: str, rest: str, replies: list[bytes]
) -> None:
    peer.send(sent)
    await asyncio.sleep(0.1)
    peer.port.close_clients_when_answered()
    await asyncio.sleep(0.1)
    peer.send(rest)
    await asyncio.sleep(0.1)
    assert [line.split()[0] for line in peer.heard.splitlines()] == replies
    assert peer.transport.close.called


async def test_a_closing_port_does_not_wait_long_for_the_rest_of_a_pipeline(peer: Peer) -> None:
    peer.send("INCR a|MULTI")
    peer.port.close_clients_when_answered()
    await asyncio.sleep(2 * SPLIT_S)
    assert peer.transport.close.called


async def test_a_pipeline_that_arrives_in_bursts_counts_as_one(peer: Peer) -> None:
    long = f"ECHO {'x' * SPLIT_BYTES}"
    assert await peer.codes("INCR a", f"{long}|GET down") == ["ERR"]
    assert await peer.codes(f"INCR a|{long}", long, "GET down") == ["ERR"]
    assert await peer.codes(f"{long}|GET down", "INCR a") == ["ERR"]
    assert await peer.codes("GET down|*2|$4|INCR|$1", "a", pause_s=2 * SPLIT_S) == ["ERR"]


async def test_a_refused_identity_does_not_repeat_a_pipeline(peer: Peer) -> None:
    peer.error = IdentityRefused("revoked")
    assert await peer.codes("GET down") == ["NOAUTH"]
    assert await peer.codes("INCR a|GET down") == ["ERR"]


async def test_an_error_inside_the_reply_to_exec_does_not_repeat_a_pipeline(
    peer: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Executor, "forward", AsyncMock(side_effect=Unavailable("not connected")))
    assert await peer.codes("MULTI|PUBLISH c m|EXEC") == ["LOADING"]
    assert await peer.codes("INCR a|MULTI|PUBLISH c m|EXEC") == ["ERR"]


@pytest.mark.parametrize("error", [TimedOut("late"), LinkClosed("lost")])
async def test_a_message_that_may_have_been_published_is_not_resent(
    peer: Peer, monkeypatch: pytest.MonkeyPatch, error: DHTError
) -> None:
    monkeypatch.setattr(Executor, "forward", AsyncMock(side_effect=error))
    assert await peer.codes("PUBLISH c m") == ["ERR"]


async def test_a_partial_delete_is_not_resent(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        monkeypatch.setattr(ask.client, "delete_many", AsyncMock(side_effect=BatchError({"0": Unavailable("down")})))
        with pytest.raises(RedisError, match=r"^ERR some of the keys may have been deleted"):
            await ask("DEL " + " ".join(map(str, range(100))))


def test_every_error_after_which_redis_py_resends_is_known() -> None:
    def is_resent(reply: RedisError) -> bool:
        return isinstance(BaseParser.parse_error(str(reply)), ClientConnectionError)

    kinds = [each for each in vars(errors).values() if isinstance(each, type) and issubclass(each, DHTError)]
    replies = [as_redis(kind("why")) for kind in kinds if kind is not BatchError]
    assert {str(reply).split()[0] for reply in replies} == {"ERR", "LOADING", "NOAUTH", "NOPERM", "OOM"}
    for reply in replies:
        assert causes_resend(reply) == is_resent(reply)
        assert not is_resent(without_resend(reply))

"""Pub/sub: every subscriber on every node receives each message once, and memory stays bounded."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest import mock

import pytest
from cluster import Cluster
from redis_callers import Caller, as_port_client
from waiting import until

from agi.core.dht.errors import AccessDenied
from agi.core.dht.node.handlers import pubsub as relay
from agi.core.dht.protocol.access import USER, Principal
from agi.core.dht.protocol.roles import Role, Table
from agi.core.dht.redis.commands import pubsub
from agi.core.dht.redis.commands.dispatch import run
from agi.core.dht.redis.connection import UNREAD_BYTES_MAX, Connection, ReplyWriter
from agi.core.dht.redis.engine import keyspace_events
from agi.core.dht.redis.engine.executor import Executor
from agi.core.dht.redis.engine.pubsub import CATCH_UP_S, MESSAGE_BYTES_MAX, SUBSCRIPTIONS_MAX, unpacked
from agi.core.dht.redis.engine.watches import ProxiedWatch
from agi.core.dht.redis.resp.replies import OK, RedisError, encode
from agi.core.dht.transport.peers import Peer


async def ports_of(cluster: Cluster) -> list[Caller]:
    """Returns a client at the port of each node."""
    callers = [Caller(await cluster.client(host=f"host{i}"), f"n{i}") for i in range(len(cluster.nodes))]
    for i, caller in enumerate(callers):

        def hear(told: bytes, caller: Caller = caller) -> None:
            message = unpacked(told)
            assert message is not None
            caller.session.port.channels.deliver(*message)

        cluster.node(i).on_pubsub = hear
    return callers


def messages_of(caller: Caller) -> list[bytes]:
    return [told.split(b"\r\n")[-2] for told in caller.heard]


async def test_every_subscriber_receives_each_message_once_and_in_order() -> None:
    async with Cluster(3) as cluster:
        callers = await ports_of(cluster)
        for caller in callers:
            assert encode(await caller("SUBSCRIBE c")) == b"*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n"
        await callers[2]("PSUBSCRIBE [c-d]*")
        sent = [b"%d" % number * (200_000 if number % 7 == 3 else 1) for number in range(40)]
        for message in sent:  # Small messages must not overtake large ones.
            assert await run(callers[0].session, "PUBLISH", [b"PUBLISH", b"c", message]) == 1
        assert await callers[1]("PUBLISH dx last") == 0 == await callers[1]("SPUBLISH c shard")
        await until(lambda: len(callers[2].heard) == 81 and len(callers[1].heard) == 40)
        assert [messages_of(caller) for caller in callers[:2]] == [sent, sent]
        assert messages_of(callers[2]) == [message for message in sent for _ in range(2)] + [b"last"]


async def test_publishing_works_despite_a_dead_node_and_one_without_a_redis_port() -> None:
    async with Cluster(3) as cluster:
        callers = await ports_of(cluster)
        await callers[0]("SSUBSCRIBE c")
        cluster.node(1).on_pubsub = None
        await cluster.down(2)
        assert await callers[1]("SPUBLISH c m") == 0
        await until(lambda: callers[0].heard)
        assert callers[0].heard == [b"*3\r\n$8\r\nsmessage\r\n$1\r\nc\r\n$1\r\nm\r\n"]


async def test_requests_over_the_pubsub_limits_are_rejected() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        with pytest.raises(RedisError, match="at most 8 MiB"):
            await run(ask.session, "PUBLISH", [b"PUBLISH", b"c", b"x" * (MESSAGE_BYTES_MAX + 1)])
        with pytest.raises(RedisError, match="too long"):
            await ask(f"SUBSCRIBE {'c' * 2000}")
        ask.session.subscribed[""] = dict.fromkeys(range(SUBSCRIPTIONS_MAX))
        with pytest.raises(RedisError, match="at most 100000 subscriptions"):
            await ask("SUBSCRIBE c")
        ask.session.subscribed[""] = {}
        await ask("SUBSCRIBE c")
        ask.session.port.channels.leave(ask.session)
        assert not ask.session.port.channels.subscribers[""]


class _Link:
    def __init__(self) -> None:
        self.frames: list[bytes] = []
        self.send_frame = self.frames.append


def test_large_and_small_messages_use_the_same_link() -> None:
    peer = Peer.__new__(Peer)
    peer.links = [_Link(), _Link(), _Link()]
    frames = [b"x", b"x" * 1_000_000, b"y", b"y" * 1_000_000]
    for frame in frames:
        peer.send_in_order(frame)
    assert frames in [link.frames for link in peer.links]


class _Unread:
    """The transport of a client that reads nothing."""

    def __init__(self) -> None:
        self.size = 0
        self.ended = False

    def get_write_buffer_size(self) -> int:
        return self.size

    def write(self, data: bytes) -> None:
        self.size += len(data)

    def get_extra_info(self, name: str) -> None:
        return None

    def abort(self) -> None:
        self.ended = True


def test_subscriber_that_never_reads_is_disconnected() -> None:
    transport = _Unread()
    writer = ReplyWriter(transport)
    for _ in range(40):
        writer.push(b"x" * (1 << 20))
    assert transport.ended
    assert transport.size <= UNREAD_BYTES_MAX + (1 << 20)


@pytest.mark.parametrize(
    ("command", "enough", "too_little"),
    [
        ("SUBSCRIBE news", "resp:channel:news", "resp:shard:"),
        ("SSUBSCRIBE news", "resp:shard:news", "resp:channel:"),
        ("PSUBSCRIBE news.*", "resp:channel:news.", "resp:channel:news.a"),
    ],
)
async def test_subscriber_that_loses_permission_is_disconnected(command: str, enough: str, too_little: str) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        session = ask.session
        allowed = {"agent": Role((enough,))}
        session.who = Principal("dht", USER, "ann", ("agent",))
        session.port.sessions[session.id] = session

        def is_shut_by(table: Table) -> bool:
            shut = asyncio.Event()
            session.shut = shut.set
            pubsub.adopt_roles(session.port, table)
            return shut.is_set()

        assert not is_shut_by(Table(1)), "it has no subscription"
        await ask(command)
        assert not is_shut_by(Table(2, allowed, {"bob": 1}))
        assert is_shut_by(Table(3, {"agent": Role((too_little,))}))
        assert is_shut_by(Table(4, allowed, {"ann": 1}))


async def test_subscribers_receive_keyspace_notifications() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        subscribed = Caller(await cluster.client(host="other"))
        await client.put("early", b"v", 0.3)
        await subscribed("PSUBSCRIBE __keyevent@0__:*")
        await subscribed("SUBSCRIBE __keyspace@0__:h")
        subscribed.heard.clear()
        for command in ("HSET h f v", "SET s v PX 100"):
            await ask(command)
        await until(lambda: len(subscribed.heard) > 5)
        await client.delete("h")
        await until(lambda: len(subscribed.heard) > 7)
        told = [message.split(b"\r\n")[-4::2] for message in subscribed.heard]
        events = [b":".join(words).rpartition(b"__:")[2] for words in told]
        assert sorted(events) == sorted(
            [b"hset:h", b"h:hset", b"set:s", b"expire:s", b"expired:s", b"expired:early", b"del:h", b"h:del"]
        )
        for flags, reply in (("Ex", OK), ("", OK)):
            assert await subscribed(f"CONFIG SET notify-keyspace-events {flags}") is reply
        with pytest.raises(RedisError, match="notify-keyspace-events"):
            await subscribed("CONFIG SET notify-keyspace-events ?")
        await ask("SET s w")
        await subscribed.session.port.notices.close()
        assert len(subscribed.heard) == 8


async def test_a_port_that_lags_still_tells_expiries_from_deletions(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        subscriber = Caller(await cluster.client())
        monkeypatch.setattr(subscriber.session, "may_read", lambda _: asyncio.sleep(5, True))
        await subscriber("PSUBSCRIBE __keyevent@0__:expired __keyevent@0__:del")
        for commands in (
            ["SET first v"], ["DEL first"], [f"SET k{number} v PX 1000" for number in range(50)],
            ["SET brief v PX 50", "SET deleted v PX 2000"], ["DEL deleted"],
        ):  # fmt: skip
            await ask.together(*commands)
            await asyncio.sleep(0.2)
        await asyncio.sleep(15)
        assert len(subscriber.heard) == 53
        assert [each.split()[-1] for each in subscriber.heard if b":expired" not in each] == [b"first", b"deleted"]
        await subscriber.session.port.notices.close()


async def test_each_subscription_gets_a_notification_once() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        subscriber = Caller.beside(ask)
        await subscriber("PSUBSCRIBE __keyevent@1__:* __keyevent@*__:set __keyevent@0__:*")
        await ask.together("SELECT 1", "SET k v")
        await asyncio.sleep(1)
        assert sorted(each.split()[4] for each in subscriber.heard) == [b"__keyevent@*__:set", b"__keyevent@1__:*"]
        await ask.session.port.notices.close()


async def test_subscribing_while_the_watch_closes_starts_another(monkeypatch: pytest.MonkeyPatch) -> None:
    closing = asyncio.Event()
    close = ProxiedWatch.__aexit__

    async def slow(*args: Any) -> None:
        closing.set()
        await close(*args)
        await asyncio.sleep(1)

    monkeypatch.setattr(ProxiedWatch, "__aexit__", slow)
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask.together("PSUBSCRIBE __keyevent@0__:*", "PUNSUBSCRIBE", "SET first v")
        await closing.wait()
        await ask.together("PSUBSCRIBE __keyevent@0__:*", "SET second v")
        await until(lambda: messages_of(ask) == [b"second"])
        await ask.session.port.notices.close()


async def test_a_restarted_watch_does_not_announce_existing_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace_events, "BACKOFF_S", 0.01)
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        subscriber = Caller(client)
        await client.put("old", b"v")
        receive = ProxiedWatch._receive
        polls = []

        async def fail_once(watch: ProxiedWatch) -> None:
            polls.append(watch)
            if len(polls) == 2:
                raise AccessDenied("the roles are changing")
            await receive(watch)

        monkeypatch.setattr(ProxiedWatch, "_receive", fail_once)
        await subscriber("PSUBSCRIBE __keyevent@0__:*")
        await asyncio.sleep(1)
        assert len(set(polls)) == 2
        await client.put("new", b"v")
        await until(lambda: b"new" in messages_of(subscriber))
        assert messages_of(subscriber) == [b"new"]
        await subscriber.session.port.notices.close()


async def test_users_are_notified_only_of_keys_that_they_may_read(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        ann = Caller(await cluster.client(), secured=True)
        bob = Caller.beside(ann)
        bob.client = await cluster.client()
        for caller, name in ((ann, "ann"), (bob, "bob")):
            caller.session.who = Principal("dht", USER, name)
            caller.session.keys = Executor(as_port_client(caller.client), ann.session.port.logins.own)
            await caller("PSUBSCRIBE __keyevent@0__:*")

        async def refuse(name: str) -> None:
            raise AccessDenied("bob may not do this")

        monkeypatch.setattr(bob.client, "get_entry", refuse)
        await ann.client.put("secret", b"v")
        await until(lambda: ann.heard)
        assert messages_of(ann) == [b"secret"]
        assert not bob.heard
        await bob("CONFIG SET notify-keyspace-events Kx")
        await ann.client.put("other", b"v")
        await until(lambda: len(ann.heard) == 2)  # The flags are per user.
        await ann.session.port.notices.close()


@pytest.mark.parametrize("bytes_per_s", [0, 2 << 20])
async def test_publishers_wait_only_for_a_subscriber_that_keeps_reading(bytes_per_s: int) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        now = asyncio.get_running_loop().time
        connection = Connection(ask.session.port)
        connection._transport = transport = _Unread()
        connection.connection_made(transport)
        await run(connection._session, "SUBSCRIBE", [b"SUBSCRIBE", b"c"])
        began = now()
        transport.get_write_buffer_size = lambda: transport.size - int(bytes_per_s * (now() - began))
        connection.pause_writing()
        for _ in range(48):
            await run(ask.session, "PUBLISH", [b"PUBLISH", b"c", bytes(1 << 20)])
        assert transport.ended == (not bytes_per_s)
        assert bytes_per_s or now() - began < CATCH_UP_S + 1
        connection.connection_lost(None)
        assert not ask.session.port.channels.backlogs


class _Pipe(_Unread):
    """The pipe to a Redis port that takes `drain_s` to read whatever is in it."""

    def __init__(self, drain_s: float) -> None:
        super().__init__()
        self.transport = self
        self.drain_s = drain_s
        self.taken = 0

    async def drain(self) -> None:
        await asyncio.sleep(self.drain_s)
        self.taken = self.taken + self.size
        self.size = 0


@pytest.mark.parametrize("drain_s", [1, 1000])
async def test_publish_flood_is_throttled_by_the_ports_of_other_nodes(
    monkeypatch: pytest.MonkeyPatch, drain_s: float
) -> None:
    """A port that hangs delays the publishers only once."""
    monkeypatch.setattr(relay, "WINDOW_BYTES", 5_000)
    monkeypatch.setattr(relay, "BUFFERED_MAX", 20_000)
    async with Cluster(2, factor=2) as cluster:
        ask = Caller(await cluster.client())
        now = asyncio.get_running_loop().time
        pipe = _Pipe(drain_s)
        cluster.node(1).on_pubsub = relay.SidecarPipeWriter(pipe, lambda heard: heard[-1000:])
        began = now()
        for _ in range(50):
            await ask(f"PUBLISH c {'x' * 1000}")
        if drain_s < relay.CONFIRM_S:
            await until(lambda: pipe.taken + pipe.size == 50_000)
        else:
            assert now() - began < relay.CONFIRM_S + 1
            assert pipe.size == 21_000


@pytest.mark.parametrize("command", ["SUBSCRIBE task", "PSUBSCRIBE task:*", "SSUBSCRIBE task"])
async def test_subscribing_does_not_examine_other_subscriptions(command: str) -> None:
    class Unlisted(dict[bytes, Any]):
        def __iter__(self) -> Any:
            pytest.fail("all subscriptions were listed")

    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        ask.session.port.channels.subscribers[""] = Unlisted()
        await ask(command)


@pytest.mark.real_time
async def test_the_messages_of_a_transaction_keep_their_order() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client(timeout=30))
        listener = ask.session.port.channels
        script = [b"EVAL", b"redis.call('PUBLISH', 'c', ARGV[1])", b"0"]
        requests = [[b"PUBLISH", b"c", b"1"], [*script, b"2"], [b"PUBLISH", b"c", b"3"], [*script, b"4"]]
        with mock.patch.object(type(listener), "deliver", return_value=0) as deliver:
            await ask("MULTI")
            ask.session.queued += requests
            await ask("EXEC")
            assert [call.args[2] for call in deliver.call_args_list] == [b"1", b"2", b"3", b"4"]
            ask.session.who = Principal("dht", USER, "ann", ("reader",))
            with pytest.raises(AccessDenied, match="may not publish"):
                await run(ask.session, "EVAL", [*script, b"5"])
            assert deliver.call_count == 4
        await ask.session.port.scripts.close()

"""Pub/sub commands. Messages reach the subscribers on all nodes, with at-most-once delivery as in Redis."""

from __future__ import annotations

import itertools
from typing import Any

import structlog

from agi.core.dht.errors import AccessDenied, BatchError, LinkClosed, TimedOut
from agi.core.dht.protocol.access import USER, Permissions, prefix_end
from agi.core.dht.protocol.roles import Table, is_revoked, permissions_of
from agi.core.dht.redis.engine.command_table import call
from agi.core.dht.redis.engine.pubsub import PREFIXES, packed
from agi.core.dht.redis.engine.session import Port, Session, need
from agi.core.dht.redis.model.glob import glob, literal
from agi.core.dht.redis.model.values import name_of
from agi.core.dht.redis.resp.replies import Push, RedisError, Replies, unknown_subcommand

_log = structlog.get_logger("agi.core.dht.redis.commands.pubsub")


def _register_publish(name: str, kind: str) -> None:
    async def run(session: Session, channel: bytes, message: bytes) -> Any:
        encoded = packed(kind, channel, message)
        store = await session.store()
        try:
            await store.forward(session.port.node_id, encoded)
        except (TimedOut, LinkClosed) as error:  # After LOADING, the client would publish the message again.
            raise RedisError(f"ERR UNKNOWN the message may have been published: {error.message}") from None
        count = session.port.channels.deliver(kind, channel, message)
        await session.port.channels.wait_for_readers()
        return count

    call(3, *((1, 1, 1) if kind == "s" else ()), names=name)(run)


_register_publish("PUBLISH", "")
_register_publish("SPUBLISH", "s")


async def _authorize(session: Session, kind: str, words: tuple[bytes, ...]) -> None:
    """Checks that the user may subscribe. Raises AccessDenied, or RedisError if a channel name is too long."""
    if kind != "p":
        names = [name_of(word, PREFIXES[kind]) for word in words]
        if session.who is not None:
            try:
                await (await session.store()).client.get_many(names)
            except BatchError as error:  # Report AccessDenied in preference to other errors.
                raise min(error.failed.values(), key=lambda each: not isinstance(each, AccessDenied)) from None
    elif session.who is not None:
        client = (await session.store()).client
        for word in words:
            async for _ in client.iterate(_prefix_of(word)):
                break


def _prefix_of(pattern: bytes) -> str:
    """Returns the key prefix that covers all channels of a pattern."""
    return name_of(literal(pattern), PREFIXES[""]) if literal(pattern) else PREFIXES[""]


def _register_subscribe(name: str, kind: str) -> None:
    title = name.lower().encode()

    async def run(session: Session, *words: bytes) -> Any:
        roles = None
        # Check again if the role table changes meanwhile, because `adopt_roles` cannot see these subscriptions yet.
        while roles is not session.port.roles:
            roles = session.port.roles
            await _authorize(session, kind, words)
        replies = []
        for word in words:
            session.port.channels.add(session, kind, word)
            replies.append(Push([title, word, session.subscriptions(kind)]))
        if any(b"__key".startswith(literal(word)[:5]) for word in words):  # `begin` examines every subscription.
            await session.port.notices.begin()
        return Replies(replies)

    async def end(session: Session, *words: bytes) -> Any:
        replies = []
        for word in words or tuple(session.subscribed[kind]) or (None,):
            if word is not None:
                session.port.channels.remove(session, kind, word)
            replies.append(Push([title.replace(b"sub", b"unsub"), word, session.subscriptions(kind)]))
        return Replies(replies)

    places = (1, -1, 1) if kind == "s" else ()
    call(-2, *places, names=name)(run)
    call(-1, *places, names=name.replace("SUB", "UNSUB"))(end)


_register_subscribe("SUBSCRIBE", "")
_register_subscribe("PSUBSCRIBE", "p")
_register_subscribe("SSUBSCRIBE", "s")


@call(-2)
async def pubsub(session: Session, what: bytes, *words: bytes) -> Any:
    """Handles PUBSUB. It reports only this node's subscribers, as a Redis Cluster node does."""
    await session.wait_for_roles()
    title = what.upper()
    subscribers = session.port.channels.subscribers
    kind = "s" if title.startswith(b"SHARD") else ""
    match title.removeprefix(b"SHARD"):
        case b"CHANNELS" if len(words) < 2:
            test = glob(words[0] if words else b"*")
            return [channel for channel in subscribers[kind] if test.match(channel)]
        case b"NUMSUB":
            counts = ((word, len(subscribers[kind].get(word, ()))) for word in words)
            return list(itertools.chain.from_iterable(counts))
        case b"NUMPAT" if not kind:
            need(words, 0, "pubsub|numpat")
            return len(subscribers["p"])
    raise unknown_subcommand("PUBSUB", what)


def adopt_roles(port: Port, table: Table) -> None:
    """Applies a new role table to the subscribers."""
    port.roles = table
    for session in list(port.sessions.values()):
        disconnect_unauthorized_subscriber(session)


def disconnect_unauthorized_subscriber(session: Session) -> None:
    """Disconnects a subscriber whose user has been revoked, or lacks permission for a subscription."""
    who = session.who
    table = session.port.roles
    if who is None or who.kind != USER or not any(session.subscribed.values()):
        return
    permissions = permissions_of(who, table)
    subscriptions = ((kind, word) for kind, words in session.subscribed.items() for word in words)
    if is_revoked(who, table):
        reason = "the user was revoked"
    elif not all(_may_subscribe(permissions, kind, word) for kind, word in subscriptions):
        reason = "the user's roles do not allow a subscription"
    else:
        return
    _log.info("subscriber_shut_out", user=str(who), reason=reason)
    session.shut()


def _may_subscribe(permissions: Permissions, kind: str, word: bytes) -> bool:
    if kind != "p":
        return permissions.reads(name_of(word, PREFIXES[kind]).encode())
    prefix = _prefix_of(word).encode()
    return permissions.reads_range(prefix, prefix_end(prefix))

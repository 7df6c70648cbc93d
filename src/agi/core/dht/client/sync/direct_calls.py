"""The gets and puts that a blocking thread makes itself, as generators that yield whenever they wait for replies.

A thread drives them with `poll` (client/sync/fast_path.py), and the simulation with in-memory links. An interrupted
call is simply not resumed, and leaves nothing that could send it again.

They cover the common case: small puts, reads of up to 2 MiB, and replicas that reply quickly and agree. Everything else
falls back to the event loop. A read restarts there, and a put keeps its version, so it stays idempotent.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from typing import Protocol, TypeAlias, TypeVar

import msgspec
import xxhash

from agi.core.dht.client.batching.batch import Batch
from agi.core.dht.client.batching.direct_reads import settled
from agi.core.dht.client.batching.options import CallOptions
from agi.core.dht.client.batching.sinks import NO_CALLERS, Callers, Futures
from agi.core.dht.client.batching.state_machine import GET, PUT, Stamp
from agi.core.dht.client.batching.versions import Versions
from agi.core.dht.client.cluster.remote_node import Remote
from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.client.timing import DETOUR_S, FALLBACK_AFTER_S, PUT_LATE_S
from agi.core.dht.errors import LinkClosed
from agi.core.dht.protocol.formats.omitted_values import LARGE_RECORD_BYTES, is_header_of
from agi.core.dht.protocol.formats.record import FLAGS
from agi.core.dht.protocol.wire.messages import Message, ReplicaPut, ReplicaPutReply, ReplicaRead, ReplicaReadReply
from agi.core.dht.transport.codec import encode
from agi.core.dht.types import QUORUM, replies_needed

T = TypeVar("T")
Heard: TypeAlias = list[tuple[Remote, Message]]
Steps: TypeAlias = Generator[None, Heard, T]
"""A call that is sent the messages that have arrived, or none after FALLBACK_AFTER_S or when a socket has closed."""

VALUE_BYTES_MAX = 16 * 1024
"""A frame with a value of this size fits into a socket's buffer, so that sending it never waits."""
READ_BYTES_MAX = 2 * 1024 * 1024
"""Larger records are read through the event loop, because they might not arrive within FALLBACK_AFTER_S."""


class Socket(Protocol):
    def send(self, frame: bytes) -> None:
        """Raises LinkClosed."""


class Sockets(Protocol):
    name: str

    @property
    def by_node(self) -> Mapping[Remote, Socket]: ...

    def drop(self, node: Remote) -> None: ...


class UseEventLoop:
    """A result that tells the caller to fall back to the event loop. `timeout_s` is the remaining timeout, or None if
    none of it was used."""

    def __init__(self, timeout_s: float | None) -> None:
        self.timeout_s = timeout_s


AT_ONCE = UseEventLoop(None)


class ThreadPut(msgspec.Struct):
    """A put that some replicas have not acknowledged."""

    key: bytes
    value: bytes
    options: CallOptions
    stamp: Stamp
    nodes: Sequence[Remote]
    sent: float
    replies: dict[Remote, ReplicaPutReply] = {}
    acks: int = 0

    def take(self, node: Remote, reply: ReplicaPutReply, now: float) -> None:
        if node not in self.replies:
            self.replies[node] = reply
            if reply.error is None and not reply.superseded:
                node.set_version(reply.hlc, self.sent, now)
                self.acks += 1


class DirectCalls:
    """One client's calls over these sockets, one at a time.

    Attributes:
        number: the id of the last request.
        resume_at: until when calls should go through the event loop.
    """

    def __init__(self, core: ClientCore, sockets: Sockets) -> None:
        assert core.session is not None
        self._core = core
        self._cluster = core.session.cluster
        self._main_puts = core.session.dispatcher.puts
        self._sizes = core.session.dispatcher.pacing.sizes
        self._sockets = sockets
        self._now = core.clock.monotonic
        self._versions = Versions(xxhash.xxh3_64_intdigest(sockets.name.encode()), core.clock)
        self._versions.sibling = self._main_puts.versions
        self._main_puts.versions.sibling = self._versions
        self._acknowledged: dict[int, ThreadPut] = {}
        """The puts that have returned, and still await the other replicas' replies."""
        self.number = 0
        self.resume_at = 0.0

    def get(self, key: bytes) -> Steps[bytes | UseEventLoop | None]:
        """Returns the record of a key, None if there is none, or UseEventLoop."""
        cluster = self._cluster
        level = self._core.level(GET, None)
        linked = self._sockets.by_node
        nodes = cluster.readers([key], level) if level <= QUORUM and self._sizes.mean_bytes <= READ_BYTES_MAX else {}
        if not nodes or not nodes.keys() <= linked.keys():
            return AT_ONCE
        is_large = self._sizes.mean_bytes >= LARGE_RECORD_BYTES
        self.number = number = self.number + 1
        trace = f"{self._sockets.name}:{number}"
        began = self._now()
        request = ReplicaRead(number, cluster.epoch, trace, [key])
        for node in nodes:
            try:
                linked[node].send(encode(request))
            except LinkClosed:
                self._sockets.drop(node)
                return AT_ONCE
            request.values_wanted = 0  # Only the first replica sends a large value.
            request.headers = is_large
        answers: dict[Remote, bytes | None] = {}
        now_ms = 0
        while len(answers) < len(nodes):
            heard = yield
            now = self._now()
            for node, message in heard:
                if isinstance(message, ReplicaPutReply):
                    self._take_late(node, message, now)
                elif isinstance(message, ReplicaReadReply) and message.id == number:
                    cluster.laggards.observe(node.node_id, now - began, now)
                    if message.error is not None or len(message.records) != 1:
                        return AT_ONCE
                    answers[node] = message.records[0]
                    now_ms = message.now_ms if message.now_ms > now_ms else now_ms
            if not heard:
                if not nodes.keys() <= linked.keys():
                    return AT_ONCE
                if now >= began + FALLBACK_AFTER_S:
                    self.resume_at = now + DETOUR_S
                    return UseEventLoop(self._core.timeout_s - FALLBACK_AFTER_S)
        record = answers.pop(next(iter(nodes)))
        for other in answers.values():
            if other != record and not is_header_of(key, other, record):
                return AT_ONCE
        if is_large or (record and len(record) >= LARGE_RECORD_BYTES):
            self._sizes.learn([record])
        if record and record[FLAGS]:
            is_clear, record = settled(key, record, now_ms)
            if not is_clear:
                return AT_ONCE
        self._core.calls.ended("get", now - began)
        return record

    def put(self, key: bytes, value: bytes, options: CallOptions) -> Steps[int | ThreadPut]:
        """Returns the value's version, 0 if nothing was sent, or the put if the caller must `finish` it."""
        now = self._now()
        linked = self._sockets.by_node
        nodes = self._cluster.replicas([key], options.level, now) if len(value) <= VALUE_BYTES_MAX else ()
        if not nodes or not all(map(linked.__contains__, nodes)):
            return 0
        if (stamp := self._versions.stamp(nodes, 1, options.ttl_ms, now)) is None:
            return 0
        self.number = number = self.number + 1
        put = ThreadPut(key, value, options, stamp, nodes, now)
        [version] = stamp.versions
        epoch = self._cluster.epoch
        trace = f"{self._sockets.name}:{number}"
        frame = encode(ReplicaPut(number, epoch, trace, version, stamp.writer, [key], [value], stamp.expires_ms))
        for node in nodes:
            try:
                linked[node].send(frame)
            except LinkClosed:
                self._sockets.drop(node)
        needed = replies_needed(options.level, len(nodes))
        while put.acks < needed:
            if len(put.replies) == len(nodes):
                return self._fall_back(put)
            heard = yield
            now = self._now()
            for node, message in heard:
                if isinstance(message, ReplicaPutReply):
                    put.take(node, message, now) if message.id == number else self._take_late(node, message, now)
            if not heard:
                is_late = now >= put.sent + min(PUT_LATE_S, self._core.timeout_s / 2)
                if is_late or len(put.replies) >= needed or not set(nodes) <= linked.keys() | put.replies.keys():
                    return self._fall_back(put)
        if put.acks < len(nodes):
            self._acknowledged[number] = put
        self._core.calls.ended("put", now - put.sent)
        return version

    def _fall_back(self, put: ThreadPut) -> ThreadPut:
        self.resume_at = self._now() + DETOUR_S
        return put

    def _take_late(self, node: Remote, reply: ReplicaPutReply, now: float) -> None:
        if (put := self._acknowledged.get(reply.id)) is not None:
            put.take(node, reply, now)
            if put.acks == len(put.nodes):
                del self._acknowledged[reply.id]

    # --- in the event loop

    async def finish(self, put: ThreadPut) -> int:
        callers = Futures(PUT, put.sent, lambda count, done: self._now(), self._core.calls)
        future = self._core.loop.create_future()
        callers.futures.append(future)
        self._hand_over(put, callers)
        return int(await future)

    def take_late_replies(self, heard: Heard) -> None:
        """Hands the puts that a replica has missed over to the event loop, which has a coordinator complete them."""
        now = self._now()
        for node, message in heard:
            if isinstance(message, ReplicaPutReply):
                self._take_late(node, message, now)
        for number, put in list(self._acknowledged.items()):
            if put.acks < len(put.replies) or now - put.sent > PUT_LATE_S:
                del self._acknowledged[number]
                self._hand_over(put, NO_CALLERS)

    def _hand_over(self, put: ThreadPut, callers: Callers) -> None:
        batch = Batch(PUT, put.options, put.sent + self._core.timeout_s, callers)
        batch.keys = [put.key]
        batch.values = [put.value]
        batch.stamp = put.stamp
        self._main_puts.take_over(batch, put.nodes, put.sent, put.replies)

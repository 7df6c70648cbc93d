"""Drives a blocking thread's calls (client/sync/direct_calls.py) over simulated links. Cancelling one interrupts it."""

from __future__ import annotations

import asyncio
import contextlib
from typing import NamedTuple, TypeVar

import msgspec

from agi.core.dht.client import DHTClient
from agi.core.dht.client.api.base import core_of
from agi.core.dht.client.cluster.remote_node import Remote
from agi.core.dht.client.sync.direct_calls import DirectCalls, Heard, Steps, UseEventLoop
from agi.core.dht.client.sync.fast_path import CHECK_S
from agi.core.dht.client.timing import FALLBACK_AFTER_S
from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.protocol.wire.messages import ReplicaPutReply, ReplicaReadReply
from agi.core.dht.transport.base import Link
from agi.core.dht.transport.handshake import greet

T = TypeVar("T")


class _Socket(NamedTuple):
    link: Link

    def send(self, frame: bytes) -> None:
        self.link.send_frame(frame)


class SimulatedThread:
    """Stands in for `BlockingCalls` and its sockets. `keep` must be running."""

    def __init__(self, client: DHTClient) -> None:
        self._client = client
        self._core = core_of(client)
        self.name = f"{self._core.live().name}b"
        self.by_node: dict[Remote, _Socket] = {}
        self.puts = self.hand_overs = 0
        self._calls = DirectCalls(self._core, self)
        self._heard: Heard = []
        self._readable = asyncio.Event()
        self._in_use = asyncio.Lock()

    async def get(self, key: str) -> bytes | None:
        found = await self._drive(self._calls.get(key.encode()))
        if isinstance(found, UseEventLoop):
            return await self._client.get(key, timeout=found.timeout_s)
        return found and found[HEADER:]

    async def put(self, key: str, value: bytes, ttl_seconds: float | None) -> int:
        outcome = await self._drive(self._calls.put(key.encode(), value, self._core.write_options(ttl_seconds)))
        self.puts += bool(outcome)
        if isinstance(outcome, int):
            return outcome or await self._client.put(key, value, ttl_seconds)
        self.hand_overs += 1
        return await self._calls.finish(outcome)

    async def _drive(self, steps: Steps[T]) -> T:
        async with self._in_use:
            try:
                next(steps)
                while True:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(FALLBACK_AFTER_S):
                            await self._readable.wait()
                    steps.send(self._receive())
            except StopIteration as end:
                result: T = end.value
                return result
            except asyncio.CancelledError:
                for node in list(self.by_node):
                    self.drop(node)
                raise

    def _receive(self) -> Heard:
        heard = self._heard
        self._heard = []
        self._readable.clear()
        return heard

    async def keep(self) -> None:
        session = self._core.live()
        hello = msgspec.structs.replace(session.dialer.hello(), name=self.name, run_id="")
        while True:
            for node in [node for node in session.cluster.up if node not in self.by_node]:
                with contextlib.suppress(DHTError):
                    link, _ = await greet(session.dialer.wire, node.address, hello, self, 1.0)
                    link.context = node
                    self.by_node[node] = _Socket(link)
            await asyncio.sleep(CHECK_S)
            if not self._in_use.locked():
                self._calls.take_late_replies(self._receive())

    def drop(self, node: Remote) -> None:
        socket = self.by_node.pop(node, None)
        if socket is not None:
            socket.link.context = None
            socket.link.close()

    def message(self, link: Link, message: msgspec.Struct) -> None:
        if isinstance(link.context, Remote) and isinstance(message, ReplicaPutReply | ReplicaReadReply):
            self._heard.append((link.context, message))
            self._readable.set()

    def link_closed(self, link: Link, error: DHTError | None) -> None:
        if isinstance(link.context, Remote):
            self.drop(link.context)
            self._readable.set()

"""A node in a background thread, whose clocks a test moves, whose traffic it counts, and whose clients it kills."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import selectors
import threading
import time
from collections.abc import Coroutine, Iterator, Sequence
from typing import Any
from unittest import mock

from cluster import LOST, Cluster, KeptStore

from agi.core.dht import DHTClient
from agi.core.dht.client.api.base import core_of
from agi.core.dht.protocol.wire.messages import Message, Ping, Pong
from agi.core.dht.ring import token_bytes
from agi.core.dht.runtime.clock import SystemClock
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.transport.codec import encode

TURN_S = 5e-5
"""The duration of one loop iteration."""
SHORT_S = 0.005
"""The loop skips waits up to this long, such as those for a fuller batch."""
RECONNECTED_S = 6.0
"""Clients have found a restarted node after this time."""
WRITE_S = 1.0
"""Each write moves the wall clock this far, so that the writes of one step expire at distinct instants."""


class _Time(selectors.DefaultSelector):
    """Virtual time, which passes only while the loop waits. No call times out because the machine is busy."""

    now_s = 1000.0
    hurried = False

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        skips = timeout is not None and (self.hurried or timeout <= SHORT_S)
        ready = super().select(0 if skips else timeout)
        self.now_s += TURN_S + (0 if ready else timeout or 0)
        return ready


class _CountingStore(KeptStore):
    def __init__(self, rig: Rig) -> None:
        super().__init__(token_bytes("xxh3"))
        self._rig = rig

    def write(self, batch: RecordBatch) -> None:
        super().write(batch)
        self._rig.bytes += sum(len(key) + len(record) for key, record in batch.records.items())
        if batch.records and self._rig.writes_take_time:
            self._rig.move_clock(WRITE_S)


class Rig:
    """Use it in a `with` statement.

    Attributes:
        bytes: how many bytes were sent to the node, received from it, or written to its store.
        writes_take_time: whether each write takes WRITE_S.
    """

    def __init__(self) -> None:
        self.bytes = 0
        self.writes_take_time = False
        self._time = _Time()
        self._moved_s = 0.0
        self._start_s = time.time()
        self._loop = asyncio.SelectorEventLoop(self._time)
        self._loop.time = lambda: self._time.now_s
        self._hosts: dict[DHTClient, str] = {}
        self._messages_left: dict[str, int] = {}
        self._numbers = itertools.count()
        self._kills: dict[str, asyncio.Task[None]] = {}
        self._exits = contextlib.ExitStack()
        self._cluster = Cluster(1, factor=1, store=lambda _: _CountingStore(self))

    def __enter__(self) -> Rig:
        clocks = {"monotonic": self._loop.time, "boottime": self._boottime, "wall_ms": lambda: int(self.now * 1000)}
        exits = self._exits
        thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        threads = thread, threading.current_thread()  # The clients of other tests stay on the real clocks.
        for name, virtual in clocks.items():

            def read(virtual=virtual, real=getattr(SystemClock(), name)) -> float:  # noqa: B008  # Not patched yet.
                return virtual() if threading.current_thread() in threads else real()

            exits.enter_context(mock.patch.object(SystemClock, name, staticmethod(read)))
        thread.start()
        exits.callback(self._loop.close)
        exits.callback(thread.join)
        exits.callback(self._loop.call_soon_threadsafe, self._loop.stop)
        self._cluster.rule(self._pass_on)
        self.run(self._cluster.__aenter__())
        exits.callback(lambda: self.run(self._stop()))
        return self

    async def _stop(self) -> None:
        self._time.hurried = True
        await asyncio.gather(*self._kills.values())
        await self._cluster.stop()

    def __exit__(self, *_: object) -> None:
        self._exits.close()

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    # --- time

    def _boottime(self) -> float:
        return self._time.now_s + self._moved_s

    @property
    def now(self) -> float:
        """The wall time of the node and its clients."""
        return self._start_s + self._boottime() - 1000

    def move_clock(self, seconds: float) -> None:
        """Lets time pass as if the machine were suspended, so that no timers fire."""
        self._moved_s += max(0.0, seconds)

    def expiries(self, client: DHTClient) -> list[float]:
        """Returns the instants at which any of the live keys expire, in order."""

        async def scan() -> set[float]:
            return {entry.expires_ms / 1000 async for entry in client.iterate_entries("") if entry.expires_ms}

        return sorted(self.run(scan()))

    # --- clients

    def client(self) -> DHTClient:
        host = f"client{next(self._numbers)}"
        client = self.run(self._cluster.client(host=host))
        self._hosts[client] = host
        return client

    def settle(self, client: DHTClient) -> None:
        """Waits for the background work that a client's integrations have started."""

        async def wait() -> None:
            while upkeep := core_of(client).upkeep:
                await asyncio.wait(upkeep)

        if core_of(client).upkeep:
            self.run(wait())

    def kill_after(self, client: DHTClient, messages: int) -> None:
        """Kills a client when it has sent this many more messages. It gets no chance to clean up."""
        self._messages_left[self._hosts[client]] = messages

    def end(self, client: DHTClient) -> bool:
        """Kills a client now. Returns whether it had been killed before."""
        host = self._hosts[client]

        async def end() -> bool:
            killed = host in self._kills
            await self._kill(host)
            return killed

        return self.run(end())

    def _kill(self, host: str) -> asyncio.Task[None]:
        async def close() -> None:
            [client] = [client for client in self._hosts if self._hosts[client] == host]
            for task in core_of(client).upkeep:
                task.cancel()
            self._time.hurried = True
            await client.close()
            self._time.hurried = False

        if host not in self._kills:
            self._messages_left[host] = -1
            self._kills[host] = self._loop.create_task(close())
        return self._kills[host]

    def _pass_on(self, src: str, dst: str, message: Message) -> Sequence[float] | None:
        if isinstance(message, Ping | Pong):
            return None
        self.bytes += len(encode(message))
        if src not in self._messages_left:
            return None
        self._messages_left[src] -= 1
        if self._messages_left[src] >= 0:
            return None
        self._kill(src)
        return LOST

    # --- the node

    @contextlib.contextmanager
    def outage(self) -> Iterator[list[float]]:
        """Stops the node, and restarts it afterwards. Meanwhile, timeouts run out at once. Yields a list that receives
        the virtual duration of each coroutine that other threads run on the loop."""
        durations = []
        submit = asyncio.run_coroutine_threadsafe

        async def hurry(coroutine: Coroutine[Any, Any, Any]) -> Any:
            began = self._loop.time()
            self._time.hurried = True
            try:
                return await coroutine
            finally:
                self._time.hurried = False
                durations.append(self._loop.time() - began)

        with mock.patch("asyncio.run_coroutine_threadsafe", lambda coroutine, loop: submit(hurry(coroutine), loop)):
            self.run(self._cluster.down(0))
            yield durations
            self.run(self._cluster.up(0))
            self.run(asyncio.sleep(RECONNECTED_S))

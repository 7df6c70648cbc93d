"""An in-process transport for tests and cluster simulations, with fault injection and deterministic replay.

A `MemoryNetwork` connects hosts, and a `MemoryTransport` is one host's access to it. Messages pass through the codec,
so no objects are shared and all frame limits apply. The network's hooks decide the fate of each message and connection
attempt. Nothing here uses randomness or set order, so with deterministic hooks and a deterministic loop, two runs
produce identical traces.

    network = MemoryNetwork()
    server = await MemoryTransport(network, "b").listen("b:7000", handler)
    link = await MemoryTransport(network, "a").connect("b:7000", other_handler)
    network.policy = lambda src, dst, message: [0.010, 0.500] if src == "a" else []   # duplicate; drop replies

If the policy drops a message, the link stays open. That is harsher than TCP, but the transport contract allows it:
delivery is at most once, unless the policy duplicates a message.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import logging
import math
import zlib
from collections.abc import Callable, Sequence
from functools import partial

from agi.core.dht.errors import ConnectFailed, DHTError, LinkClosed, Overloaded
from agi.core.dht.protocol.wire.messages import Message, Ping, Pong
from agi.core.dht.transport.base import (
    CONNECT_TIMEOUT_S,
    IDLE_TIMEOUT_S,
    PING_INTERVAL_S,
    POOL_AFTER_S,
    SEND_BUFFER_BYTES_MAX,
    TRANSFER_BREAK_S,
    Link,
    LinkHandler,
    Listener,
    Transport,
)
from agi.core.dht.transport.codec import FrameReader, encode
from agi.core.dht.transport.keepalive import Keepalive, KeepaliveAction
from agi.core.dht.types import BULK_VALUE_BYTES, format_address, parse_address

_log = logging.getLogger("agi.core.dht.transport")
_PING = encode(Ping())
_PONG = encode(Pong())
_FIRST_PORT = 40_000
_WILDCARDS = ("", "0.0.0.0", "::")
_AT_ONCE = (0.0,)


def _deliver_at_once(src: str, dst: str, message: Message) -> Sequence[float]:
    return _AT_ONCE


def _yes(src: str, dst: str) -> bool:
    return True


def _no(src: str, dst: str) -> bool:
    return False


class MemoryNetwork:
    """The shared network of one test or simulation. Hosts are plain names.

    Hooks (they must not modify the message):
        policy(src, dst, message): returns the delay in seconds of each delivered copy. `[]` drops the message, and two
        entries duplicate it. It also applies to pings and pongs. Default: one copy, immediately and in order.
        can_connect(src, dst): whether the packets of a connection attempt arrive. If it returns False while a link
        closes, the other side stays half-open. Default: always.
        refuses(src, dst): whether an attempt that `can_connect` blocks fails immediately (True), or times out as in a
        partition (False, the default).
        trace(line): receives a deterministic line for every connect, delivery, drop and close.

    Attributes:
        delivered, dropped, duplicated: message counts so far. A message that arrives at a closed link is dropped.
        reports_progress: whether `carry` reports the progress of slow messages to their links.
    """

    def __init__(self) -> None:
        self.policy: Callable[[str, str, Message], Sequence[float]] = _deliver_at_once
        self.can_connect: Callable[[str, str], bool] = _yes
        self.refuses: Callable[[str, str], bool] = _no
        self.trace: Callable[[str], None] | None = None
        self.reports_progress = False
        self.delivered = 0
        self.dropped = 0
        self.duplicated = 0
        self._listeners: dict[tuple[str, str], _MemoryListener] = {}
        self._transports: dict[str, list[MemoryTransport]] = {}
        self._next_port: dict[str, int] = {}
        # The network has its own heap, because the loop's does not preserve the order of equal deadlines.
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._sequence = 0
        self._wake: asyncio.Handle | None = None
        self._wake_at = 0.0

    def crash(self, host: str, notice_after_s: float | None = None) -> None:
        """Crashes a host: its links, listeners and transports disappear without notifying its handlers.

        Messages that it has already sent still arrive. Its peers get `link_closed` after `notice_after_s`, as when the
        kernel closes a killed process's sockets. With None, they only notice through their idle timeout, as when the
        machine fails. To restart the host, create a new MemoryTransport with the same name.
        """
        self._say(f"crash {host}")
        for transport in self._transports.pop(host, []):
            transport.crashed = True
            for link in list(transport.links):
                link.vanish()
                if notice_after_s is not None:
                    error = LinkClosed(f"{link.other.peer} crashed")
                    self.at(self.now() + notice_after_s, partial(link.other.ended, error))
        for key in [key for key in self._listeners if key[0] == host]:
            del self._listeners[key]

    def cut(self, link: Link) -> None:
        """Breaks one link. Both sides get `link_closed` with LinkClosed, and messages in flight are lost."""
        assert isinstance(link, _MemoryLink)
        for end in (link, link.other):
            self.at(self.now(), partial(end.ended, LinkClosed(f"the link to {end.peer} was cut")))

    # --- for the transports

    def unheard(self, link: Link) -> None:
        """Called when a message sent on `link` arrives after the other end has closed. Does nothing here; a simulation
        overrides it to reset the connection."""

    def carry(self, link: Link, size: int, arrival: float, deliver: Callable[[], None]) -> None:
        """Delivers a message of this size that was sent on `link`, or the link's end. A simulation overrides it to
        charge both hosts for the work."""
        self.at(arrival, deliver)

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    def at(self, when: float, action: Callable[[], None]) -> None:
        """Schedules an action at a loop time. Actions with equal times run in scheduling order."""
        self._sequence += 1
        heapq.heappush(self._queue, (when, self._sequence, action))
        if self._wake is None or when < self._wake_at:
            self._arm()

    def _arm(self) -> None:
        if self._wake is not None:
            self._wake.cancel()
        loop = asyncio.get_running_loop()
        self._wake_at = self._queue[0][0]
        if self._wake_at <= loop.time():
            self._wake = loop.call_soon(self._run)
        else:
            self._wake = loop.call_at(self._wake_at, self._run)

    def _run(self) -> None:
        # A timer may fire one clock tick early, but its actions are still due.
        now = max(self.now(), self._wake_at)
        last = self._sequence  # Actions scheduled by these ones run in the next iteration.
        self._wake_at = -math.inf  # Keeps them from arming a timer during this iteration.
        queue = self._queue
        try:
            while queue and queue[0][0] <= now and queue[0][1] <= last:
                heapq.heappop(queue)[2]()
        finally:
            self._wake = None
            if queue:
                self._arm()

    def _say(self, line: str) -> None:
        if self.trace is not None:
            self.trace(line)

    def _port(self, host: str) -> int:
        port = self._next_port.get(host, _FIRST_PORT)
        while (host, str(port)) in self._listeners:
            port += 1
        self._next_port[host] = port + 1
        return port


class MemoryTransport(Transport):
    """One host's access to a MemoryNetwork.

    It can listen on its own name, on a wildcard host, or on `unix:/path`, which only the same host can reach.

    Args:
        network: the network that it shares with the other hosts.
        host: its name, as used in addresses.
        ping_interval_s, idle_timeout_s: see transport/keepalive.py.
    """

    def __init__(
        self,
        network: MemoryNetwork,
        host: str,
        *,
        ping_interval_s: float = PING_INTERVAL_S,
        idle_timeout_s: float = IDLE_TIMEOUT_S,
    ) -> None:
        self.network = network
        self.host = host
        self.crashed = False
        self.ping_interval_s = ping_interval_s
        self.idle_timeout_s = idle_timeout_s
        self.links: dict[_MemoryLink, None] = {}
        network._transports.setdefault(host, []).append(self)

    def call_for(self, handler: LinkHandler, callback: Callable[[], None]) -> None:
        """Runs a callback of a link's owner. A simulation overrides it to run that in the owner's process."""
        callback()

    async def listen(self, address: str, handler: LinkHandler) -> Listener:
        network = self.network
        if address.startswith("unix:"):
            key = (self.host, address)
        else:
            host, _, port = address.rpartition(":")
            if host.strip("[]") not in (self.host, *_WILDCARDS):
                raise ConnectFailed(f"cannot listen on {address}: not an address of {self.host}")
            key = (self.host, port if int(port) else str(network._port(self.host)))
            address = format_address(self.host, int(key[1]))
        if self.crashed or key in network._listeners:
            raise ConnectFailed(f"cannot listen on {address}: {'the host is down' if self.crashed else 'in use'}")
        listener = network._listeners[key] = _MemoryListener(self, key, address, handler)
        return listener

    async def connect(self, address: str, handler: LinkHandler, timeout_s: float = CONNECT_TIMEOUT_S) -> Link:
        network = self.network
        unix = address.startswith("unix:")
        host, port = (self.host, address) if unix else parse_address(address)

        if not network.can_connect(self.host, host):
            if network.refuses(self.host, host):
                network._say(f"refuse {self.host}>{address}")
                raise ConnectFailed(f"cannot connect to {address}: refused")
            network._say(f"unanswered {self.host}>{address}")
            await asyncio.sleep(timeout_s)
            raise ConnectFailed(f"cannot connect to {address}: no answer in time")

        await asyncio.sleep(0)
        listener = network._listeners.get((host, str(port)))
        if self.crashed or listener is None:
            network._say(f"refuse {self.host}>{address}")
            raise ConnectFailed(f"cannot connect to {address}: {'this host is down' if self.crashed else 'refused'}")

        here = address if unix else format_address(self.host, network._port(self.host))
        link = _MemoryLink(self, handler, peer=address)
        link.other = _MemoryLink(listener.transport, listener.handler, peer=here, accepted=True)
        link.other.other = link
        network._say(f"connect {link.name}")
        link.opened()
        link.other.opened()
        return link


class _MemoryListener(Listener):
    def __init__(self, transport: MemoryTransport, key: tuple[str, str], address: str, handler: LinkHandler) -> None:
        self.transport = transport
        self.handler = handler
        self.address = address
        self._key = key

    async def close(self) -> None:
        listeners = self.transport.network._listeners
        if listeners.get(self._key) is self:
            del listeners[self._key]


class _MemoryLink(Link):
    """One end of an in-memory connection between two test hosts. `other` is the opposite end."""

    other: _MemoryLink

    def __init__(self, transport: MemoryTransport, handler: LinkHandler, peer: str, *, accepted: bool = False) -> None:
        self.peer = peer
        self.context = None
        self.closed = False
        self._transport = transport
        self._network = transport.network
        self._handler = handler
        self.heard_at = self._network.now()
        self._keepalive = Keepalive(transport.ping_interval_s, transport.idle_timeout_s, self.heard_at)
        self._asks = not accepted  # As in NativeLink.
        self.unanswered = False
        self._in_flight_bytes = 0
        self._last_arrival = 0.0

    @property
    def name(self) -> str:
        return f"{self.other.peer}>{self.peer}"

    @property
    def host(self) -> str:
        return self._transport.host

    def opened(self) -> None:
        self._transport.links[self] = None
        self._network.at(self._network.now() + self._transport.ping_interval_s, self._tick)

    # --- Link

    def last_heard(self) -> float:
        """A real link would be reporting the progress of a large message that is in flight."""
        if self._network.reports_progress:
            return self.heard_at
        is_transferring = max(self._in_flight_bytes, self.other._in_flight_bytes) >= BULK_VALUE_BYTES
        return self._network.now() if is_transferring else self.heard_at

    def send_frame(self, frame: bytes) -> None:
        if self.closed:
            raise LinkClosed(f"the link to {self.peer} is closed")
        if self._in_flight_bytes and self._in_flight_bytes + len(frame) > SEND_BUFFER_BYTES_MAX:
            raise Overloaded(f"{self._in_flight_bytes} bytes are already queued for {self.peer}")
        if self._asks:
            self.unanswered = True
        self._launch(frame)

    def flush(self) -> None:
        """Does nothing, because messages are never buffered."""

    def close(self, error: DHTError | None = None) -> None:
        if self.closed:
            return
        network = self._network
        self.vanish()
        network.at(network.now(), partial(self._report_closed, error))
        if network.can_connect(self._transport.host, self.other._transport.host):
            network.carry(self, 0, max(network.now(), self._last_arrival), partial(self.other.ended, None))

    # --- the network's side

    def ended(self, error: DHTError | None) -> None:
        """Called by the network when the link has closed."""
        if not self.closed:
            self.vanish()
            self._report_closed(error)

    def note_progress(self, seconds: float) -> None:
        """Called by the network while a slow message is arriving, with the seconds since the last call."""
        if self.closed:
            return
        self._note_heard()
        self.note_slow_arrival(seconds)
        self.has_carried_bulk |= self.slow_transfer_s > POOL_AFTER_S
        self._report_progress(seconds)

    def _note_heard(self) -> None:
        self.heard_at = self._network.now()
        self.unanswered = False
        if self.heard_at > self.receiving_at + TRANSFER_BREAK_S:
            self.slow_transfer_s = 0.0

    def _report_progress(self, seconds: float) -> None:
        if self.on_progress is not None:
            self._transport.call_for(self._handler, partial(self.on_progress, seconds))

    def vanish(self) -> None:
        """Closes the link without notifying its handler or the other end."""
        self.closed = True
        self._transport.links.pop(self, None)

    def _report_closed(self, error: DHTError | None) -> None:
        if self._transport.crashed:
            return
        self._network._say(f"close {self.name} {type(error).__name__ if error else 'in order'}")
        try:
            self._handler.link_closed(self, error)
        except Exception:  # noqa: BLE001  # A handler's exception affects only its link.
            _log.exception("the handler of the link to %s failed", self.peer)

    def _launch(self, frame: bytes) -> None:
        network = self._network
        message = _decode(frame)
        delays = network.policy(self._transport.host, self.other._transport.host, message)
        if not delays:
            self._drop(frame, message, "lost")
            return
        now = network.now()
        network.duplicated += len(delays) - 1
        for number, delay_s in enumerate(delays):
            copy = _decode(frame) if number else message
            arrival = now + delay_s
            self._last_arrival = max(self._last_arrival, arrival)
            self._in_flight_bytes += len(frame)
            network.carry(self, len(frame), arrival, partial(self._arrive, frame, copy))

    def _arrive(self, frame: bytes, message: Message) -> None:
        self._in_flight_bytes -= len(frame)
        if self.other.closed:
            self._drop(frame, message, "closed")
            self._network.unheard(self)
            return
        self._network.delivered += 1
        self.other.has_carried_bulk |= len(frame) >= BULK_VALUE_BYTES
        if self._network.trace is not None:
            self._network.trace(f"deliver {self.name} {_describe(frame, message)}")
        self.other._receive(message)

    def _drop(self, frame: bytes, message: Message, why: str) -> None:
        self._network.dropped += 1
        if self._network.trace is not None:
            self._network.trace(f"drop {self.name} {_describe(frame, message)} {why}")

    def _receive(self, message: Message) -> None:
        self._note_heard()
        if message.__class__ is Ping:
            with contextlib.suppress(Overloaded):
                self.send_frame(_PONG)
        elif isinstance(message, Pong):
            if message.receiving_s > 0:
                self._report_progress(message.receiving_s)
        else:
            try:
                self._handler.message(self, message)
            except Exception as error:  # noqa: BLE001  # A handler's exception ends only its link.
                _log.exception("the handler of the link to %s failed", self.peer)
                self.close(LinkClosed(f"a message could not be handled: {type(error).__name__}"))

    def _tick(self) -> None:
        """Runs the keepalive check, once per ping interval."""
        if self.closed:
            return
        now = self._network.now()
        action = self._keepalive.judge(self.heard_at, now, now, unanswered=self.unanswered)
        if action is KeepaliveAction.GONE:
            self.close(LinkClosed(f"{self.peer} was silent for {now - self.heard_at:.1f} s"))
            return
        if action is KeepaliveAction.ASK:
            with contextlib.suppress(Overloaded):
                self.send_frame(_PING)
            self.unanswered = True
        self._network.at(self._network.now() + self._transport.ping_interval_s, self._tick)


def _decode(frame: bytes) -> Message:
    return FrameReader().feed(frame)[0]


def _describe(frame: bytes, message: Message) -> str:
    return f"{type(message).__name__} {len(frame)} bytes {zlib.crc32(frame):08x}"

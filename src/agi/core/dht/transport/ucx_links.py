"""Links that send large frames over UCX alongside their TCP connection (`network.transport: ucx`).

Both sides advertise their UCX address in the Hello. After that, a large frame goes over UCX, and an `Aside` placeholder
takes its position in the TCP stream. Messages therefore stay in order, and TCP still detects a dead peer. The receiver
prefetches at most AHEAD_BYTES, so frames cannot exhaust its memory.

If UCX fails, the link closes like any broken link, and new links to that process use only TCP for a while.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
import socket
from collections.abc import Iterator, Mapping
from itertools import chain

import msgspec

from agi.core.dht.errors import FrameTooLarge, LinkClosed, Overloaded
from agi.core.dht.protocol.wire.messages import Aside, Hello, Message
from agi.core.dht.transport.base import IDLE_TIMEOUT_S, PING_INTERVAL_S, SEND_BUFFER_BYTES_MAX, LinkHandler
from agi.core.dht.transport.codec import FrameReader, encode
from agi.core.dht.transport.native import HEARTBEATS, NativeLink, NativeTransport
from agi.core.dht.transport.port_mux import PortMux
from agi.core.dht.transport.ucx import EndpointFailed, Fetched, Offer, Sent, Ucx, UcxUnusable
from agi.core.dht.types import FRAME_BYTES_MAX

_log = logging.getLogger("agi.core.dht.transport")

BYTES_MIN = 256 * 1024
"""The default minimum size of a message that is sent over UCX instead of TCP. Without RDMA, UCX is slower than sockets
for smaller ones."""
AHEAD_BYTES = 8 * 1024 * 1024
"""The maximum number of bytes that one connection fetches over UCX ahead of the message that it is handling."""
OFFERS_MAX = 100_000
"""The maximum number of messages that a peer may have announced over UCX on one connection without their having been
fetched. Only a faulty sender gets near it."""
TICK_S = 0.005
"""The polling interval while transfers are in flight, because UCX misses events on some networks."""
DISTRUST_S = 60.0
"""After a UCX transfer to a process fails, connections to that process use only TCP for this long."""
AWAITED_S = 10.0
"""A link closes if its next frame does not arrive over UCX within this time."""
MORE_BYTES = 256 * 1024
"""While a connection waits for a large message to arrive over UCX, it buffers about this many bytes of later TCP
messages before it stops reading."""
STALLED_S = 2.0
"""If a connection closes while the peer has fetched none of its pending UCX messages for this long, UCX is blamed, and
new connections to that peer use TCP for a while."""
KEPT_S = 30.0
"""How long the UCX connection to a process stays open after the last TCP connection to it has closed."""
_TOKEN_BYTES = 8
_ADDRESS = slice(_TOKEN_BYTES + 4, None)


class UcxTransport(NativeTransport):
    """A NativeTransport that sends large frames over UCX if the peer supports it. Unix socket links never use UCX.

    Args:
        bytes_min: the minimum size of a message sent over UCX, or 0 to use the peer's setting.
    """

    def __init__(
        self,
        *,
        bytes_min: int = 0,
        ping_interval_s: float = PING_INTERVAL_S,
        idle_timeout_s: float = IDLE_TIMEOUT_S,
        bound: Mapping[str, socket.socket] | None = None,
        port: PortMux | None = None,
    ) -> None:
        """Sets up the TCP transport and starts a UCX worker. Raises UcxUnusable."""
        super().__init__(ping_interval_s=ping_interval_s, idle_timeout_s=idle_timeout_s, bound=bound, port=port)
        self.bytes_min = bytes_min
        self.traffic.ucx_bytes = 0
        self._ucx = Ucx()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._soon: asyncio.Handle | None = None
        self._tick: asyncio.TimerHandle | None = None
        self._by_token: dict[bytes, UcxLink] = {}
        self._endpoints: dict[bytes, int] = {}
        """The UCX connection (endpoint) to each peer process, by UCX address. Closing one also closes the opposite
        direction, so it stays open for a while after the last TCP connection to that process."""
        self._by_number: dict[int, tuple[UcxLink, int, int]] = {}
        """For each UCX transfer in flight, by its number: the connection that it belongs to, the message's sequence
        number there, and its size."""
        self._distrusted: dict[bytes, float] = {}
        self.awaiting: set[UcxLink] = set()
        """Links that are waiting for a UCX frame."""

    def new_link(self, handler: LinkHandler, *, accepted: bool = False) -> NativeLink:
        return UcxLink(self, handler, accepted=accepted)

    def offer(self, link: UcxLink) -> bytes:
        """Prepares a connection to receive messages over UCX. Returns the bytes to advertise to the peer in the
        handshake: a random id of the connection, the minimum message size for using UCX, and this process's UCX
        address."""
        if self._loop is None:
            self._loop = link.loop
            link.loop.add_reader(self._ucx.event_fd, self._progress)
        self._by_token[link.token] = link
        self.progress_soon()
        return link.token + self.bytes_min.to_bytes(4, "big") + self._ucx.address

    def reach(self, link: UcxLink, address: bytes) -> bool:
        """Opens a UCX connection to the peer's UCX address, unless one exists. Returns False if that fails, or UCX has
        recently failed for that peer, so that `link` must use TCP instead."""
        if self._distrusted.get(address, 0.0) > link.loop.time():
            return False
        if address not in self._endpoints:
            try:
                self._endpoints[address] = self._ucx.connect(address)
            except UcxUnusable as error:
                self.distrust(link, address, str(error))
                return False
        return True

    def distrust(self, link: UcxLink, address: bytes, reason: str) -> None:
        """Makes links to a process fall back to TCP for a while. If UCX has never reached that process, the fallback is
        permanent, because each new attempt would leak its messages."""
        now = link.loop.time()
        self._distrusted = {known: until for known, until in self._distrusted.items() if until > now}
        worked = address not in self._endpoints or self._ucx.is_proven(self._endpoints[address])
        self._distrusted[address] = max(self._distrusted.get(address, 0.0), now + DISTRUST_S if worked else math.inf)
        how_long = f"for {DISTRUST_S:g} s" if worked else "from now on"
        _log.warning("large messages to %s use TCP %s: %s", link.peer, how_long, reason)

    def carry(self, link: UcxLink, theirs: bytes, number: int, frame: bytes) -> None:
        """Starts sending one large message over UCX. `theirs` holds the UCX parameters from the peer's handshake, and
        `number` is the message's sequence number on `link`. Raises UcxUnusable."""
        token = theirs[:_TOKEN_BYTES]
        endpoint = self._endpoints.get(theirs[_ADDRESS])
        if endpoint is None:
            raise UcxUnusable("the UCX connection to the peer was lost")
        sending = self._ucx.send(endpoint, token + number.to_bytes(8, "big"), frame)
        self._by_number[sending] = link, number, len(frame)
        self._count_ucx(len(frame))
        self.traffic.bytes_sent += len(frame)
        self.progress_soon()

    def _count_ucx(self, size: int) -> None:
        self.traffic.ucx_bytes = (self.traffic.ucx_bytes or 0) + size

    def fetch(self, link: UcxLink, number: int, offer: Offer) -> None:
        self._by_number[self._ucx.fetch(offer)] = link, number, offer.length
        self.progress_soon()

    def release(self, offer: Offer) -> None:
        self._ucx.release(offer)

    def forget(self, link: UcxLink, address: bytes) -> None:
        self._by_token.pop(link.token, None)
        if address in self._endpoints or any(each is link for each, _, _ in self._by_number.values()):
            link.loop.call_later(KEPT_S, self._let_go, link, address)
        self.progress_soon()

    def _let_go(self, link: UcxLink, address: bytes) -> None:
        """Forgets a closed connection's unfinished UCX transfers, and closes the UCX connection to its peer process
        unless other connections still use it."""
        self._by_number = {number: entry for number, entry in self._by_number.items() if entry[0] is not link}
        if address in self._endpoints and all(link.address != address for link in self._by_token.values()):
            self._ucx.disconnect(self._endpoints.pop(address))
            self.progress_soon()

    def progress_soon(self) -> None:
        if self._soon is None and self._loop is not None:
            self._soon = self._loop.call_soon(self._progress)

    def _progress(self) -> None:
        if self._soon is not None:
            self._soon.cancel()
            self._soon = None
        if self._tick is not None:
            self._tick.cancel()
            self._tick = None
        for event in self._ucx.progress():
            self._take(event)
        assert self._loop is not None
        if not self._ucx.is_idle():
            self.progress_soon()
        elif self._by_number or self.awaiting:
            self._tick = self._loop.call_later(TICK_S, self._progress)
        elif not self._by_token and not self._endpoints:
            self._loop.remove_reader(self._ucx.event_fd)
            self._loop = None

    def _take(self, event: Offer | Sent | Fetched | EndpointFailed) -> None:
        if isinstance(event, Offer):
            link = self._by_token.get(event.header[:_TOKEN_BYTES])
            if link is None:
                self._ucx.release(event)
            else:
                link.on_offer(int.from_bytes(event.header[_TOKEN_BYTES:], "big"), event)
        elif isinstance(event, EndpointFailed):
            self._ucx.disconnect(event.endpoint)
            for address in [known for known, endpoint in self._endpoints.items() if endpoint == event.endpoint]:
                del self._endpoints[address]
                if not self._ucx.is_proven(event.endpoint):
                    self._distrusted[address] = math.inf
        else:
            if (entry := self._by_number.pop(event.number, None)) is None:
                return  # Its link closed long ago.

            link, number, size = entry
            if event.status:
                link.broken(f"UCX could not move a message: status {event.status}")
            elif isinstance(event, Sent):
                link.sent(size)
            else:
                self._count_ucx(size)
                self.traffic.bytes_received += size
                link.fetched(number, event.data)


class UcxLink(NativeLink):
    """A TCP connection that sends its large messages over UCX instead. `token` is a random id that the peer attaches to
    its UCX messages, so that they can be matched to this connection."""

    owner: UcxTransport

    def __init__(self, owner: UcxTransport, handler: LinkHandler, *, accepted: bool = False) -> None:
        super().__init__(owner, handler, accepted=accepted)
        self.token = secrets.token_bytes(_TOKEN_BYTES)
        self._theirs = b""
        """The UCX parameters from the peer's handshake: its id for this connection, the minimum message size for using
        UCX, and its UCX address. Empty while UCX is not in use."""
        self._bytes_min = 0

        self._number = 0
        self._in_flight_bytes = 0
        """The total size of the messages sent over UCX that the peer has not fetched yet."""
        self._moved_at = 0.0
        """When sending over UCX last made progress: the peer fetched a message, or a send began while none was pending.
        Used to detect a stall."""

        self._offers: dict[int, Offer] = {}
        self._frames: dict[int, bytearray] = {}
        self._held = 0
        """The total size of the incoming UCX messages that have been fetched, or are being fetched, but have not been
        handled yet."""

        self._awaited: int | None = None
        self._tail: Iterator[Message] = iter(())
        """The received messages that cannot be handled until an earlier large message arrives over UCX. The first is
        the placeholder that marks that message's position in the TCP stream."""
        self._more: list[Message] = []
        """Messages that arrived over TCP while the link was waiting for a UCX frame. They form the end of `_tail`."""
        self._more_bytes = 0
        self._late: asyncio.TimerHandle | None = None

    @property
    def address(self) -> bytes:
        """The peer's UCX address, once it has advertised it."""
        return self._theirs[_ADDRESS]

    # --- sending

    def send(self, message: msgspec.Struct) -> int:
        if not isinstance(message, Hello) or self.peer.startswith("unix:") or self.closed:
            return super().send(message)
        frame = encode(msgspec.structs.replace(message, ucx=self.owner.offer(self)))
        super().send_frame(frame)  # The Hello must use TCP, because it carries the UCX address.
        return len(frame)

    def agree(self, theirs: bytes) -> None:
        """Records the UCX address and settings that the peer advertised in its handshake, so that large messages use
        UCX from now on."""
        self._theirs = theirs
        self._bytes_min = self.owner.bytes_min or int.from_bytes(theirs[_TOKEN_BYTES:][:4], "big") or BYTES_MIN

    def send_frame(self, frame: bytes) -> None:
        if not self._theirs or len(frame) < self._bytes_min or self.closed:
            return super().send_frame(frame)
        if self._in_flight_bytes and self._in_flight_bytes + len(frame) > SEND_BUFFER_BYTES_MAX:
            raise Overloaded(f"{self._in_flight_bytes} bytes are already queued for {self.peer}")
        if not self.owner.reach(self, self.address):
            self._theirs = b""
            return super().send_frame(frame)
        self._number += 1
        super().send_frame(encode(Aside(self._number)))
        try:
            self.owner.carry(self, self._theirs, self._number, frame)
        except UcxUnusable as error:
            self.broken(str(error))
            raise LinkClosed(f"the link to {self.peer} broke: {error}") from None
        if not self._in_flight_bytes:
            self._moved_at = self.loop.time()
        self._in_flight_bytes += len(frame)
        return None

    def sent(self, size: int) -> None:
        """Records that the peer has finished fetching a message of `size` bytes over UCX."""
        self._in_flight_bytes -= size
        self._moved_at = self.loop.time()

    @property
    def backlog_mark(self) -> float | None:
        return self._moved_at if self._in_flight_bytes else super().backlog_mark

    # --- receiving

    def incoming(self, messages: Iterator[Message]) -> Iterator[Message]:
        """Yields the messages received over TCP in order, replacing each placeholder with the large message that was
        sent over UCX instead. Stops if that message has not arrived yet; handling resumes when it does."""
        for message in messages:
            if isinstance(message, Aside):
                frame = self._frames.pop(message.number, None)
                if frame is None:
                    self._await(message, messages)
                    return
                self._held -= len(frame)
                self._fetch()
                yield from FrameReader().feed(frame)
                continue
            if isinstance(message, Hello) and message.ucx:
                self.agree(message.ucx)
            yield message

    def _await(self, mark: Aside, following: Iterator[Message]) -> None:
        self._more = []
        self._more_bytes = 0
        self._awaited = mark.number
        self._tail = chain((mark,), following, self._more)
        self._late = self.loop.call_later(AWAITED_S, self._give_up)
        self.handling_paused = True
        self.owner.awaiting.add(self)
        self.owner.progress_soon()
        self._fetch()

    def data_received(self, data: bytes) -> None:
        if self.closed:
            return
        messages = self.read(data)
        if self._awaited is None:
            self.handle(self.incoming(iter(messages)))
            return
        # Keep reading, or the link would not notice that the peer has closed it.
        self.handle(message for message in messages if message.__class__ in HEARTBEATS)
        self._more += [message for message in messages if message.__class__ not in HEARTBEATS]
        self._more_bytes += len(data)
        if self._more_bytes > MORE_BYTES:
            self.pause_handling()

    def _give_up(self) -> None:
        reason = "timed out waiting for a UCX message"
        if self.ended:  # The peer had already closed, and the link stayed only for its earlier messages.
            self.finish(ConnectionError(reason))
        else:
            self.broken(reason)

    def on_offer(self, number: int, offer: Offer) -> None:
        if offer.length > FRAME_BYTES_MAX + 4:
            self.owner.release(offer)
            self.close(FrameTooLarge(f"a frame of {offer.length} bytes was announced; the limit is {FRAME_BYTES_MAX}"))
            return
        self._offers[number] = offer
        if len(self._offers) > OFFERS_MAX:
            self.close(Overloaded(f"{OFFERS_MAX} messages are already waiting to be fetched from the peer"))
        else:
            self._fetch()

    def _fetch(self) -> None:
        """Starts fetching the large messages that the peer has offered over UCX: the one that this connection is
        waiting for, and later ones up to AHEAD_BYTES."""
        number = self._awaited if self._awaited in self._offers else next(iter(self._offers), None)
        while number is not None:
            offer = self._offers[number]
            if self._held and self._held + offer.length > AHEAD_BYTES and number != self._awaited:
                return
            del self._offers[number]
            self._held += offer.length
            self.owner.fetch(self, number, offer)
            number = next(iter(self._offers), None)

    def fetched(self, number: int, frame: bytearray) -> None:
        if self.closed:
            return
        self._frames[number] = frame
        if number == self._awaited and self._late is not None:
            self._late.cancel()
            self._late = None
            self.owner.awaiting.discard(self)
            tail = self._tail
            self._awaited = None
            self._tail = iter(())
            self.resume_handling(self.incoming(tail))

    # --- closing

    def finish(self, error: Exception | None) -> None:
        stalled_s = self.loop.time() - self._moved_at
        if (
            self._in_flight_bytes and self._theirs and stalled_s > STALLED_S
        ):  # The peer may be alive but unreachable over UCX.
            self.owner.distrust(self, self.address, f"UCX made no progress for {stalled_s:.1f} s")
        if self._late is not None:
            self._late.cancel()
        self.owner.awaiting.discard(self)
        address = self.address
        self._theirs = b""
        for offer in self._offers.values():
            self.owner.release(offer)
        self._offers.clear()
        self.owner.forget(self, address)
        self._frames.clear()
        super().finish(error)

    def broken(self, reason: str) -> None:
        """Closes the link after a UCX failure."""
        if self.closed:
            return
        if self._theirs:
            self.owner.distrust(self, self.address, reason)
        self.close(LinkClosed(f"the link to {self.peer} broke: {reason}"))
        self.abort()

"""One contract for every wire (transport/base.py): native over TCP and Unix sockets, TLS, UCX, memory."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import math
import socket
import struct
import threading
import time
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import msgspec
import pytest
import uvloop
from transport_harness import DEADLINE_S, HASTY, PATIENT, WIRES, Pair, Recorder, Wire, large, question
from waiting import HANG_S, NEVER_S, until

from agi.core.dht.errors import (
    ConnectFailed,
    FrameTooLarge,
    HelloRefused,
    LinkClosed,
    Overloaded,
    ProtocolMismatch,
)
from agi.core.dht.protocol.wire.messages import Ping
from agi.core.dht.transport import keepalive, memory, native
from agi.core.dht.transport import listener as accepting
from agi.core.dht.transport.base import SEND_BUFFER_BYTES_MAX, Link
from agi.core.dht.transport.codec import MAGIC, encode
from agi.core.dht.transport.handshake import NullLinkHandler
from agi.core.dht.transport.native import NativeTransport
from agi.core.dht.types import FRAME_BYTES_MAX, VALUE_BYTES_MAX

pytestmark = pytest.mark.real_time
MIB = 1024 * 1024
with_black_hole = pytest.mark.parametrize("wire", ["native-tcp", "memory"], indirect=True)
with_raw_bytes = pytest.mark.parametrize("wire", ["native-tcp", "native-tls", "native-unix"], indirect=True)


@pytest.fixture(params=WIRES)
async def wire(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Wire]:
    """A kind of transport. Fails the test that leaves a task behind."""

    def left() -> set[asyncio.Task[object]]:
        return asyncio.all_tasks() - {asyncio.current_task()}

    async with contextlib.AsyncExitStack() as stack:
        wire = WIRES[request.param](tmp_path, stack)
        yield wire
        await wire.end()
    with contextlib.suppress(TimeoutError):
        await until(lambda: not left())
    assert left() == set()


async def _settled(wire: Wire, pair: Pair) -> None:
    """Returns once the pair's other links have delivered all their events."""
    fresh = await wire.another(pair)
    for number in (1, 2):
        fresh.far.send(question(number))
        await pair.client.until(lambda number=number: number in pair.client.ids(fresh.link))
        fresh.link.send(question(number))
        await pair.server.until(lambda number=number: number in pair.server.ids(fresh.far))


async def test_messages_pass_both_ways_unchanged(wire: Wire) -> None:
    pair = await wire.pair()
    assert pair.link.context is None
    assert pair.far.context is None
    assert not pair.link.closed
    assert pair.link.peer == pair.listener.address
    message = large(3, 100)
    assert pair.link.send(message) == len(encode(message))
    pair.far.send(question(4))
    await pair.server.until(lambda: len(pair.server.heard) == 2)
    await pair.client.until(lambda: pair.client.heard)
    assert pair.server.heard[1] == (pair.far, message)
    assert pair.client.heard == [(pair.link, question(4))]


async def test_preencoded_frames_are_delivered(wire: Wire) -> None:
    pair = await wire.pair()
    pair.link.send_frame(encode(question(9)))
    await pair.server.until(lambda: pair.server.ids() == [0, 9])


async def test_ten_thousand_messages_keep_their_order_both_ways(wire: Wire) -> None:
    pair = await wire.pair()
    count = 10_000
    for start in range(1, count + 1, 500):
        for number in range(start, start + 500):
            pair.link.send(question(number))
            pair.far.send(question(number))
        await asyncio.sleep(0)
    await pair.server.until(lambda: len(pair.server.heard) == count + 1)
    await pair.client.until(lambda: len(pair.client.heard) == count)
    assert pair.server.ids() == list(range(count + 1))
    assert pair.client.ids() == list(range(1, count + 1))


async def test_the_largest_values_pass_both_ways(wire: Wire) -> None:
    pair = await wire.pair()
    messages = [large(1, VALUE_BYTES_MAX), question(2), large(3, VALUE_BYTES_MAX)]
    for message in messages:
        pair.link.send(message)
        pair.far.send(message)
    await pair.server.until(lambda: len(pair.server.heard) == 4)
    await pair.client.until(lambda: len(pair.client.heard) == 3)
    assert [message for _, message in pair.server.heard[1:]] == messages
    assert [message for _, message in pair.client.heard] == messages


async def test_oversized_frame_is_refused_and_the_link_stays_open(wire: Wire) -> None:
    pair = await wire.pair()
    for side in (pair.link, pair.far):
        with pytest.raises(FrameTooLarge):
            side.send(large(1, FRAME_BYTES_MAX))
        side.send(question(2))
    await pair.server.until(lambda: len(pair.server.heard) > 1)
    await pair.client.until(lambda: pair.client.heard)
    assert pair.server.ids() == [0, 2]
    assert pair.client.ids() == [2]
    assert not pair.link.closed


async def test_a_peer_that_does_not_read_overloads_its_link_until_it_has_caught_up(wire: Wire) -> None:
    peer = await wire.stalled_peer()
    recorder = Recorder()
    link = await wire.connect(wire.transport("client", **PATIENT), peer.address, recorder)
    accepted = accepted_bytes = 0
    with pytest.raises(Overloaded):
        while accepted_bytes <= 2 * SEND_BUFFER_BYTES_MAX:
            accepted_bytes += link.send(large(accepted, 4 * MIB))
            accepted += 1
            await asyncio.sleep(0)
    assert SEND_BUFFER_BYTES_MAX - 5 * MIB < accepted_bytes < SEND_BUFFER_BYTES_MAX + 48 * MIB
    with pytest.raises(Overloaded):
        link.send(large(accepted, 4 * MIB))
    assert not link.closed

    peer.resumed.set()
    await until(lambda: len(peer.received) == accepted)
    await until(lambda: link.send(question(accepted)) > 0)
    await until(lambda: len(peer.received) == accepted + 1)
    assert [message.id for message in peer.received] == list(range(accepted + 1))  # type: ignore[attr-defined]
    assert {len(message.values[0]) for message in peer.received[:-1]} == {4 * MIB}  # type: ignore[attr-defined]
    assert recorder.closed == []


async def test_silent_peer_is_detected_within_the_idle_timeout(wire: Wire, monkeypatch: pytest.MonkeyPatch) -> None:
    judge = keepalive.Keepalive.judge
    paces = set()

    def watched(self: keepalive.Keepalive, *times: float, unanswered: bool) -> keepalive.KeepaliveAction:
        paces.add((self._ping_interval_s, self._idle_timeout_s))
        return judge(self, *times, unanswered=unanswered)

    monkeypatch.setattr(keepalive.Keepalive, "judge", watched)
    recorder = Recorder()
    link = await wire.connect_to_silent(wire.transport("client", **HASTY), recorder)
    start = asyncio.get_running_loop().time()
    await recorder.until(lambda: recorder.closed)
    took = asyncio.get_running_loop().time() - start
    assert [type(error) for error in recorder.errors(link)] == [LinkClosed]
    assert "silent" in str(recorder.errors(link)[0])
    assert link.closed
    assert 0.5 * HASTY["idle_timeout_s"] < took
    assert (HASTY["ping_interval_s"], HASTY["idle_timeout_s"]) in paces
    with pytest.raises(LinkClosed):
        link.send(question(1))


@pytest.fixture
def no_idle_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes a link that counts as idle wait forever for a silent peer."""
    monkeypatch.setattr(keepalive, "IDLE_PING_INTERVALS", math.inf)


@pytest.mark.usefixtures("no_idle_pings")
async def test_a_pending_request_detects_an_unresponsive_peer_sooner(wire: Wire) -> None:
    """Links with no pending request ping less often."""
    pace = {"ping_interval_s": 0.3, "idle_timeout_s": 0.6}
    recorder = Recorder()
    link = await wire.connect_to_silent(wire.transport("client", **pace), recorder)
    link.send(question(1))
    await recorder.until(lambda: recorder.closed)
    assert "silent" in str(recorder.errors(link)[0])


@with_raw_bytes
@pytest.mark.usefixtures("no_idle_pings")
async def test_partial_message_keeps_the_short_idle_timeout(wire: Wire) -> None:
    pace = {"ping_interval_s": 0.3, "idle_timeout_s": 0.6}
    server = Recorder()
    listener = await wire.listen(server, wire.transport("server", **pace))
    await wire.throw(listener.address, encode(question(1)) + encode(question(2))[:-1])
    assert "silent" in str((await until(lambda: server.closed))[0][1])


@pytest.mark.parametrize("wire", ["native-tcp"], indirect=True)
async def test_link_without_pending_requests_pings_less_often(wire: Wire) -> None:
    pair = await wire.pair(lambda link, message: link.send(message), client=HASTY, server=HASTY)
    pair.link.send(question(1))
    await pair.client.until(lambda: pair.client.heard)
    traffic = pair.link.owner.traffic
    before = traffic.frames_sent
    pings = 10
    await asyncio.sleep(pings * HASTY["ping_interval_s"])  # The wait itself is the test.
    assert traffic.frames_sent - before < pings / 2


async def test_silent_peer_with_a_full_buffer_is_detected_too(wire: Wire) -> None:
    recorder = Recorder()
    link = await wire.connect_to_silent(wire.transport("client", **HASTY), recorder)
    for number in range(8):
        link.send(large(number, 4 * MIB))
    await recorder.until(lambda: recorder.closed)
    assert [type(error) for error in recorder.errors(link)] == [LinkClosed]


async def test_close_finishes_even_if_the_peer_does_not_read(wire: Wire) -> None:
    recorder = Recorder()
    link = await wire.connect_to_silent(wire.transport("client", **HASTY), recorder)
    for number in range(8):
        link.send(large(number, 4 * MIB))
    await asyncio.sleep(0)
    link.close()
    await recorder.until(lambda: recorder.closed)
    assert len(recorder.closed) == 1


@pytest.mark.parametrize("hasty", ["client", "server"])
async def test_pings_keep_a_quiet_link_open(wire: Wire, hasty: str) -> None:
    """One side pings. The other has too long a timeout to ping, and its pongs keep the link open."""
    pair = await wire.pair(
        client=HASTY if hasty == "client" else PATIENT, server=HASTY if hasty == "server" else PATIENT
    )
    await asyncio.sleep(2.5 * HASTY["idle_timeout_s"])  # The wait itself is the test.
    assert pair.client.closed == pair.server.closed == []
    assert pair.client.heard == [], "pings and pongs are not for handlers"
    assert pair.server.ids() == [0]
    pair.link.send(question(1))
    await pair.server.until(lambda: pair.server.ids() == [0, 1])


async def test_connecting_without_a_listener_fails_immediately(wire: Wire) -> None:
    address = await wire.nobody()
    transport = wire.transport("client", **PATIENT)
    async with asyncio.timeout(HANG_S):
        for _ in range(2):
            with pytest.raises(ConnectFailed, match=r"server|127|unix"):
                await transport.connect(address, Recorder(), timeout_s=NEVER_S)


@with_black_hole
async def test_connecting_to_a_black_hole_times_out(wire: Wire, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (native, memory):
        monkeypatch.setattr(module, "CONNECT_TIMEOUT_S", NEVER_S)
    address = await wire.black_hole()
    loop = asyncio.get_running_loop()
    start = loop.time()
    with pytest.raises(ConnectFailed):
        await wire.transport("client", **PATIENT).connect(address, Recorder(), timeout_s=0.4)
    assert 0.3 < loop.time() - start < HANG_S


@with_raw_bytes
@pytest.mark.parametrize(
    "garbage",
    [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        encode(question(1)) + b"\x02\x00\x00\x00\x00\x00",
        struct.pack("<IBB", 3, MAGIC, 10) + b"\x00",
        struct.pack("<IBB", 2, MAGIC, 255),
    ],
    ids=["http", "after a message", "body of the wrong shape", "unknown kind"],
)
async def test_garbage_closes_only_its_own_link(wire: Wire, garbage: bytes) -> None:
    pair = await wire.pair()
    await wire.throw(pair.listener.address, garbage)
    await pair.server.until(lambda: pair.server.closed)
    assert [type(error) for _, error in pair.server.closed] == [ProtocolMismatch]
    assert pair.server.closed[0][0] is not pair.far
    await _settled(wire, pair)
    pair.link.send(question(7))
    await pair.server.until(lambda: 7 in pair.server.ids(pair.far))


@with_raw_bytes
async def test_oversized_frame_header_closes_the_link(wire: Wire) -> None:
    pair = await wire.pair()
    await wire.throw(pair.listener.address, struct.pack("<IBB", FRAME_BYTES_MAX + 1, MAGIC, 12))
    await pair.server.until(lambda: pair.server.closed)
    assert [type(error) for _, error in pair.server.closed] == [FrameTooLarge]
    await _settled(wire, pair)


@pytest.mark.parametrize("side", ["link", "far"])
async def test_a_clean_close_is_reported_once_to_each_side(wire: Wire, side: str) -> None:
    pair = await wire.pair()
    closing: Link = getattr(pair, side)
    other_side = pair.far if side == "link" else pair.link
    other_side.send(question(5))
    closing.close()
    assert closing.closed
    closing.close()
    with pytest.raises(LinkClosed):
        closing.send(question(6))
    await pair.client.until(lambda: pair.client.closed)
    await pair.server.until(lambda: pair.server.closed)
    assert pair.link.closed
    assert pair.far.closed
    other_side.close()
    with pytest.raises(LinkClosed):
        other_side.send(question(6))
    await _settled(wire, pair)
    assert pair.client.errors(pair.link) == [None]
    assert pair.server.errors(pair.far) == [None]
    assert pair.client.after_close == pair.server.after_close == []


async def test_both_sides_may_close_concurrently(wire: Wire) -> None:
    pair = await wire.pair()
    pair.link.close()
    pair.far.close()
    await pair.client.until(lambda: pair.client.closed)
    await pair.server.until(lambda: pair.server.closed)
    await _settled(wire, pair)
    assert len(pair.client.errors(pair.link)) == len(pair.server.errors(pair.far)) == 1


async def test_close_error_is_reported_only_to_the_local_handler(wire: Wire) -> None:
    pair = await wire.pair()
    reason = HelloRefused("another cluster")
    pair.far.close(reason)
    await pair.server.until(lambda: pair.server.closed)
    await pair.client.until(lambda: pair.client.closed)
    assert pair.server.errors(pair.far) == [reason]
    assert pair.client.errors(pair.link) == [None]


@pytest.mark.parametrize("side", ["link", "far"])
async def test_messages_queued_before_close_are_delivered(wire: Wire, side: str) -> None:
    pair = await wire.pair()
    closing: Link = getattr(pair, side)
    receiver, before = (pair.server, 1) if side == "link" else (pair.client, 0)
    for number in range(1, 2001):
        closing.send(question(number))
    closing.send(large(2001, VALUE_BYTES_MAX))
    closing.close()
    await receiver.until(lambda: receiver.closed)
    assert receiver.ids()[before:] == list(range(1, 2002))
    assert [error for _, error in receiver.closed] == [None]


@pytest.mark.parametrize("side", ["link", "far"])
async def test_messages_queued_before_close_are_delivered_while_the_peer_is_sending(wire: Wire, side: str) -> None:
    """The closing side may leave bytes unread. Its peer must still receive the final messages, such as a refusal."""
    pair = await wire.pair()
    closing, talking, receiver = (
        (pair.link, pair.far, pair.server) if side == "link" else (pair.far, pair.link, pair.client)
    )
    before = len(receiver.heard)
    for number in range(1, 4):
        talking.send(large(number, MIB))
    await asyncio.sleep(0)
    closing.send(question(4))
    closing.close()
    await receiver.until(lambda: receiver.closed)
    assert receiver.ids()[before:] == [4]
    assert [error for _, error in receiver.closed] == [None]


@pytest.mark.parametrize("wire", ["native-tls"], indirect=True)
async def test_final_messages_reach_a_peer_that_writes_before_it_reads(wire: Wire) -> None:
    recorder = Recorder()
    listener = await wire.listen(recorder, wire.transport("server", **PATIENT))
    closed = threading.Event()
    never = threading.Event()

    def speak_and_read() -> bytes:
        with wire.speaker(listener.address) as speaker:  # type: ignore[attr-defined]
            speaker.sendall(encode(question(1)))
            assert closed.wait(DEADLINE_S)
            for _ in range(10):
                speaker.sendall(bytes(10_000))
                never.wait(0.005)  # A reset for the first bytes fails one of the next.
            return b"".join(iter(partial(speaker.recv, 65536), b""))

    speaking = asyncio.create_task(asyncio.to_thread(speak_and_read))
    await recorder.until(lambda: recorder.heard)
    link = recorder.heard[0][0]
    link.send(question(2))
    link.close()
    closed.set()
    assert await speaking == encode(question(2))
    await recorder.until(lambda: recorder.closed)
    assert recorder.errors(link) == [None]


async def test_handler_exception_closes_only_its_own_link(wire: Wire) -> None:
    def answer(link: Link, message: msgspec.Struct) -> None:
        if message.id == 13:  # type: ignore[attr-defined]
            raise ZeroDivisionError

    pair = await wire.pair(answer)
    other = await wire.another(pair)
    for number in (13, 14):
        pair.link.send(question(number))
    await pair.server.until(lambda: pair.server.closed)
    await pair.client.until(lambda: pair.client.closed)
    assert [type(error) for error in pair.server.errors(pair.far)] == [LinkClosed]
    assert "ZeroDivisionError" in str(pair.server.errors(pair.far)[0])
    assert len(pair.client.errors(pair.link)) == 1
    assert pair.server.ids(pair.far) == [0, 13]
    other.link.send(question(15))
    await pair.server.until(lambda: 15 in pair.server.ids(other.far))
    await _settled(wire, pair)
    assert not other.link.closed


async def test_a_handler_may_close_its_link_from_a_callback(wire: Wire) -> None:
    pair = await wire.pair(lambda link, message: link.close() if message.id == 3 else None)
    for number in (1, 2, 3, 4, 5):
        pair.link.send(question(number))
    await pair.client.until(lambda: pair.client.closed)
    await pair.server.until(lambda: pair.server.closed)
    assert pair.server.ids(pair.far) == [0, 1, 2, 3]
    assert pair.client.errors(pair.link) == pair.server.errors(pair.far) == [None]


async def test_an_address_in_use_cannot_be_listened_on(wire: Wire) -> None:
    pair = await wire.pair()
    with pytest.raises(ConnectFailed, match="cannot listen"):
        await wire.transport("server", **PATIENT).listen(pair.listener.address, Recorder())
    await _settled(wire, pair)


async def test_closed_listener_keeps_its_links_and_accepts_no_new_ones(wire: Wire) -> None:
    pair = await wire.pair()
    await pair.listener.close()
    with pytest.raises(ConnectFailed):
        await pair.transport.connect(pair.listener.address, Recorder(), timeout_s=DEADLINE_S)
    pair.link.send(question(1))
    pair.far.send(question(2))
    await pair.server.until(lambda: pair.server.ids() == [0, 1])
    await pair.client.until(lambda: pair.client.ids() == [2])


async def test_flush_keeps_the_order(wire: Wire) -> None:
    pair = await wire.pair()
    pair.link.send(question(1))
    pair.link.flush()
    pair.link.send(question(2))
    pair.link.flush()
    pair.link.flush()
    await pair.server.until(lambda: len(pair.server.heard) == 3)
    assert pair.server.ids() == [0, 1, 2]


@pytest.mark.parametrize("wire", ["native-tcp", "native-unix"], indirect=True)
async def test_flush_writes_synchronously(wire: Wire) -> None:
    listening, address = wire.listening_socket()  # type: ignore[attr-defined]
    link = await wire.connect(wire.transport("client", **PATIENT), address, Recorder())
    taken, _ = await asyncio.get_running_loop().sock_accept(listening)
    with taken:
        link.send(question(1))
        with pytest.raises(BlockingIOError):
            taken.recv(1000)
        link.flush()
        assert taken.recv(1000) == encode(question(1))


def _stand_still(seconds: float) -> None:
    until = time.perf_counter() + seconds
    while time.perf_counter() < until:
        pass


def _busy(link: Link, message: msgspec.Struct) -> None:
    _stand_still(0.001)


@with_raw_bytes
async def test_a_heavy_sender_does_not_starve_other_links(wire: Wire) -> None:
    pair = await wire.pair(_busy)
    other = await wire.another(pair)
    for number in range(1, 301):
        pair.link.send(question(number))
    pair.link.close()
    await pair.server.until(lambda: len(pair.server.ids(pair.far)) > 1)
    other.link.send(question(301))
    await pair.server.until(lambda: pair.server.errors(pair.far))
    assert pair.server.ids(pair.far) == list(range(301))
    assert pair.server.ids().index(301) < 100


@with_raw_bytes
async def test_busy_receiver_gets_everything_sent_before_close(wire: Wire) -> None:
    pair = await wire.pair(_busy)
    for number in range(1, 101):
        pair.link.send(large(number, 20_000))
    pair.link.close()
    await pair.server.until(lambda: pair.server.errors(pair.far))
    assert pair.server.ids(pair.far) == list(range(101))


@with_raw_bytes
async def test_slow_receiver_gets_everything_sent_before_close(wire: Wire, monkeypatch: pytest.MonkeyPatch) -> None:
    """A closed link keeps flushing for as long as its peer keeps reading."""
    for module in (native, accepting):
        monkeypatch.setattr(module, "LINGER_S", 0.2)
    last = large(2, VALUE_BYTES_MAX)

    def answer(link: Link, message: msgspec.Struct) -> None:
        link.send(last)
        link.close()

    recorder = Recorder(answer)
    listener = await wire.listen(recorder, wire.transport("server", **PATIENT))
    assert await wire.throw(listener.address, encode(question(1)), pause_s=0.01) == len(encode(last))
    await recorder.until(lambda: recorder.closed)
    assert recorder.closed[0][1] is None


@with_raw_bytes
async def test_a_throttled_link_does_not_time_out(wire: Wire) -> None:
    pair = await wire.pair(_busy, server=HASTY)
    for number in range(1, 1001):  # a second, more than twice the idle timeout
        pair.link.send(question(number))
    await pair.server.until(lambda: len(pair.server.ids()) == 1001 or pair.server.closed)
    assert not pair.server.closed


@with_raw_bytes
async def test_a_local_stall_does_not_time_out_the_peer(wire: Wire) -> None:
    pair = await wire.pair(client=HASTY, server=HASTY)
    await asyncio.sleep(0.1)  # Between two pings nothing waits to be read.
    _stand_still(2 * HASTY["idle_timeout_s"])
    await asyncio.sleep(2 * HASTY["idle_timeout_s"])
    assert not pair.server.closed
    assert not pair.client.closed


@with_raw_bytes
async def test_a_link_closed_while_throttled_delivers_nothing_more(wire: Wire) -> None:
    pair = await wire.pair(_busy)
    for number in range(1, 301):
        pair.link.send(question(number))
    await pair.server.until(lambda: len(pair.server.ids()) > 1)
    pair.far.close()
    heard = pair.server.ids()
    await pair.client.until(lambda: pair.client.closed)
    await pair.server.until(lambda: pair.server.closed)
    assert pair.server.ids() == heard
    assert len(heard) < 300


@pytest.mark.parametrize("wire", ["native-unix"], indirect=True)
async def test_a_socket_file_left_behind_is_replaced(wire: Wire, tmp_path: Path) -> None:
    path = tmp_path / "left.sock"
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(str(path))
    recorder = Recorder()
    listener = await wire.transport("server", **PATIENT).listen(f"unix:{path}", recorder)
    wire.stack.push_async_callback(listener.close)
    link = await wire.connect(wire.transport("client", **PATIENT), listener.address, Recorder())
    link.send(question(1))
    await recorder.until(lambda: recorder.heard)
    wire.links.append((recorder.heard[0][0], recorder))


@pytest.mark.parametrize("wire", ["native-tcp"], indirect=True)
async def test_a_link_closes_after_an_unnoticed_reset(wire: Wire) -> None:
    pair = await wire.pair()
    await _settled(wire, pair)
    taken = pair.link._socket.get_extra_info("socket").fileno()  # type: ignore[attr-defined]  # of the native link
    no_family = (ctypes.c_char * 16)()  # AF_UNSPEC ends the connection, and the loop does not know it yet.
    assert ctypes.CDLL(None).connect(taken, no_family, 16) == 0
    pair.link.close()
    await pair.client.until(lambda: pair.client.errors(pair.link))
    assert pair.client.errors(pair.link) == [None]


@pytest.mark.parametrize("wire", ["native-tcp", "native-unix"], indirect=True)
@pytest.mark.parametrize("said", [b"\0", encode(Ping())], ids=["a frame that drips in", "pings"])
async def test_a_link_that_never_says_hello_is_closed(wire: Wire, said: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(native, "HELLO_TIMEOUT_S", 0.2)
    watchful = {"ping_interval_s": 0.05, "idle_timeout_s": 60.0}
    pair = await wire.pair(client=watchful, server=watchful)
    with await wire.raw_link(pair.listener.address) as sock:  # type: ignore[attr-defined]
        if said == b"\0":
            sock.send(struct.pack("<IBB", FRAME_BYTES_MAX, MAGIC, 12))
        for _ in range(200):
            if pair.server.closed:
                break
            with contextlib.suppress(ConnectionError):
                sock.send(said)
            await asyncio.sleep(0.01)
    assert [type(error) for _, error in pair.server.closed] == [LinkClosed]
    assert "did not complete the handshake" in str(pair.server.closed[0][1])
    assert not pair.link.closed, "one link has sent its Hello, and the other needs none"
    assert not pair.far.closed, "one link has sent its Hello, and the other needs none"


@pytest.mark.parametrize("wire", ["native-tcp", "native-unix"], indirect=True)
async def test_buffering_before_the_hello_is_bounded(wire: Wire, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(native, "HELLOS_BYTES_MAX", 150_000)
    pair = await wire.pair()
    loop = asyncio.get_running_loop()
    start = struct.pack("<IBB", FRAME_BYTES_MAX, MAGIC, 12) + bytes(100_000)
    with await wire.raw_link(pair.listener.address) as first:  # type: ignore[attr-defined]
        await loop.sock_sendall(first, start)
        await wire.throw(pair.listener.address, start)
        await pair.server.until(lambda: pair.server.closed)
        assert [type(error) for _, error in pair.server.closed] == [Overloaded]
        pair.link.send(large(1, MIB))  # The limit does not apply to links that have sent a Hello.
        await pair.server.until(lambda: pair.server.ids(pair.far) == [0, 1])
    await pair.server.until(lambda: len(pair.server.closed) == 2)
    with await wire.raw_link(pair.listener.address) as third:  # type: ignore[attr-defined]
        await loop.sock_sendall(third, encode(large(2, 120_000)))
        await pair.server.until(lambda: 2 in pair.server.ids())
    await pair.server.until(lambda: len(pair.server.closed) == 3)


def test_a_cancelled_connect_leaves_no_link(tmp_path: Path) -> None:
    """uvloop, which nodes use, does not report that such a link has closed, so the transport could write to it
    forever."""

    async def give_up() -> list[int]:
        """Returns how many links are still known after each abandoned connection."""
        left = []
        listener = await NativeTransport().listen(f"unix:{tmp_path / 'a.sock'}", NullLinkHandler())
        for turns in range(4):
            client = NativeTransport()
            connecting = asyncio.create_task(client.connect(listener.address, NullLinkHandler()))
            for _ in range(turns):
                await asyncio.sleep(0)
            connecting.cancel()
            try:
                (await connecting).close()
            except asyncio.CancelledError:
                left.append(len(client._links))
        await listener.close()
        return left

    left = uvloop.run(give_up())
    assert len(left) >= 2
    assert not any(left)

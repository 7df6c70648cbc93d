"""Large frames over UCX: when it is used, and the fallback when it is missing or fails."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from contract.transport_harness import Recorder, large, until

from agi.core.dht.client import DHTClient
from agi.core.dht.config import load_config
from agi.core.dht.errors import ConfigError, LinkClosed
from agi.core.dht.protocol.wire.messages import Hello
from agi.core.dht.transport import base, ucx, ucx_links
from agi.core.dht.transport.base import Link
from agi.core.dht.transport.factory import create_transport
from agi.core.dht.transport.handshake import new_hello
from agi.core.dht.transport.native import NativeTransport
from agi.core.dht.transport.ucx import Sent, UcxUnusable
from agi.core.dht.transport.ucx_links import UcxTransport

pytestmark = pytest.mark.linux

HELLO = new_hello("client", "x")


@pytest.fixture
def ucx_transport() -> Callable[..., UcxTransport]:
    def make(**options: Any) -> UcxTransport:
        try:
            return UcxTransport(**options)
        except UcxUnusable as error:
            pytest.skip(f"{error} (make system-packages installs it)")

    return make


@asynccontextmanager
async def linked(one: NativeTransport, other: NativeTransport) -> AsyncIterator[tuple[Link, Recorder, Recorder]]:
    """Yields the local end of a link between two transports after the handshake, and both handlers."""
    near = Recorder()
    far = Recorder(lambda link, message: link.send(HELLO) if isinstance(message, Hello) else None)
    async with AsyncExitStack() as stack:
        listener = await other.listen("127.0.0.1:0", far)
        stack.push_async_callback(listener.close)
        link = await one.connect(listener.address, near)
        link.send(HELLO)
        await near.until(lambda: near.heard)
        try:
            yield link, near, far
        finally:
            link.close()
            await far.until(lambda: far.closed)


def numbers(handler: Recorder) -> list[int]:
    return [message.id for _, message in handler.heard if not isinstance(message, Hello)]


@pytest.mark.real_time
async def test_large_frames_use_ucx_once_both_sides_support_it(ucx_transport: Callable[..., UcxTransport]) -> None:
    one = ucx_transport()
    other = ucx_transport(bytes_min=50_000)
    async with linked(one, other) as (link, near, far):
        sizes = [10, 60_000, 49_000, 3_000_000, 20, 50_001]
        for number, size in enumerate(sizes):
            link.send(large(number, size))
            far.heard[0][0].send(large(number, size))
        for handler in (near, far):
            await handler.until(lambda handler=handler: len(handler.heard) == 1 + len(sizes))
            assert numbers(handler) == list(range(len(sizes)))
            assert [len(message.values[0]) for _, message in handler.heard[1:]] == sizes
    assert one._ucx._number == other._ucx._number == 2 * 3, "each side has sent and fetched three frames"


@pytest.mark.real_time
@pytest.mark.parametrize("with_ucx", ["dialer", "listener"])
async def test_a_side_without_ucx_gets_everything_by_tcp(
    ucx_transport: Callable[..., UcxTransport], with_ucx: str
) -> None:
    able = ucx_transport(bytes_min=1)
    one, other = (able, NativeTransport()) if with_ucx == "dialer" else (NativeTransport(), able)
    async with linked(one, other) as (link, near, far):
        link.send(large(1, 1_000_000))
        far.heard[0][0].send(large(2, 1_000_000))
        await far.until(lambda: numbers(far) == [1])
        await near.until(lambda: numbers(near) == [2])
    assert able._ucx._number == 0


@pytest.mark.real_time
async def test_after_a_failure_new_links_use_tcp_for_a_while(
    ucx_transport: Callable[..., UcxTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ucx_links, "AWAITED_S", 0.3)
    one = ucx_transport(bytes_min=1)
    other = ucx_transport(bytes_min=1)

    def fail(endpoint: int, header: bytes, data: bytes) -> int:
        one._ucx._inbox.events.append(Sent(7, -80))
        return 7

    async with linked(one, other) as (link, _, far):  # UCX works at first.
        link.send(large(1, 100_000))
        await far.until(lambda: numbers(far) == [1])
    with monkeypatch.context() as broken:
        broken.setattr(one._ucx, "send", fail)
        async with linked(one, other) as (link, near, far):
            link.send(large(1, 100_000))
            await near.until(lambda: near.closed)
            [error] = near.errors(link)
            assert isinstance(error, LinkClosed)
            assert "UCX could not move a message" in str(error)
            assert numbers(far) == []
    for number, after_s in enumerate((0.0, ucx_links.DISTRUST_S)):
        monkeypatch.setattr(asyncio.get_running_loop(), "time", _later(after_s))
        async with linked(one, other) as (link, _, far):
            link.send(large(1, 100_000))
            await far.until(lambda far=far: numbers(far) == [1])
        assert one._ucx._number == 1 + number


@pytest.mark.real_time
async def test_where_ucx_does_not_reach_the_other_side_tcp_takes_over(
    ucx_transport: Callable[..., UcxTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ucx_links, "AWAITED_S", 0.3)
    monkeypatch.setattr(ucx_links, "STALLED_S", 0.1)
    monkeypatch.setattr(ucx_links, "KEPT_S", 0.2)
    one = ucx_transport(bytes_min=1)
    other = ucx_transport(bytes_min=1)
    if "UCX_REACHES_NOBODY" not in os.environ:  # scripts/rdma_guest has a network that drops it all.
        monkeypatch.setattr(one._ucx, "send", lambda endpoint, header, data: 7)
    async with linked(one, other) as (link, near, far):
        link.send(large(1, 100_000))
        link.send(HELLO)
        await far.until(lambda: far.closed)
        await near.until(lambda: near.closed)
        assert len(far.heard) == 1, "nothing overtakes the lost message"
    await until(lambda: not one._by_number)  # Nothing waits for the lost message any more.
    sends = one._ucx._number
    for after_s in (0.0, 2 * ucx_links.DISTRUST_S):
        monkeypatch.setattr(asyncio.get_running_loop(), "time", _later(after_s))
        async with linked(one, other) as (link, _, far):
            link.send(large(1, 100_000))
            await far.until(lambda far=far: numbers(far) == [1])
    assert one._ucx._number == sends, "UCX got another message for a process that it never reached"


def _later(seconds: float) -> Callable[[], float]:
    now = asyncio.get_running_loop().time
    return lambda: now() + seconds


@pytest.mark.parametrize(("library", "reason"), [("libnone.so.0", "cannot be loaded"), ("libc.so.6", "is too old")])
def test_falls_back_to_tcp_without_a_usable_library(
    library: str, reason: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(ucx, "LIBRARY", library)
    transport = create_transport("ucx")
    assert type(transport) is NativeTransport
    assert "all messages use TCP: " in caplog.text
    assert reason in caplog.text


def test_a_library_that_pip_installed_is_found(ucx_transport, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ucx_transport()  # This skips the test on a machine without the library.
    maps = Path("/proc/self/maps").read_text(encoding="utf-8").splitlines()
    folder = tmp_path / "libucx" / "lib"
    folder.mkdir(parents=True)
    (folder.parent / "__init__.py").touch()
    (folder / "libnone.so.0").symlink_to(next(line.split()[-1] for line in maps if "/libucp.so" in line))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(ucx, "LIBRARY", "libnone.so.0")
    assert type(create_transport("ucx")) is UcxTransport


async def test_ucx_and_tls_are_mutually_exclusive() -> None:
    with pytest.raises(ConfigError, match=r"network\.transport .* and .*security\.certs .* cannot be combined"):
        load_config(None, {}, {"network.transport": "ucx", "security.certs": "certs"})
    client = DHTClient(transport="infiniband")
    with pytest.raises(ConfigError, match="transport must be one of tcp, ucx; got 'infiniband'"):
        await client.connect("localhost:1")


@pytest.mark.real_time
@pytest.mark.parametrize("growth", [0, 1], ids=["equal sizes", "different sizes"])
async def test_a_steady_stream_does_not_count_as_unread(
    ucx_transport: Callable[..., UcxTransport], growth: int
) -> None:
    one = ucx_transport(bytes_min=1000, ping_interval_s=1000)
    other = ucx_transport(bytes_min=1000)
    loop = asyncio.get_running_loop()
    async with linked(one, other) as (link, _, _):
        for number in range(base.UNREAD_PINGS + 2):
            link.send(large(1, 10_000 + growth * number))
            one._ping(loop, loop.time())  # Each check finds one message in flight.
            assert not link.closed, link.error
            await until(lambda: not link._in_flight_bytes)

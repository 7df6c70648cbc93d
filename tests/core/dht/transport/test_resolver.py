"""Name resolution returns every address, and times out if the system's resolver hangs."""

from __future__ import annotations

import asyncio
import socket
import threading

import pytest
from waiting import HANG_S

from agi.core.dht.errors import ConnectFailed, InvalidAddress
from agi.core.dht.transport.native import NativeTransport
from agi.core.dht.transport.resolver import Resolver


def answers(*places: str) -> list[tuple[object, ...]]:
    return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (place, 7000)) for place in places]


@pytest.mark.real_time
async def test_a_name_gives_all_of_its_addresses_once(monkeypatch: pytest.MonkeyPatch) -> None:
    found = answers("10.0.0.2", "10.0.0.1", "10.0.0.2", "fd00::1", "fe80::1%eth0")
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    assert await NativeTransport().resolve("dht.svc:7000") == ["10.0.0.2:7000", "10.0.0.1:7000", "[fd00::1]:7000"]


async def test_an_address_is_not_looked_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(socket, "getaddrinfo")
    for address in ("10.0.0.1:7000", "[::1]:7000"):
        assert await Resolver().resolve(address) == [address]
    with pytest.raises(InvalidAddress):
        await Resolver().resolve("10.0.0.1")


@pytest.mark.real_time
async def test_an_unresolvable_name_raises_connect_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConnectFailed, match=r"a\.\.b has no address"):  # Not a valid host name.
        await Resolver().resolve("a..b:7000")

    def unknown(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    with pytest.raises(ConnectFailed, match="dht has no address: Name or service not known"):
        await Resolver().resolve("dht:7000")


@pytest.mark.real_time
async def test_a_hanging_lookup_times_out_and_is_not_duplicated(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []
    go_on = threading.Event()

    def slow(host: str, *_: object, **__: object) -> list[tuple[object, ...]]:
        asked.append(host)
        if host == "slow":
            go_on.wait(HANG_S)
        return answers("10.0.0.1")

    monkeypatch.setattr(socket, "getaddrinfo", slow)
    names = Resolver()
    try:
        for _ in range(3):
            with pytest.raises(ConnectFailed, match="timed out resolving"):
                await names.resolve("slow:7000", 0.01)
        assert await names.resolve("quick:7000") == ["10.0.0.1:7000"]
        assert asked == ["slow", "quick"]
        waiting = asyncio.ensure_future(names.resolve("slow:7000", 20.0))
        await asyncio.sleep(0)
    finally:
        go_on.set()
    assert await waiting == ["10.0.0.1:7000"]
    assert await names.resolve("slow:7000") == ["10.0.0.1:7000"]
    assert asked == ["slow", "quick", "slow"]

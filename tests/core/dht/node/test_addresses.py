"""Address detection, in the cases that need no second host."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest
from structlog.testing import capture_logs
from waiting import until

from agi.core.dht.config import Config, load_config
from agi.core.dht.errors import ConnectFailed
from agi.core.dht.node.lifecycle import addresses as whereabouts
from agi.core.dht.node.lifecycle.decommissioned import mark
from agi.core.dht.node.lifecycle.per_host import check_data_directories
from agi.core.dht.node.lifecycle.ports import Ports
from agi.core.dht.node.lifecycle.process import ShutdownRequests, keep_running

pytestmark = pytest.mark.real_time
Book = dict[str, list[str]]


def config(**settings: str) -> Config:
    return load_config(None, {}, {name.replace("__", "."): value for name, value in settings.items()})


@pytest.fixture
def book(monkeypatch: pytest.MonkeyPatch) -> Book:
    """A fake resolver's table of names, so that no DNS server is queried."""
    names: Book = {}

    def look_up(host: str, port: int, **_: object) -> list[tuple[object, ...]]:
        if host not in names:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(0, 0, 0, "", (address, port)) for address in names[host]]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(socket, "gethostname", lambda: "here")
    return names


@pytest.fixture
def routes(monkeypatch: pytest.MonkeyPatch) -> Callable[[dict[str, str]], None]:
    """Fakes the source address that this machine uses for each destination."""

    def say(sources: dict[str, str]) -> None:
        class Probe(socket.socket):
            def connect(self, address: tuple[str, int]) -> None:  # type: ignore[override]
                if address[0] not in sources:
                    raise OSError(101, "Network is unreachable")
                self.source = sources[address[0]]

            def getsockname(self) -> tuple[str, int]:
                return self.source, 1

        monkeypatch.setattr(whereabouts.socket, "socket", Probe)

    return say


async def test_peers_on_this_machine_are_recognized_under_other_names(book: Book) -> None:
    """Debian's hosts file maps the host's own name to 127.0.1.1, so peers on this machine use that address."""
    book["here"] = ["127.0.1.1"]
    assert await whereabouts.own_addresses(config(cluster__bootstrap_nodes="here:7001")) == ["127.0.1.1"]


async def test_advertises_the_route_to_the_first_peer_and_listens_on_all(book: Book, routes) -> None:
    book |= {"here": ["127.0.1.1"], "a": ["fd00::a", "10.0.0.2"], "b": ["10.9.0.2"], "c": ["10.0.0.3"]}
    routes({"10.0.0.2": "10.0.0.1", "10.0.0.3": "10.0.0.1", "10.9.0.2": "10.9.0.1", "fd00::a": "fd00::1"})
    found = await whereabouts.own_addresses(config(cluster__bootstrap_nodes="here:1,a:1,b:1,c:1,missing:1"))
    assert found == ["10.0.0.1", "10.9.0.1", "127.0.1.1"]


async def test_falls_back_to_its_own_address_if_no_peer_resolves(
    book: Book, routes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(whereabouts, "RESOLVE_WAIT_S", 0.05)
    monkeypatch.setattr(whereabouts, "RETRY_S", 0.02)
    book |= {"here": ["10.0.0.1"], "a": ["10.0.0.2"]}
    routes({})
    with capture_logs() as said:
        assert await whereabouts.own_addresses(config(cluster__bootstrap_nodes="a:1,b:1")) == ["10.0.0.1"]
    # Each is logged once, not each time.
    assert [line["event"] for line in said] == ["waiting_for_address", "address_guessed"]
    assert said[0]["reason"] == "a: Network is unreachable; b has no address: Name or service not known"


async def test_the_host_name_is_used_only_if_it_resolves_to_the_address(book: Book) -> None:
    assert await whereabouts.name_of("10.0.0.1") == "10.0.0.1"
    book["here"] = ["127.0.1.1"]
    assert await whereabouts.name_of("10.0.0.1") == "10.0.0.1"
    book["here"] = ["10.0.0.1"]
    assert await whereabouts.name_of("10.0.0.1") == "here"


async def test_unresolvable_listen_host_is_refused(book: Book) -> None:
    book["two"] = ["::1", "127.0.0.1"]
    assert await whereabouts.listen_hosts(config(network__host="two")) == ["127.0.0.1", "::1"]
    with pytest.raises(ConnectFailed, match="cannot listen: nosuch has no address: Name or service not known; set dht"):
        await whereabouts.listen_hosts(config(network__host="nosuch"))


async def test_is_here_accepts_only_addresses_unique_to_this_machine(
    book: Book, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = {"10.0.0.1", "fd00::1"}

    class Probe(socket.socket):
        def bind(self, address: tuple[str, int]) -> None:  # type: ignore[override]
            if address[0] not in own:
                raise OSError(99, "Cannot assign requested address")

    monkeypatch.setattr(whereabouts.socket, "socket", Probe)
    book |= {"me": ["10.0.0.1", "fd00::1"], "both": ["10.0.0.1", "10.0.0.2"], "local": ["127.0.0.1"]}
    hosts = ("10.0.0.1", "fd00::1", "me", "10.0.0.2", "both", "local", "127.0.0.1", "nobody")
    assert [host for host in hosts if await whereabouts.is_here(host)] == ["10.0.0.1", "fd00::1", "me"]
    own.add("192.0.2.1")  # Simulates a machine that allows non-local binds.
    assert not await whereabouts.is_here("10.0.0.1")


@pytest.mark.parametrize("own", [{}, {"network__host": "0.0.0.0"}, {"node__advertise": "127.0.0.1:7000"}])
async def test_a_supervisor_needs_only_the_names_of_its_peers(book: Book, tmp_path: Path, own: dict[str, str]) -> None:
    book["dht-2"] = ["127.0.0.1"]
    settings = {"node__per_host": "2", "cluster__bootstrap_nodes": "dht-2:9000", "storage__path": str(tmp_path / "n")}
    with mock.patch("agi.core.dht.node.lifecycle.per_host.check_before_start") as check:
        await check_data_directories(config(**own, **settings))
    assert [call.args[1:] for call in check.call_args_list] == [
        (tmp_path / "n", "127.0.0.1:7000"),
        (tmp_path / "n-1", "127.0.0.1:7001"),
    ]


@pytest.mark.linux
@pytest.mark.parametrize("own", [{}, {"network__host": "127.0.1.1", "node__advertise": "here:7000"}])
async def test_a_decommissioned_node_answers_probes_at_its_address(
    book: Book, tmp_path: Path, own: dict[str, str]
) -> None:
    book["here"] = book["127.0.1.1"] = ["127.0.1.1"]
    settings = config(
        cluster__bootstrap_nodes="here:7001",
        cluster__stay_out="true",
        storage__path=str(tmp_path),
        network__port="0",
        node__id="a",
        **own,
    )
    mark(settings, 0)
    shutdown = ShutdownRequests()
    with mock.patch.object(Ports, "admit", autospec=True, side_effect=Ports.admit) as admit:
        running = asyncio.create_task(keep_running(settings, shutdown, lambda *_: None))
        await until(lambda: admit.called or running.done())
    try:
        reader, writer = await asyncio.open_connection("127.0.1.1", admit.call_args.args[0].port)
        with contextlib.closing(writer):
            writer.write(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            assert b"decommissioned" in await reader.read()
    finally:
        shutdown.end()
        await running

"""A node's ports: several addresses, an optional Unix socket, and errors for ports in use."""

from __future__ import annotations

import errno
import os
import socket
import tempfile
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from agi.core.dht.config import Config
from agi.core.dht.errors import ConnectFailed
from agi.core.dht.node.lifecycle.ports import Ports
from agi.core.dht.transport.sockets import EVERYWHERE, bind


def bound(hosts: list[str], port: int = 0) -> list[tuple[str, int]]:
    """Returns the addresses of sockets that were bound and closed again."""
    sockets = bind(hosts, port, "a test", "the.setting")
    try:
        return [sock.getsockname()[:2] for sock in sockets]
    finally:
        for sock in sockets:
            sock.close()


@pytest.mark.real_time
@pytest.mark.linux
def test_ephemeral_port_is_the_same_on_all_addresses() -> None:
    (first, port), *others = bound(["127.0.0.1", "127.0.0.2", "127.0.0.3"])
    assert first == "127.0.0.1"
    assert port > 0
    assert others == [("127.0.0.2", port), ("127.0.0.3", port)]
    assert {port for _, port in bound(list(EVERYWHERE), port)} == {port}


@pytest.mark.real_time
@pytest.mark.linux
def test_port_in_use_is_reported_with_its_address_and_setting() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.2", 0))
        taken.listen()
        port = taken.getsockname()[1]
        with pytest.raises(ConnectFailed) as caught:
            bound(["127.0.0.3", "127.0.0.2"], port)
    assert str(caught.value) == (
        f"cannot listen on 127.0.0.2:{port} for a test: another program is using this port; "
        "set the.setting to a free one"
    )
    # The failed attempt kept no port.
    assert bound(["127.0.0.3", "127.0.0.2"], port) == [("127.0.0.3", port), ("127.0.0.2", port)]


@pytest.mark.real_time
def test_binding_a_non_local_address_fails() -> None:
    with pytest.raises(ConnectFailed, match="this machine does not have that address"):
        bound(["203.0.113.1"])


@pytest.mark.real_time
def test_machine_without_ipv6_listens_on_its_other_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    class Old(socket.socket):
        def bind(self, address: tuple[str, int]) -> None:  # type: ignore[override]
            if ":" in address[0]:
                raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")
            super().bind(address)

    monkeypatch.setattr(socket, "socket", Old)
    assert [host for host, _ in bound(list(EVERYWHERE))] == ["0.0.0.0"]
    with pytest.raises(ConnectFailed, match=r"cannot listen on \[::1\]:0"):
        bound(["::1"])


async def unix_socket_of(config: Config) -> tuple[list[str], list[str]]:
    """Returns the Unix sockets that a node opens, and the logged reasons if it opens none."""
    ports = Ports(config)
    ports.port = 7000
    with capture_logs() as said:
        ports.open_others(["127.0.0.1"])
    await ports.stop(0.0)
    return [address for address in ports.data if address.startswith("unix:")], [line["reason"] for line in said]


@pytest.mark.linux
async def test_failure_of_the_default_unix_socket_is_not_fatal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = Config()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    (address,), reasons = await unix_socket_of(config)
    assert address.startswith(f"unix:{tmp_path}/agi-dht-")
    assert reasons == []
    assert await unix_socket_of(config) == ([address], [])  # It replaces the socket that an earlier node left.
    with socket.socket(socket.AF_UNIX) as other:
        Path(address[5:]).unlink()
        other.bind(address[5:])
        other.listen()
        assert await unix_socket_of(config) == ([], ["another process listens there"])
    with monkeypatch.context() as patch:
        patch.setattr(os, "getuid", lambda: 12345)
        (tmp_path / "agi-dht-12345").mkdir()
        assert await unix_socket_of(config) == ([], [f"{tmp_path}/agi-dht-12345 belongs to another user"])
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / ("x" * 100)))
    assert await unix_socket_of(config) == ([], ["File name too long"])
    monkeypatch.setattr(tempfile, "tempdir", "/proc/nowhere")
    assert await unix_socket_of(config) == ([], ["No such file or directory"])

    def nowhere() -> str:
        raise FileNotFoundError(2, "No usable temporary directory found")

    monkeypatch.setattr(tempfile, "gettempdir", nowhere)
    assert await unix_socket_of(config) == ([], ["No usable temporary directory found"])

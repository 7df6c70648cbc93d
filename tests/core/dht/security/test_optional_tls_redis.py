"""The Redis port while TLS is being enabled: plaintext clients keep the access that they had, and no more."""

from __future__ import annotations

import asyncio
import socket
import ssl
from pathlib import Path
from unittest import mock

import pytest
from certificates import Certificates
from waiting import HANG_S, until

from agi.core.dht.config import Config
from agi.core.dht.config.schema import SecurityConfig
from agi.core.dht.config.storing import RedisConfig
from agi.core.dht.node.lifecycle.ports import Ports
from agi.core.dht.protocol.access import USER, Principal
from agi.core.dht.redis import connection
from agi.core.dht.redis.auth import ConnectionAcceptor, Users
from agi.core.dht.redis.engine.session import Port
from agi.core.dht.security.admissions import Admissions
from agi.core.dht.transport.listener import SniffingListener


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("optional", "client", "reply"),
    [
        (True, "local", b"+PONG"),
        pytest.param(True, "remote", b"-NOAUTH", marks=pytest.mark.linux),
        (True, "password", b"+OK"),
        (True, "tls", b"-NOAUTH"),
        (False, "local", b"-ERR this port requires TLS"),
    ],
)
async def test_only_local_plaintext_clients_need_no_login(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, optional: bool, client: str, reply: bytes
) -> None:
    monkeypatch.setattr(connection, "is_loopback", lambda host: host == "127.0.0.1")
    certificates = Certificates(tmp_path)
    identity = certificates.node("n0", plain=optional)
    port = Port(Users("", "", identity), mock.Mock(), secured=True)
    acceptor = ConnectionAcceptor(port, Admissions(identity))
    listening = socket.create_server(("127.0.0.1", 0))
    tls = None
    listener = SniffingListener([listening], lambda start: acceptor)
    if client == "tls":
        tls = ssl.create_default_context(cafile=tmp_path / "ca.crt")
    source = ("127.0.0.2" if client == "remote" else "127.0.0.1", 0)
    async with asyncio.timeout(HANG_S):
        reader, writer = await asyncio.open_connection(*listening.getsockname(), ssl=tls, local_addr=source)
        if client == "password":
            password = certificates.authority.password(Principal("dht", USER, "ann", ("reader",)))
            writer.write(f"AUTH ann {password}\r\n".encode())
        writer.write(b"PING\r\nQUIT\r\n")
        answer = await reader.read()
    writer.transport.abort()
    await listener.close()
    await until(lambda: not port.sessions)
    assert answer.startswith(reply)


@pytest.mark.posix
@pytest.mark.parametrize(("mode", "is_bound"), [("optional", True), ("required", False)])
def test_the_port_stays_on_loopback(mode: str, is_bound: bool) -> None:
    config = Config(redis=RedisConfig(port="6379"), security=SecurityConfig("certs", mode))
    with mock.patch("agi.core.dht.node.lifecycle.ports.bind") as bind, mock.patch.object(Ports, "_open_unix"):
        Ports(config).open_others(["10.0.0.3"])
    hosts = bind.call_args_list[0].args[0]
    assert hosts[0] == "10.0.0.3"
    assert ("127.0.0.1" in hosts) == is_bound

"""The effect of each setting in `security`."""

from __future__ import annotations

import asyncio
import socket
import ssl
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import pytest
from effects import effect_of
from waiting import HANG_S, until

from agi.core.dht import system
from agi.core.dht.agi_hpc.embedded import DHTServer, DHTServerConfig
from agi.core.dht.client import DHTClient
from agi.core.dht.errors import IdentityRefused
from agi.core.dht.security import personal
from agi.core.dht.types import parse_address

pytestmark = pytest.mark.real_time


@asynccontextmanager
async def _node(cluster: str = "dht", **settings: str) -> AsyncIterator[str]:
    given = {"storage.backend": "memory", "network.unix_socket": "", "cluster.name": cluster}
    given |= {f"security.{name}": value for name, value in settings.items()}
    server = DHTServer(DHTServerConfig("n0", "127.0.0.1", 0, settings=given))
    await server.start()
    try:
        yield server.address
    finally:
        await server.stop()


async def _ask(address: str, identity: Path | None) -> None:
    async with DHTClient(identity=identity) as client:
        await client.connect([address], timeout=10)
        await client.put("k", b"v")


@effect_of("security.certs")
async def test_certs_creates_a_ca_and_requires_certificates(tmp_path: Path) -> None:
    async with _node() as address:
        await _ask(address, None)
    async with _node(certs=str(tmp_path / "certs")) as address:
        await _ask(address, tmp_path / "certs/admin.pem")
        with pytest.raises(IdentityRefused, match="speaks TLS only: provide an identity"):
            await _ask(address, None)


@effect_of("security.mode")
async def test_an_optional_mode_takes_clients_without_certificates_too(tmp_path: Path) -> None:
    async with _node(certs=str(tmp_path / "certs"), mode="optional") as address:
        await _ask(address, None)
        await _ask(address, tmp_path / "certs/admin.pem")


def _plaintext_status(address: str) -> int:
    try:
        with build_opener(ProxyHandler({})).open(f"http://{address}/metrics", timeout=HANG_S) as response:
            return int(response.status)
    except HTTPError as error:
        with error:
            return error.code


@pytest.mark.linux
@effect_of("security.admit_owner")
async def test_without_admit_owner_the_owner_uses_the_personal_certificate() -> None:
    for value, status in (("true", 200), ("false", 403)):
        async with _node(admit_owner=value) as address:
            await _ask(address, None)
            assert await asyncio.to_thread(_plaintext_status, address) == status


async def _verifies(address: str, certs: Path, name: str) -> bool:
    context = ssl.create_default_context(cafile=certs / "ca.crt")

    def shake_hands() -> bool:
        with socket.create_connection(parse_address(address), HANG_S) as sock:
            try:
                context.wrap_socket(sock, server_hostname=name).close()
            except ssl.SSLCertVerificationError:
                return False
        return True

    return await asyncio.to_thread(shake_hands)


@effect_of("security.names")
@pytest.mark.parametrize("is_personal", [True, False])
@pytest.mark.parametrize("cluster", ["dht", "prod", "My_Cluster.2"])
async def test_a_certificate_has_the_names_that_clients_use(
    cluster: str, is_personal: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "store1.site")
    monkeypatch.setattr(system, "interface_addresses", lambda: [("eth0", "192.0.2.7"), ("eth0", "2001:db8::7")])
    name_server_answers = threading.Event()
    getaddrinfo = socket.getaddrinfo

    def look_up(host: str, *arguments: int, **options: int) -> object:
        if host != "store1.site":
            return getaddrinfo(host, *arguments, **options)
        assert name_server_answers.wait(HANG_S)
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "store1.lab.example", ("192.0.2.8", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(socket, "gethostbyaddr", lambda address: ("bank.example", ["store1.ib.example"], []))
    certs = personal.directory() if is_personal else tmp_path / "certs"
    async with _node(cluster, certs="" if is_personal else str(certs), names="db.example,*.db.example") as address:
        at_once = "store1", "store1.site", "192.0.2.7", "2001:db8::7", "localhost", "db.example", "a.db.example"
        for name in (*at_once, f"node.{cluster}.agi-dht", "node.agi-dht"):
            assert await _verifies(address, certs, name), name
        assert not await _verifies(address, certs, "store1.lab.example")

        name_server_answers.set()
        await until(lambda: _verifies(address, certs, "store1.ib.example"), every_s=0.1)
        for name in ("store1.lab.example", "192.0.2.8"):
            assert await _verifies(address, certs, name), name
        assert not await _verifies(address, certs, "bank.example")

"""The effect of each setting in `security`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import pytest
from effects import effect_of
from waiting import HANG_S

from agi.core.dht.agi_hpc.embedded import DHTServer, DHTServerConfig
from agi.core.dht.client import DHTClient
from agi.core.dht.errors import IdentityRefused

pytestmark = pytest.mark.real_time


@asynccontextmanager
async def _node(**settings: str) -> AsyncIterator[str]:
    given = {"storage.backend": "memory", "network.unix_socket": ""}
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

"""The effect of each setting in `security`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from effects import effect_of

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

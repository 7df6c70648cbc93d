"""The reports that every user may request name no key that the user may not list."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from certificates import Certificates
from cluster import Cluster
from repair.test_damage import SETTINGS, VALUE, damage
from waiting import until

from agi.core.dht.errors import AccessDenied, DHTError
from agi.core.dht.protocol.roles import Role, RoleCommand, pack
from agi.core.dht.ring import token_bytes
from agi.core.dht.security.dns_and_env_names import IDENTITY_VARIABLE
from agi.core.dht.storage.base import WalSync
from agi.core.dht.storage.rocksdb.store import RocksStore

KEYS = ["secret:plain", "secret:ann's secret", "secret:'both\" secret \\", "secret:\u00e9\n" + "secret" * 20]


@pytest.mark.real_time
async def test_status_shows_no_key_that_its_reader_may_not_list(
    run_cli: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificates = Certificates(tmp_path / "certs")
    monkeypatch.setenv(IDENTITY_VARIABLE, str(certificates.make("ann", "agent")))
    monkeypatch.setattr("agi.core.dht.repair.scrub.PAUSE_S", 0.01)

    def store(i: int) -> RocksStore:
        return RocksStore(tmp_path / f"n{i}", token_bytes("xxh3"), wal_sync=WalSync.NONE)

    async with Cluster(
        1, factor=1, loopback=True, settings=SETTINGS, store=store, certificates=certificates
    ) as cluster:
        admin, node = await cluster.client(), cluster.node(0)
        await admin._core.live().query("n0", "access", pack(RoleCommand("set", "agent", Role(("ann:",), (), ()))))
        await admin.put_many(dict.fromkeys(KEYS, VALUE))
        for key in KEYS:
            damage(tmp_path / "n0", cluster.held(key)[0], 5000)
            with pytest.raises(DHTError):
                await admin.get(key)
        await until(lambda: sum("secret" in each["error"] for each in node.antientropy.scrubber.state()) == len(KEYS))

        async def run(command: str) -> Any:
            return await asyncio.to_thread(run_cli, *command.split(), "--connect", node.address)

        assert (await run("scan secret: --keys-only")).code == AccessDenied.exit_code
        for command in ("status", "status --json", "top --once --json"):
            shown = await run(command)
            assert "has damaged data" in shown.text and "secret" not in shown.text + shown.err, command

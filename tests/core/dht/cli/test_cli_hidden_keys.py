"""The reports that every user may request name no key that the user may not list."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import pytest
from certificates import Certificates
from cluster import Cluster
from repair.damage_support import SETTINGS, VALUE, damage, on_disk
from waiting import until

from agi.core.dht.errors import AccessDenied, DHTError
from agi.core.dht.node.http.console import Console
from agi.core.dht.node.http.console_source import NodeSource
from agi.core.dht.node.http.server import PageRequest
from agi.core.dht.protocol.formats import record
from agi.core.dht.protocol.roles import Role, RoleCommand, pack
from agi.core.dht.protocol.wire.messages import REPAIR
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
        admin = await cluster.client()
        node = cluster.node(0)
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
            assert "has damaged data" in shown.text, command
            assert "secret" not in shown.text + shown.err, command


@pytest.mark.real_time
async def test_statistics_hide_the_key_that_blocks_collection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.repair.reclaim.leader.REPORT_FAILURES_AFTER_S", 0)
    async with on_disk(tmp_path, 2, factor=2) as cluster:
        client = await cluster.client()
        node = cluster.node(0)
        await client.put("secret", VALUE, consistency="ALL")
        await client.delete("garbage", consistency="ALL")
        newer = record.pack(b"secret", VALUE[::-1], record.hlc_of(cluster.held("secret")[0]) + 1, 7)
        await node.replica.merge(REPAIR, [b"secret"], [newer])
        damage(tmp_path / "n0", newer, 5000)
        await asyncio.sleep(0.1)  # A round covers only earlier writes.
        with contextlib.suppress(DHTError):
            await node.reclaimer.leader.lead_round()
        page = await Console(NodeSource(node), node.clock)(PageRequest("/console/state", "", {}, "127.0.0.1"))
        assert page is not None
        for shown in (page.body, await node.queries.answer("stats", b"")):
            assert b"fails its checksum" in shown
            assert b"secret" not in shown


@pytest.mark.real_time
async def test_load_stores_the_permitted_keys_after_any_number_of_denied_ones(run_cli, tmp_path, monkeypatch) -> None:
    certificates = Certificates(tmp_path / "certs")
    monkeypatch.setenv(IDENTITY_VARIABLE, str(certificates.make("ann", "agent")))
    monkeypatch.setattr("agi.core.dht.cli.commands.load.FAILURES_MAX", 10)
    monkeypatch.setattr("agi.core.dht.cli.commands.load.BATCH_KEYS", 8)
    keys = [*(f"bob:{number}" for number in range(30)), "ann:1"]
    (tmp_path / "keys.csv").write_text("key,value\n" + "".join(f"{key},1\n" for key in keys))
    async with Cluster(1, factor=1, loopback=True, settings=SETTINGS, certificates=certificates) as cluster:
        admin = await cluster.client()
        await admin._core.live().query("n0", "access", pack(RoleCommand("set", "agent", Role((), ("ann:",), ()))))
        loaded = await asyncio.to_thread(
            run_cli, "load", str(tmp_path / "keys.csv"), "--connect", cluster.node(0).address
        )
        assert loaded.code
        assert "30 of the" in loaded.err
        assert "stopped" not in loaded.err
        assert await admin.get("ann:1") == b"1"

"""The backups of earlier versions restore whole, and can be continued."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import time

import pytest
from cluster import Cluster
from upgrades.unpacked import unpack, versions_with
from upgrades.write_backup import contents
from upgrades.write_features import MEMBERS

from agi.core.dht.backup.directory import BackupDirectory
from agi.core.dht.cli.app import main
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.rocksdb.store import RocksStore


async def command(*words):
    assert await asyncio.to_thread(main, [str(word) for word in words]) == 0


@pytest.mark.heavy
@pytest.mark.parametrize("version", versions_with("backup"))
async def test_released_backup_restores_into_a_directory_and_into_a_cluster(version, tmp_path):
    folder = unpack("backup", version, tmp_path) / "backup"
    expected = json.loads((tmp_path / "expected.json").read_text())
    assert len(expected["keys"]) > 290
    expected["keys"]["large"][0] = hashlib.sha256(b"large" * 3_000_000).hexdigest()[:12]  # 0.8.0 hashed its manifest.

    async def check(client):
        assert await contents(client, time.time() * 1000) == expected["keys"]
        assert await client.get("large", consistency="linearizable") == b"large" * 3_000_000
        assert await client.incr("counter") == 43
        assert (await client.queue("jobs").status()).waiting == MEMBERS + 2

    await command("verify-backup", folder)
    async with Cluster(2, loopback=True) as cluster:
        await command("restore", folder, "--connect", cluster.addresses[0])
        await check(await cluster.client(timeout=30))
    await command("restore", folder, "--into", tmp_path / "state")
    async with Cluster(1, store=lambda _: RocksStore(tmp_path / "state", token_bytes("xxh3"))) as alone:
        client = await alone.client(timeout=30)
        await check(client)
        name = (await client.snapshot(folder, max_pause=5))["name"]
    with contextlib.closing(BackupDirectory(folder).open()) as directory:
        assert [each.info.name for each in directory.survey()[0]][1:] == [expected["latest"], name]

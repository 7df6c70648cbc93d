"""The RocksDB store plans its syncs, and its attempts to recover from a full disk, as the manual says."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest import mock

import pytest
from storage.rocksdb_faults_support import opened

from agi.core.dht.errors import StorageFull
from agi.core.dht.storage.base import WalSync
from agi.core.dht.storage.rocksdb.disk_space import DiskSpace
from agi.core.dht.storage.rocksdb.reserve_keeper import ReserveKeeper


@pytest.mark.real_time
async def test_an_interval_store_plans_each_sync_one_interval_ahead(tmp_path: Path) -> None:
    loop = asyncio.get_running_loop()
    with mock.patch.object(loop, "call_later", wraps=loop.call_later) as later:
        async with opened(tmp_path, WalSync.INTERVAL, wal_sync_interval_ms=20) as store:
            await asyncio.sleep(0.05)
    delays = [call.args[0] for call in later.call_args_list if call.args[1] == store._supervisor.syncer._interval_sync]
    assert len(delays) > 1
    assert set(delays) == {0.02}


@pytest.mark.real_time
async def test_a_full_store_tries_to_reopen_at_least_every_fifteen_seconds(tmp_path: Path) -> None:
    async with opened(tmp_path) as store:
        store._supervisor._reopenings = 100
        with (
            mock.patch.object(store._supervisor, "_resume_later") as later,
            mock.patch.object(DiskSpace, "is_recovering", False),
        ):
            store._supervisor.refuse(StorageFull("the quota is used up"))
        assert later.call_args.args == (15,)


async def test_a_released_reserve_is_checked_at_least_every_fifteen_seconds() -> None:
    keeper = mock.Mock(_grown=asyncio.Event(), check=mock.AsyncMock(return_value=False))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(ReserveKeeper.run(keeper), 4 * 15 + 0.1)
    assert keeper.check.call_count >= 5

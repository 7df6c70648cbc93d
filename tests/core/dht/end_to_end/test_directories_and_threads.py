"""Guarantees that need real files, processes or threads."""

from __future__ import annotations

import os
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest

from agi.core.dht import InvalidRequest, SyncDHTClient
from agi.core.dht.backup.directory import BackupDirectory
from agi.core.dht.cli.commands.launch import _extend_default_timeout
from agi.core.dht.client.arguments import queue_timeout_s
from agi.core.dht.config import load_config
from agi.core.dht.errors import StorageCorrupt
from agi.core.dht.local import LocalCluster
from agi.core.dht.node.handlers.queries import _without_keys
from agi.core.dht.protocol.formats.record import FLAGS, HEADER

pytestmark = pytest.mark.heavy


def test_a_listing_does_not_trust_a_damaged_header(tmp_path: Path) -> None:
    with LocalCluster(1, tmp_path) as cluster:
        client = cluster.client(timeout=30)
        client.put("salary's", b"<mark>".ljust(20_000))
        assert [*client.iterate_keys("")] == ["salary's"]
        with next(tmp_path.rglob("values-*.dat")).open("r+b") as file:
            file.seek(file.read().index(b"<mark>") - HEADER + FLAGS)
            file.write(b"\x01")
        with pytest.raises(StorageCorrupt, match="salary") as caught:
            list(client.iterate_keys(""))
    assert "salary" not in str(_without_keys({"damaged": [{"error": caught.value.message}]}))


def test_a_copy_of_a_reader_keeps_its_data_set(tmp_path: Path) -> None:
    for version in ("v1", "v2"):
        with SyncDHTClient.open(tmp_path / version) as writer:
            writer.put("k", version.encode())
    link = tmp_path / "current"
    link.symlink_to("v1")
    with SyncDHTClient.open(link, read_only=True) as reader:
        link.unlink()
        link.symlink_to("v2")
        with pickle.loads(pickle.dumps(reader)) as copy:
            assert copy.get("k") == b"v1"


def test_threads_take_turns_with_a_codec_and_can_be_ranks() -> None:
    class Buffered:
        def encode(self, value):
            self.buffer = value
            threading.Event().wait(0.002)
            return self.buffer

        decode = encode

    bodies = [b"%d" % number for number in range(20)]
    with LocalCluster(1, storage="memory") as cluster, ThreadPoolExecutor(20) as pool:
        client = cluster.client(timeout=30)
        queue = client.queue("q", codec=Buffered())
        handles = queue.submit_many(bodies)
        queue.work(bytes, concurrency=8, idle=0)
        assert [each.result(30) for each in handles] == bodies
        gathered = pool.map(lambda body: client.all_gather("all", body, rank=int(body), size=20, timeout=60), bodies)
        assert [*gathered] == [bodies] * 20


def test_only_the_users_timeout_outlasts_a_launch() -> None:
    config = load_config(None, {}, {})
    chosen = {"--set network.timeout_ms": "2000"}
    with mock.patch.dict(os.environ, clear=True):
        _extend_default_timeout(config, {})
        assert queue_timeout_s() == 30
        _extend_default_timeout(config, chosen)
        assert "AGI_DHT_TIMEOUT" not in os.environ
        os.environ["AGI_DHT_TIMEOUT"] = "601"
        _extend_default_timeout(config, chosen)
        with pytest.raises(InvalidRequest, match="at most 600"):
            queue_timeout_s()


def test_a_backup_path_expands_the_home_directory() -> None:
    assert BackupDirectory("~/backup").path == Path.home() / "backup"

"""The application that opens a store hears that its log was cut."""

import os
import shutil

import pytest

from agi.core.dht import SyncDHTClient

pytestmark = [pytest.mark.heavy, pytest.mark.real_time]


def test_one_warning_names_the_kept_bytes(tmp_path, caplog):
    crashed = tmp_path / "crashed"
    with SyncDHTClient.open(tmp_path / "live", timeout=30) as client:
        for number in range(50):
            client.put(f"key {number}", os.urandom(500))
        shutil.copytree(tmp_path / "live", crashed, ignore=shutil.ignore_patterns("*.sock", "reserve", "dht.lease.*"))
    with max(crashed.glob("0*.log")).open("r+b") as log:
        log.seek(8192)
        log.write(bytes(512))

    for _ in range(2):
        SyncDHTClient.open(crashed, timeout=30).close()

    [kept] = crashed.glob("dht.cut.*")
    assert caplog.text.count(str(kept)) == 1

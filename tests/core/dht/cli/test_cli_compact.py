"""`agi-dht compact` frees the space of deleted and expired keys at once."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from agi.core.dht import SyncDHTClient
from agi.core.dht.local import LocalCluster


def size_of(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.iterdir() if path.suffix in (".sst", ".log", ".dat"))


@pytest.mark.heavy
def test_a_directory_shrinks_to_its_live_data(run_cli: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.cli.commands.compact.PROGRESS_S", 0.0)
    rng = random.Random(1)
    folder = tmp_path / "store"
    values = {f"k{n}": rng.randbytes(100_000 if n < 30 else 2000) for n in range(1500)}
    with SyncDHTClient.open(str(folder)) as client:
        client.put_many(values)
        client.delete_many([key for key in values if key not in ("k0", "k100")])
        for n in range(20):
            client.incr(f"rate:{n}", ttl_seconds=0.01)
    before = size_of(folder)
    told = run_cli("compact", "--connect", str(folder), "--json")
    assert told.code == 0
    assert "comparing replicas; 0 keys removed so far" in told.err
    [node] = told.json["nodes"]
    assert (node["error"], node["removed"], node["keys"]) == (None, 1518, 2)
    assert told.json["complete"]
    assert told.json["freed_bytes"] == pytest.approx(before - size_of(folder), rel=0.05)
    assert node["bytes_after"] < 300_000
    assert size_of(folder) < 300_000
    with SyncDHTClient.open(str(folder)) as client:
        assert (client.get("k0"), client.get("k100")) == (values["k0"], values["k100"])


@pytest.mark.long
async def test_a_cluster_is_compacted_and_a_dead_node_is_reported(run_cli: Any) -> None:
    async with LocalCluster(3) as cluster:
        connect = ",".join(cluster.addresses)
        assert run_cli("incr", "counter", "--connect", connect).code == 0
        assert run_cli("delete", "counter", "plain", "--connect", connect).code == 0
        told = run_cli("compact", "--connect", connect)
        assert told.code == 0
        assert " freed in " in told.text
        assert [line.split()[2] for line in told.text.splitlines()[1:4]] == ["0"] * 3
        await cluster.stop_node(2)
        told = run_cli("compact", "--connect", connect, "--json")
        assert told.code == 26
        assert not told.json["complete"]
        assert all("n2" in node["error"] for node in told.json["nodes"])

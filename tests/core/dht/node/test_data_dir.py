"""A node finds its data after its host is renamed, and neither adopts nor overlooks another node's data."""

from __future__ import annotations

import asyncio
import json
import random
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from contract.storage_harness import redis_server

from agi.core.dht import cli, system
from agi.core.dht.config import Config, load_config
from agi.core.dht.errors import FolderMismatch
from agi.core.dht.node.lifecycle import data_dir
from agi.core.dht.node.lifecycle.data_dir import find_data, keep_host
from agi.core.dht.replica.identity import Ledger
from agi.core.dht.ring import token_bytes
from agi.core.dht.ring.topology import Member, Topology
from agi.core.dht.storage.redis.store import RedisStore
from agi.core.dht.storage.rocksdb.store import RocksStore

pytestmark = pytest.mark.real_time
LOCK = """
import sys
from agi.core.dht import system
file = open(sys.argv[1], "r+")
system.lock_for_process(file.fileno())
print(flush=True)
input()
"""


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The addresses of this host, which is called `new`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(socket, "gethostname", lambda: "new")
    hosts = {"10.0.0.1"}

    async def is_here(host: str) -> bool:
        return host in hosts

    monkeypatch.setattr(data_dir, "is_here", is_here)
    return hosts


def config(**settings: object) -> Config:
    given = {"cluster.bootstrap_nodes": "10.0.0.2:7000", **{key.replace("__", "."): settings[key] for key in settings}}
    return load_config(None, {}, given)


async def make(name: str, address: str, *, formed: bool = True, url: str = "", host: str = "") -> None:
    """Creates the data of a node that advertised this address, in a directory or on the Redis server.

    `host` is the host name under which it last ran.
    """
    token_of = token_bytes("xxh3")
    store = RedisStore(url, f"dht:{name}", token_of) if url else RocksStore(Path("dht-data", name), token_of)
    await store.open()
    ledger = Ledger(store)
    identity = await ledger.open(address, config(), random.Random(1))
    if formed:
        await ledger.store_topology(
            Topology.first("agi-dht", 3, 150, "xxh3", [Member(identity.node_id, identity.disk_id, address)])
        )
    if host:
        await ledger.keep_host(host)
    await store.close()


async def test_a_renamed_host_finds_its_data(here: set[str], tmp_path: Path) -> None:
    await make("old_7000", "10.0.0.1:7000")
    await make("other_7000", "10.0.0.2:7000")  # Another host's data, in a shared home directory.
    await make("old_7100", "10.0.0.1:7100")  # Another node of this host has another port.
    found = await find_data(config())
    assert found.storage_path() == tmp_path / "dht-data/old_7000"
    assert not system.HAS_UNIX_SOCKETS or found.unix_socket_path() != config().unix_socket_path()
    await make("new_7000", "10.0.0.1:7000")
    assert await find_data(config()) == config()  # The directory with its own name takes precedence.


async def test_config_show_names_the_directory_that_the_node_uses(
    here: set[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("DHT_PEERS", "10.0.0.2:7000")
    for folder in ("new_7000", "old_7000"):
        if folder == "old_7000":
            await make("old_7000", "10.0.0.1:7000")
        assert await asyncio.to_thread(cli.main, ["config", "show", "--json"]) == 0
        said = capfd.readouterr()
        assert json.loads(said.out)["dht.storage.path"]["value"] == str(tmp_path / "dht-data" / folder)
        assert said.err == ""


async def test_a_host_whose_address_changes_later_finds_its_data_by_its_last_name(
    here: set[str], tmp_path: Path
) -> None:
    await make("first_7000", "10.0.0.9:7000", host="new:7000")
    await make("former_7000", "10.0.0.1:7000", host="other:7000")  # Its host had this address before.
    assert (await find_data(config())).storage_path() == tmp_path / "dht-data/first_7000"


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param({}, id="another address"),
        pytest.param({"cluster__bootstrap_nodes": "old:7000"}, id="the name of a peer"),
        pytest.param({"node__advertise": "new:7000"}, id="--advertise"),
        pytest.param({"network__host": "10.0.0.1"}, id="--host"),
    ],
)
async def test_data_of_unclear_ownership_prevents_startup(
    here: set[str], tmp_path: Path, settings: dict[str, str]
) -> None:
    """A directory that may be another host's is neither adopted nor ignored."""
    await make("old_7000", "10.0.0.1:7000" if settings else "10.0.0.9:7000")
    asked = config(**settings)
    folder = tmp_path / "dht-data"
    said = f"{asked.storage_path()} holds no data, but {folder / 'old_7000'} next to it has the data of 10.0.0."
    with pytest.raises(FolderMismatch, match=re.escape(said)) as stopped:
        await find_data(asked)
    for way in (folder / "old_7000", asked.storage_path()):
        assert f"start it once with --path {way}" in str(stopped.value)
        once = config(**settings, storage__path=way)
        assert await find_data(once) == once
    # The node records its host name, so the next start finds the directory without --path.
    store = RocksStore(folder / "old_7000", token_bytes("xxh3"))
    await store.open()
    await keep_host(once, store, 7000)
    await store.close()
    assert (await find_data(asked)).storage_path() == folder / "old_7000"


async def test_a_new_node_starts_beside_others(here: set[str]) -> None:
    """Hosts that share a home directory start their nodes there in turn, and so do several nodes on one host."""
    await make("unformed_7000", "10.0.0.8:7000", formed=False)
    await make("other_7100", "10.0.0.1:7100")
    assert await find_data(config()) == config()
    await make("running_7000", "10.0.0.9:7000")
    command = [sys.executable, "-c", LOCK, "dht-data/running_7000/LOCK"]
    with await asyncio.to_thread(subprocess.Popen, command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        assert node.stdout is not None
        node.stdout.readline()
        assert await find_data(config()) == config()
        node.communicate(b"\n")
    with pytest.raises(FolderMismatch):
        await find_data(config())
    for told in (
        {"node__id": "n1"},
        {"cluster__replaces": "n"},
        {"network__port": 0},
        {"storage__backend": "memory"},
        {"storage__path": "here"},
    ):
        assert await find_data(config(**told)) == config(**told)


async def test_a_directory_that_cannot_be_read_is_not_overlooked(here: set[str]) -> None:
    await make("old_7000", "10.0.0.1:7000")
    Path("dht-data/old_7000/CURRENT").write_text("damaged")
    with pytest.raises(FolderMismatch, match="has the data of a node, which used port 7000"):
        await find_data(config())


async def test_data_on_a_redis_server_is_found_too(here: set[str], tmp_path: Path) -> None:
    with redis_server(tmp_path) as server:
        asked = config(storage__backend="redis", storage__redis_url=server.url)
        assert await find_data(asked) == asked
        await make("old:7000", "10.0.0.1:7000", url=server.url)
        await make("other:7000", "10.0.0.2:7000", url=server.url)
        assert (await find_data(asked)).store_name() == "old:7000"
        here.clear()
        with pytest.raises(
            FolderMismatch, match=r"dht:new:7000 holds no data, but dht:old:7000:.* rename these keys to"
        ):
            await find_data(asked)
        users = [RedisStore(server.url, f"dht:{name}:7000", token_bytes("xxh3")) for name in ("old", "other")]
        for store in users:
            await store.open()
        assert await find_data(asked) == asked  # Other hosts use that data now.
        for store in users:
            await store.close()
        await make("new:7000", "10.0.0.1:7000", url=server.url)
        assert await find_data(asked) == asked
    assert await find_data(asked) == asked  # Opening the store reports that the server is down.

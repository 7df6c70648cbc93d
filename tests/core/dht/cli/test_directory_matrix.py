"""Every kind of directory, used in every way, gives all of its data or a refusal that names the right command."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import shutil
import socket
import sys
from pathlib import Path
from unittest import mock

import pytest
from waiting import blocking_until, result_of, until

from agi.core.dht import DHTClient, DHTError, SyncDHTClient, cli
from agi.core.dht.client.api.admin.restore import ClusterRestore
from agi.core.dht.config import load_config
from agi.core.dht.errors import ConnectFailed, FolderUnusable
from agi.core.dht.local_mode import autostart
from agi.core.dht.node.lifecycle.process import ShutdownRequests, keep_running
from agi.core.dht.replica.identity import Ledger
from agi.core.dht.ring import token_bytes
from agi.core.dht.ring.topology import Member, Topology
from agi.core.dht.storage.directory_kinds import is_launch
from agi.core.dht.storage.rocksdb.store import RocksStore

pytestmark = pytest.mark.linux
DATA = {f"key:{number}": b"%d" % number for number in range(40)}
DELETED = "deleted"

TABLE = """
kind       alone  open   read   peers  per-host join   replace launch hash    factor restore-folder into
restored   ALL    ALL    ALL    alone  alone    empty  empty   copy   connect ALL    serve          new
voted      ALL    ALL    ALL    alone  alone    empty  empty   copy   connect ALL    serve          new
local      ALL    ALL    ALL    alone  alone    alone  alone   copy   set     set    ALL            new
member     start  serve  serve  start  start    start  start   serve  set     set    peers          new
prepared   peers  peers  peers  copies copies   empty  empty   serve  peers   peers  peers          new
unfinished rerun  rerun  rerun  alone  alone    alone  alone   serve  set     set    rerun          new
inside     into   into   into   into   into     into   into    into   into    into   into           ALL
moving     into   into   into   into   into     into   into    into   into    into   into           ALL
beside     into   into   into   into   into     into   into    into   into    into   into           ALL
staging    into   into   into   into   into     into   into    into   into    into   into           new
backup     into   into   into   into   into     into   into    into   into    into   into           new
launched   launch ALL    ALL    launch launch   launch launch  ALL    launch  launch launch         new
"""
"""Rows are kinds of directory (`directories`), columns are uses (`Operator`), and cells are ALL or `ADVICE`."""
ADVICE = {
    "alone": "`agi-dht serve` without --peers",
    "connect": "`agi-dht restore BACKUP --connect`",
    "copies": "run `agi-dht restore-folder` on the copied directory",
    "copy": " -- agi-dht restore ",
    "empty": "on an empty directory",
    "into": " --into ",
    "launch": "`agi-dht launch --path",
    "new": "a restore needs a new or empty directory",
    "peers": "`agi-dht serve --peers`",
    "rerun": "has not finished; if it was interrupted, run it again",
    "serve": "`agi-dht serve",
    "set": "`agi-dht serve --set",
    "start": "start them with `agi-dht serve`",
}
USES, *ROWS = (line.split() for line in TABLE.strip().splitlines())
CELLS = [(row[0], use, cell) for row in ROWS for use, cell in zip(USES[1:], row[1:], strict=True)]


class Refused(Exception):
    """The command has failed, or with `waits` its node runs but serves nothing."""

    def __init__(self, text, *, waits=False):
        super().__init__(text)
        self.waits = waits


def was_cut_short(error):
    """Whether the connect timeout has interrupted an attempt, so that the error does not say what it would find."""
    return "in time" in str(error) or "did not complete the handshake" in str(error)


class Nodes(contextlib.AsyncExitStack):
    """Runs what `agi-dht serve` runs, in this process."""

    def address(self):
        held = self.enter_context(socket.socket())
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        held.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{held.getsockname()[1]}"

    async def serve(self, path, address=None, peers=(), **settings):
        """Returns the node once it listens. Without a `path`, it uses the memory store."""
        settings |= {"storage.path": str(path)} if path else {"storage.backend": "memory"}
        settings |= {"cluster.bootstrap_nodes": ",".join(peers)} if peers else {}
        settings |= {"network.port": (address or self.address()).partition(":")[2], "network.host": "127.0.0.1"}
        quiet = {"network.unix_socket": ""}
        config = load_config(None, {}, {"network.reuse_port": True, "network.drain_timeout_ms": 1, **quiet, **settings})
        shutdown = ShutdownRequests()
        task = asyncio.create_task(keep_running(config, shutdown, lambda facts, again: None))
        self.push_async_callback(asyncio.wait, [task])
        self.callback(shutdown.end)
        await until(lambda: shutdown.node is not None or task.done())
        if task.done():
            task.result()
        return shutdown.node

    async def client(self, node):
        await until(lambda: not node.waiting_for)
        client = await self.enter_async_context(DHTClient(timeout=20))
        await client.connect(node.address, timeout=20)
        return client


async def fill(client):
    await client.put_many(DATA | {DELETED: b"1"}, consistency="ALL")
    await client.delete(DELETED, consistency="ALL")


def run(*arguments):
    return cli.main([*map(str, arguments)])


def killed_restore(backup, target, at):
    """Leaves what a restore leaves if it is killed in this function."""
    with mock.patch("shutil.rmtree"), at:
        assert run("restore", backup, "--into", target) != 0


@pytest.fixture(scope="module")
def directories(tmp_path_factory):
    """For each kind, a directory that has it as `data`."""
    root = tmp_path_factory.mktemp("kinds")
    kinds = {row[0]: root / row[0] / "data" for row in ROWS}
    for path in kinds.values():
        path.parent.mkdir()
    killed = DHTError("killed")

    async def create():
        async with Nodes() as nodes:
            client = await nodes.client(await nodes.serve(kinds["local"]))
            await fill(client)
            await client.snapshot(kinds["backup"], max_pause=5)
        async with Nodes() as nodes:
            addresses = [nodes.address() for _ in range(3)]
            paths = kinds["member"], None, None
            members = [await nodes.serve(path, each, addresses) for path, each in zip(paths, addresses, strict=True)]
            await until(lambda: all(len(node.peers.usable) == 2 for node in members))
            await fill(await nodes.client(members[0]))
        async with Nodes() as nodes:
            node = await nodes.serve(kinds["unfinished"])
            await nodes.client(node)
            with mock.patch.object(ClusterRestore, "finish", side_effect=killed):
                assert await asyncio.to_thread(run, "restore", kinds["backup"], "--connect", node.address) != 0

    async def vote(path):
        """As version 0.8.0 did, when a restored directory was started with peers that were then stopped."""
        store = RocksStore(path, token_bytes("xxh3"))
        config = load_config(None, {}, {})
        await store.open()
        me = await Ledger(store).open("n0", config, random.Random(1))
        members = [Member("n0", me.disk_id, "n0:1"), Member("n1", "disk", "n1:1")]
        await Ledger(store).vote.store(Topology.first(me.cluster, 3, config.ring.virtual_nodes, "xxh3", members))
        await store.close()

    asyncio.run(create())
    assert run("restore", kinds["backup"], "--into", kinds["restored"]) == 0
    asyncio.run(vote(shutil.copytree(kinds["restored"], kinds["voted"])))
    assert run("restore-folder", shutil.copytree(kinds["member"], kinds["prepared"])) == 0
    for kind in ("inside", "moving"):
        kinds[kind].mkdir()
    for kind in ("inside", "beside", "staging"):
        killed_restore(kinds["backup"], kinds[kind], mock.patch.object(RocksStore, "write", side_effect=killed))
    next(kinds["staging"].parent.iterdir()).rename(kinds["staging"])
    rename = Path.rename

    def all_but_the_last(path, target):
        return rename(path, target) if path.name != "CURRENT" else mock.Mock(side_effect=killed)()

    killed_restore(kinds["backup"], kinds["moving"], mock.patch.object(Path, "rename", all_but_the_last))
    load = ("--", "agi-dht", "restore", kinds["backup"])
    with mock.patch.dict("os.environ"), with_scripts():
        assert run("launch", "--open", "--path", kinds["launched"], *load) == 0
    return {kind: path.parent for kind, path in kinds.items()}


def with_scripts():

    return mock.patch.dict(os.environ, PATH=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")


class Operator:
    """Each method uses the directory in one way, and returns the values that it then finds."""

    def __init__(self, path, backup, run_cli):
        self.path = path
        self.backup = backup
        self.run_cli = run_cli

    def _command(self, *arguments):
        done = self.run_cli(*map(str, arguments))
        if done.code:
            raise Refused(done.err)

    def _serve(self, others=0, *, running=False, replaces=False, **settings):
        async def serve():
            async with Nodes() as nodes:
                own = nodes.address()
                peers = [nodes.address() for _ in range(others)]
                for address in peers:
                    other = await nodes.serve(None, address, [] if running else [own, *peers], **{"node.id": address})
                    await until(lambda other=other: not running or other.serving)
                node = await nodes.serve(self.path, own, peers, **settings, **{"cluster.replaces": "dead" * replaces})
                await until(lambda: not node.waiting_for or any(text in node.waiting_for for text in ADVICE.values()))
                if node.waiting_for:
                    raise Refused(node.waiting_for, waits=True)
                return await (await nodes.client(node)).get_many([*DATA, DELETED], consistency="ALL")

        return asyncio.run(serve())

    def alone(self):
        return self._serve()

    def peers(self):
        return self._serve(2)

    def join(self):
        return self._serve(1, running=True)

    def replace(self):
        return self._serve(1, running=True, replaces=True)

    def hash(self):
        return self._serve(**{"ring.hash_algorithm": "md5"})

    def factor(self):
        return self._serve(**{"replication.factor": 2})

    def per_host(self):
        supervisor = mock.Mock(**{"return_value.run": mock.AsyncMock(return_value=0)})
        with mock.patch.multiple("agi.core.dht.server", Supervisor=supervisor, configure=mock.DEFAULT, log_level=repr):
            self._command("serve", "--path", self.path, "--per-host", 3, "--host", "127.0.0.1", "--port", 7000)
        return self.peers()  # The supervisor starts each node with its siblings as peers.

    def open(self):
        if is_launch(self.path):  # The client reads it without a node.
            return self._open()
        before = {*self.path.glob("dht.*")}
        places = autostart.find_or_start_node(str(self.path))
        if min(places).startswith("unix:"):
            return self._open()
        assert {*self.path.glob("dht.*")} == before

        def attempt():
            try:
                return [self._open(connect_timeout=0.5)]
            except DHTError as error:
                if was_cut_short(error):
                    return []
                raise Refused(str(error), waits=True) from error

        with mock.patch.object(autostart, "find_or_start_node", return_value=places):  # Spares the wait for members.
            return blocking_until(attempt)[0]

    def _open(self, **options):
        with SyncDHTClient.open(str(self.path), **options) as client:
            for timeout in (1, 20):  # The short attempt spares the wait for a node that never becomes ready.
                try:
                    return client.get_many([*DATA, DELETED], timeout=timeout)
                except DHTError as error:
                    if ADVICE["rerun"] in str(error):
                        raise Refused(str(error), waits=True) from error
                    failure = error
            raise failure

    def read(self):
        return self._open(read_only=True)

    def launch(self):
        dump = self.path.parent / "dump"
        with with_scripts():
            self._command("launch", "--open", "--path", self.path, "--", "agi-dht", "dump", "--to", f"{dump}/")
        return {path.name: path.read_bytes() for path in dump.iterdir()}

    def restore_folder(self):
        self._command("restore-folder", self.path)
        try:
            return self.alone()
        except (Refused, DHTError) as error:  # The command itself has succeeded.
            raise Refused(str(error), waits=True) from error

    def into(self):
        self._command("restore", self.backup, "--into", self.path)
        return self.read()


def tree(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


@pytest.mark.parametrize(("kind", "use", "expected"), CELLS)
def test_a_directory_gives_all_of_its_data_or_names_the_right_command(
    kind, use, expected, directories, tmp_path, run_cli
):
    place = shutil.copytree(directories[kind], tmp_path / "place")
    operator = Operator(place / "data", directories["backup"] / "data", run_cli)
    before = tree(place)
    try:
        found = getattr(operator, use.replace("-", "_"))()
    except (Refused, DHTError) as error:
        assert expected != "ALL"
        assert ADVICE[expected] in str(error)
        if (kind, use) == ("prepared", "open"):  # Local mode opens the store to check it, so RocksDB renames files.
            assert not [path for path in tree(place).keys() - before.keys() if path.name.startswith("dht.")]
        elif not getattr(error, "waits", False):
            assert tree(place) == before
    else:
        assert expected == "ALL"
        assert {key: value for key, value in found.items() if value is not None} == DATA


async def test_a_copy_of_a_member_does_not_lead_to_the_live_cluster(tmp_path):
    async def refusal(path):
        with pytest.raises(FolderUnusable, match="agi-dht restore-folder") as refused:
            await asyncio.to_thread(autostart.find_or_start_node, str(path))
        return str(refused.value)

    async with Nodes() as nodes:
        addresses = [nodes.address() for _ in range(2)]
        members = [await nodes.serve(tmp_path / str(i), each, addresses) for i, each in enumerate(addresses)]
        await until(lambda: all(node.peers.usable and node.serving for node in members))
        taken = await (await nodes.client(members[0])).snapshot(max_pause=5)
        snapshot = Path(taken["folders"][members[0].node_id])
        before = tree(snapshot)
        assert "part of snapshot" in await refusal(snapshot)
        assert tree(snapshot) == before
        copy = shutil.copytree(snapshot, tmp_path / "copy", ignore=shutil.ignore_patterns("SNAPSHOT"))
        assert "is running at" in await refusal(copy)
    copy = copy.rename(tmp_path / "0.removed-1")
    assert "before its removal" in await refusal(copy)
    shutil.copy(snapshot / "SNAPSHOT", copy)
    assert "part of snapshot" in await refusal(copy)


@pytest.mark.parametrize("port", [0, 1])
async def test_a_member_does_not_lead_to_another_store_on_a_former_port(tmp_path, port):
    async def refusal():
        with pytest.raises(ConnectFailed) as refused:
            await DHTClient.open(tmp_path / "0", connect_timeout=0.5)
        return str(refused.value)

    async with Nodes() as ports:
        addresses = [ports.address() for _ in range(2)]
        async with Nodes() as nodes:
            members = [await nodes.serve(tmp_path / str(i), each, addresses) for i, each in enumerate(addresses)]
            await until(lambda: all(node.serving for node in members))
        assert not (tmp_path / "0" / "dht.open").exists()
        async with Nodes() as nodes:
            await nodes.client(await nodes.serve(tmp_path / "other", addresses[port]))
            places = await asyncio.to_thread(autostart.find_or_start_node, str(tmp_path / "0"))
            with mock.patch.object(autostart, "find_or_start_node", return_value=places):
                said = await result_of(refusal, lambda error: not was_cut_short(error))
            assert ("has other data" if port else "none of its nodes answers") in said


async def test_the_client_of_a_directory_does_not_follow_its_port_to_another_store(tmp_path):
    async def refusal():  # The client's own search for its node may cancel this handshake.
        with pytest.raises(DHTError) as refused:
            await client._core.live().topology.learn(address)
        return str(refused.value)

    async with Nodes() as nodes:
        address = nodes.address()
        async with Nodes() as first:
            await first.client(await first.serve(tmp_path / "state", address))
            client = await nodes.enter_async_context(await DHTClient.open(tmp_path / "state", timeout=0.5))
            nodes.enter_context(mock.patch.object(autostart, "find_or_start_node", side_effect=ConnectFailed("slow")))
        await (await nodes.client(await nodes.serve(tmp_path / "other", address))).put("who", b"other")
        assert "another cluster" in await result_of(refusal, lambda error: not was_cut_short(error))
        with pytest.raises(DHTError):
            await client.get("who")

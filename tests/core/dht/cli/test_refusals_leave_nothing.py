"""A command or call that refuses, for its arguments or for missing rights, leaves no file and changes no key."""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import sys

import pytest
from certificates import Certificates
from cluster import Cluster

from agi.core.dht import AccessDenied, SyncDHTClient
from agi.core.dht.cognitive import PlanCache, SkillRegistry
from agi.core.dht.local_mode.new_store import NewStore
from agi.core.dht.protocol.roles import Role, RoleCommand, pack
from lab.chunked import delete_chunked, put_chunked

SERVE = "--host 127.0.0.1 --port 0 --path new/store"
COMMANDS = [
    "certs password 'a b' --role reader",
    "certs password alice --role reader --days nan",
    "certs user alice --role reader --days nan",
    "restore-folder .",
    "trace put '' value --connect ./new",
    "bench --seconds -1 --connect ./new",
    pytest.param("queue '' --add /dev/null --connect ./new/store", marks=pytest.mark.heavy),
    pytest.param("touch key --ttl 1 --connect ./new", marks=pytest.mark.long),
    pytest.param("cas key old new --connect ./new", marks=pytest.mark.long),
    pytest.param("lock --timeout -1 --connect ./new name -- true", marks=pytest.mark.long),
]


@pytest.mark.posix
@pytest.mark.parametrize("command", COMMANDS)
def test_a_refused_command_leaves_no_file(command, run_cli, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    done = run_cli(*shlex.split(command))
    assert done.code
    assert "Traceback" not in done.err
    assert "No such" not in done.err
    assert not list(tmp_path.iterdir())


@pytest.mark.heavy
@pytest.mark.posix
@pytest.mark.parametrize("setting", ["storage.key_file=missing", "audit.path=/dev/null/audit"])
async def test_a_node_that_refuses_its_settings_leaves_no_store(setting, tmp_path):
    arguments = [*SERVE.split(), "--set", "audit.level=all", "--set", setting]
    node = await asyncio.create_subprocess_exec(sys.executable, "-m", "agi.core.dht.server", *arguments, cwd=tmp_path)
    assert await asyncio.wait_for(node.wait(), 60)
    assert not (tmp_path / "new").exists()


@pytest.mark.heavy
@pytest.mark.parametrize("why", ["has a key", "has a large value", "is open", "existed"])
def test_failure_keeps_a_store_that_is_preexisting_non_empty_or_open(why, tmp_path):
    with contextlib.ExitStack() as still_open:
        if why == "existed":
            SyncDHTClient.open(tmp_path / "state").close()
        with pytest.raises(ValueError), NewStore(tmp_path / "state"):
            client = still_open.enter_context(SyncDHTClient.open(tmp_path / "state"))
            if why.startswith("has"):
                client.put("key", b"value" * (1 if why == "has a key" else 100_000))
            if why != "is open":
                client.close()
            raise ValueError
        assert (tmp_path / "state/CURRENT").exists()


async def large(client):
    await put_chunked(client, "a:1", bytes(3 << 20))


async def skill(client):
    await SkillRegistry(client).register({"skill_id": "s"})
    await SkillRegistry(client).record("s", success=True)


CALLS = {
    "delete --large": ("large:", large, lambda client: delete_chunked(client, "a:1")),
    "put in chunks, small": ("large:", large, lambda client: put_chunked(client, "a:1", b"small")),
    "put in chunks": ("large:", large, lambda client: put_chunked(client, "a:1", bytes(4 << 20))),
    "put in chunks, no chunks": ("large:work:", large, lambda client: put_chunked(client, "a:1", bytes(4 << 20))),
    "plan": ("plan:", skill, lambda client: PlanCache(client).put({"plan_id": "p"}, request={"a": 1})),
    "register": ("skill:", skill, lambda client: SkillRegistry(client).register({"skill_id": "t"})),
    "retire": ("skill-versions:", skill, lambda client: SkillRegistry(client).retire("s")),
}
"""For each call: the only prefix that its user may write, and what is stored before."""


async def user(cluster, admin, writes):
    cluster.certificates.make("user", "partial")
    await admin._core.live().query("n0", "access", pack(RoleCommand("set", "partial", Role(("",), (writes,), ()))))
    return await cluster.client(host="user")


@pytest.mark.parametrize("name", CALLS)
async def test_a_denied_call_changes_no_key(name, tmp_path):
    writes, prepare, call = CALLS[name]
    async with Cluster(1, factor=1, certificates=Certificates(tmp_path)) as cluster:
        admin = await cluster.client()
        await prepare(admin)
        before = {key: hash(value) async for key, value in admin.iterate("")}
        with pytest.raises(AccessDenied):
            await call(await user(cluster, admin, writes))
        assert {key: hash(value) async for key, value in admin.iterate("")} == before


async def test_delete_large_of_a_plain_value_needs_no_permissions_on_chunks(tmp_path):
    async with Cluster(1, factor=1, certificates=Certificates(tmp_path)) as cluster:
        admin = await cluster.client()
        await admin.put("a:1", b"plain")
        assert await delete_chunked(await user(cluster, admin, "a:"), "a:1")
        assert await admin.get("a:1") is None

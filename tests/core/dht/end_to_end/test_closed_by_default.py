"""Who gets into a node: each way of starting one, by each protocol, by each caller."""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NamedTuple

import pytest
from accounts_harness import CLI, OTHER, OWNER, ROOT, SERVER, Account, shared_folder
from hosts_harness import SUBNET, hosts, name_all
from waiting import until

pytestmark = [pytest.mark.root, pytest.mark.linux, pytest.mark.long]

NAMES = {f"dht-{number}": f"{SUBNET}.{number}" for number in (1, 2, 3)}
PROBE = (sys.executable, Path(__file__).with_name("access_probe.py"))

NOTHING = frozenset()
STATUS = {"status"}
PYTHON = {"native", "blocking"}
MAIN_PORT = PYTHON | STATUS | {"grpc", "metrics", "console", "details"}
EVERYTHING = MAIN_PORT | {"plaintext", "redis"}
CERTIFIED = MAIN_PORT | {"foreign-host"}  # With TLS, the name is the client's to verify.
OPEN = EVERYTHING | {"inner-grpc", "foreign-host"}

SERVE = (*SERVER, "--set", "redis.port=6379", "--set", "cluster.expected_nodes=1")
EXPOSED = (*SERVE, "--host", "0.0.0.0", "--advertise", f"{SUBNET}.1:7000")
LAUNCH = (*CLI, "launch", "--port", "7000", "--network", "eth0", "--set", "redis.port=6379")
UNTIL_EOF = ("--", "sh", "-c", "echo; cat")
EMBEDDED = """
import asyncio, sys
from agi.core.dht.agi_hpc.embedded import DHTServer, DHTServerConfig

async def main():
    server = DHTServer(DHTServerConfig("n", sys.argv[1], 7000, "data", settings={"redis.port": 6379}))
    await server.start()
    print(flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await server.stop()

asyncio.run(main())
"""
LOCAL_MODE = """
import sys
from agi.core.dht import SyncDHTClient

with SyncDHTClient.open(sys.argv[1]) as client:
    client.put("k", b"v")
    print(flush=True)
    sys.stdin.read()
"""
LOCAL_CLUSTER = """
import sys
from agi.core.dht.local import LocalCluster

cluster = LocalCluster(1, settings={"redis.port": "6379"})
cluster.addresses[0] = "127.0.0.1:7000"
with cluster:
    print(flush=True)
    sys.stdin.read()
"""
LISTENING_PORTS = f"""
import socket
print(*(port for port in (7000, 6379) if socket.socket().connect_ex(("{SUBNET}.1", port)) == 0))
"""


class Start(NamedTuple):
    """A way to start a node, and the routes that must admit each caller. All others must not."""

    command: tuple
    owner: set
    other_user: set
    other_host: set
    certificate: set | None = CERTIFIED
    """None if the node's CA is not one from which the user issues identities."""
    uid: int = OWNER
    host: str = "127.0.0.1"
    has_home: bool = True


STARTS = {
    "serve": Start(SERVE, EVERYTHING, STATUS, NOTHING),
    "serve-as-root": Start(SERVE, EVERYTHING, STATUS, NOTHING, uid=ROOT),
    "serve-without-a-home": Start(SERVE, EVERYTHING, STATUS, NOTHING, None, has_home=False),
    "exposed": Start(EXPOSED, EVERYTHING, STATUS, STATUS),
    "exposed-as-root": Start(EXPOSED, PYTHON | STATUS, STATUS, STATUS, uid=ROOT),
    "image": Start((*EXPOSED, "--set", "security.admit_owner=false"), PYTHON | STATUS, STATUS, STATUS),
    "redis-user": Start((*EXPOSED, "--set", f"redis.allow_users={OTHER}"), EVERYTHING, STATUS | {"redis"}, STATUS),
    "certs": Start((*EXPOSED, "--certs", "certs"), NOTHING, NOTHING, NOTHING, CERTIFIED | {"redis"}),
    "insecure": Start((*EXPOSED, "--insecure"), OPEN, OPEN - PYTHON, OPEN - PYTHON - {"redis", "inner-grpc"}, None),
    "DHTServer": Start((sys.executable, "-c", EMBEDDED, "127.0.0.1"), EVERYTHING, STATUS, NOTHING),
    "LocalCluster": Start((sys.executable, "-c", LOCAL_CLUSTER), EVERYTHING, STATUS, NOTHING),
    "launch": Start((*LAUNCH, *UNTIL_EOF), PYTHON, NOTHING, NOTHING, None, host=f"{SUBNET}.1"),
}


@pytest.fixture
def folder():
    with shared_folder() as made:
        yield made


@pytest.mark.parametrize("name", STARTS)
async def test_a_node_admits_only_its_user_and_certificates(name, folder):
    start = STARTS[name]
    async with hosts(folder, 2) as (one, two):
        name_all(folder, NAMES)
        owner = Account(one, start.uid, folder / "owner")
        neighbour = Account(one, OTHER, folder / "other")
        if not start.has_home:
            os.chown(owner.home, ROOT, ROOT)
        async with owner.running(*start.command):
            expected = {"owner": start.owner, "other user": start.other_user, "other host": start.other_host}
            probes = {
                "owner": owner.run(*PROBE, start.host),
                "other user": neighbour.run(*PROBE, start.host),
            }
            found = dict(zip(probes, await asyncio.gather(*probes.values()), strict=True))
            # The same user id means nothing on another host. These share /tmp, however, where a launch has its keys.
            remote = Account(two, OTHER if "launch" in start.command else start.uid, folder / "remote")
            if "0.0.0.0" in start.command or "launch" in start.command:
                found["other host"] = await remote.run(*PROBE, f"{SUBNET}.1")
            else:
                found["other host"] = await remote.run(sys.executable, "-c", LISTENING_PORTS)
            if start.certificate is not None:
                holder = Account(two if "0.0.0.0" in start.command else one, OTHER, folder / "holder")
                found["certificate"] = await probe_with_identity(owner, holder)
                expected["certificate"] = start.certificate
        assert {caller: set(routes.split()) for caller, routes in found.items()} == expected


async def probe_with_identity(owner, holder):
    issued = await owner.run(*CLI, "certs", "user", "ann", "--role", "writer")
    source = owner.work / issued.partition(": ")[0]
    for path in (source, source.with_name("ca.crt")):
        os.chown(shutil.copy(path, holder.home), holder.uid, holder.uid)
    host = "127.0.0.1" if holder.host is owner.host else f"{SUBNET}.1"
    return await holder.run(*PROBE, host, holder.home / "ann.pem")


async def test_a_client_uses_another_users_open_node_only_if_told_to(folder):
    async with hosts(folder, 1) as (one,):
        owner, other = Account(one, OWNER, folder / "owner"), Account(one, OTHER, folder / "other")
        put = (*CLI, "put", "k", "v", "--connect", "localhost:7000")
        async with other.running(*SERVE, "--insecure"):
            assert "AGI_DHT_INSECURE=1" in (await owner.attempt(*put)).stderr
            await owner.run(*CLI, "certs", "user", "ann", "--role", "reader")  # Now there is a personal CA.
            assert "AGI_DHT_INSECURE=1" in (await owner.attempt(*put)).stderr
            assert await other.run(*CLI, "scan", "k", "--keys-only") == ""
            await owner.run("AGI_DHT_INSECURE=1", *put)


async def test_local_mode_needs_no_home_and_admits_no_other_user(folder):
    async with hosts(folder, 1) as (one,):
        owner, other = Account(one, OWNER, folder / "owner"), Account(one, OTHER, folder / "other")
        os.chown(owner.home, ROOT, ROOT)
        store = owner.work / "store"
        async with owner.running(sys.executable, "-c", LOCAL_MODE, store):
            assert "v" in await owner.run(*CLI, "get", "k", "--connect", store)
            assert "ermission" in (await other.attempt(*CLI, "get", "k", "--connect", store)).stderr


async def test_the_group_of_a_served_directory_is_told_how_to_get_in(folder):
    async with hosts(folder, 1) as (one,):
        owner, other = Account(one, OWNER, folder / "owner"), Account(one, OTHER, folder / "other")
        store, identity = folder / "store", other.home / "bob.pem"
        store.mkdir()
        os.chown(store, OWNER, OTHER)
        store.chmod(0o2770)
        async with owner.running(*SERVER, "--path", store):
            refused = await other.attempt(*CLI, "put", "k", "v", "--connect", store)
            assert "connect to its port, and provide an identity" in refused.stderr
            identity.touch(0o600)
            identity.write_text(await owner.run(*CLI, "certs", "user", "bob", "--role", "writer", "--print"))
            os.chown(identity, OTHER, OTHER)
            await other.run(*CLI, "put", "k", "v", "--connect", "localhost:7000", "--identity", identity)


SPECIFIED_CLIENT = """
import asyncio
from agi.core.dht.client import DHTClient

async def test():
    client = DHTClient()
    await client.connect(['localhost:7000'])
    await client.put('test:key', b'hello world')
    print(await client.get('test:key'))
    await client.close()

asyncio.run(test())
"""


async def specified_nodes(stack, accounts):
    async def start(account):
        peers = ",".join(f"{name}:7000" for name in NAMES if name != account.host.name)
        return await stack.enter_async_context(account.running(*SERVER, "--port", "7000", "--peers", peers))

    return [await start(account) for account in accounts]


@pytest.mark.parametrize("uid", [OWNER, ROOT])
async def test_hosts_that_share_a_home_need_no_step(uid, folder):
    async with hosts(folder, 3) as all_hosts, AsyncExitStack() as stack:
        name_all(folder, NAMES)
        accounts = [Account(host, uid, folder / "home") for host in all_hosts]
        await specified_nodes(stack, accounts)
        for account in accounts:
            assert await account.run(sys.executable, "-c", SPECIFIED_CLIENT) == "b'hello world'\n"


async def test_other_hosts_name_the_command_that_forms_their_cluster(folder):
    async with hosts(folder, 3) as all_hosts, AsyncExitStack() as stack:
        name_all(folder, NAMES)
        accounts = [Account(host, OWNER, folder / host.name) for host in all_hosts]
        nodes = await specified_nodes(stack, accounts)
        command = "agi-dht certs copy dht-2 dht-3"
        await until(lambda: command in nodes[0].said(), "the node names the command")
        assert command in (await accounts[0].attempt(sys.executable, "-c", SPECIFIED_CLIENT)).stderr

        remote_shell = shlex.join(["sh", "-c", f'HOME={folder}/$0 exec "$@"'])
        await accounts[0].run(*CLI, *command.split()[1:], "--rsh", remote_shell)
        for account in accounts:
            assert await account.run(sys.executable, "-c", SPECIFIED_CLIENT) == "b'hello world'\n"

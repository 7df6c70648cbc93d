"""Upgrades of a cluster of 0.16.0, the last version whose nodes were open by default."""

from __future__ import annotations

import json
import shutil
import sys
from contextlib import AsyncExitStack

import pytest
from accounts_harness import CLI, OWNER, SERVER, Account, shared_folder
from hosts_harness import SUBNET, hosts, name_all
from process_harness import ONE_CLOCK, options
from upgrades.unpacked import package
from waiting import until

pytestmark = [pytest.mark.root, pytest.mark.linux, pytest.mark.long, pytest.mark.timeout(300)]

NAMES = {f"dht-{number}": f"{SUBNET}.{number}" for number in (1, 2, 3)}
WRITER = """
import select, sys
from agi.core.dht import SyncDHTClient

with SyncDHTClient.open(sys.argv[1], timeout=30) as client:
    print(flush=True)
    count = 0
    while not select.select([sys.stdin], [], [], 0.01)[0]:
        client.put(f"{sys.argv[2]}:{count}", b"v")
        assert client.get(f"{sys.argv[2]}:{count}") == b"v"
        count += 1
print(count)
"""


class OldCluster:
    """Three nodes that start with the old version."""

    def __init__(self, stack, folder, places):
        self.stack = stack
        self.old = f"PYTHONPATH={shutil.copytree(package('0.16.0'), folder / 'old')}"
        self.places = places
        self.connect = ",".join(address for _, address in places)
        self.nodes = {}

    async def start(self, i, *settings, is_old=False):
        if i in self.nodes:
            assert await self.nodes[i].end() == 0
        account, address = self.places[i]
        words = ["--port", address.rpartition(":")[2], "--peers", self.connect, *options(ONE_CLOCK), *settings]
        self.nodes[i] = await self.stack.enter_async_context(account.running(*[self.old] * is_old, *SERVER, *words))

    async def form(self):
        for i in range(3):
            await self.start(i, is_old=True)
        await self.cli(self.old, *CLI, "wait-healthy")

    async def cli(self, *words):
        return await self.places[0][0].run(*words, "--connect", self.connect)

    async def roll(self, *settings, before=()):
        for i in range(3):
            await self.start(i, *settings)
            await self.cli(*before, *CLI, "wait-healthy")

    async def writer(self, account, name, *before):
        return await self.stack.enter_async_context(
            account.running(*before, sys.executable, "-c", WRITER, self.connect, name)
        )

    async def assert_stored(self, name, count):
        assert len((await self.cli(*CLI, "scan", f"{name}:", "--keys-only")).split()) == count > 0

    async def plaintext_connections(self):
        status = json.loads(await self.cli(*CLI, "status", "--json"))
        return sum(node["security"]["plaintext_connections"] for node in status["nodes"])


async def finish(writer):
    """Stops a writer, none of whose calls may have failed, and returns the number of its keys."""
    writer.process.stdin.close()
    assert await writer.ended() == 0, writer.said()
    return int(await writer.process.stdout.read())


@pytest.fixture
def folder():
    with shared_folder() as made:
        yield made


async def on_three_hosts(stack, folder):
    """Returns the cluster, and its user's account on a fourth host."""
    accounts = [Account(host, OWNER, folder / host.name) for host in await stack.enter_async_context(hosts(folder, 4))]
    name_all(folder, NAMES)
    cluster = OldCluster(stack, folder, [(account, f"{account.host.name}:7000") for account in accounts[:3]])
    await cluster.form()
    return cluster, accounts[3]


async def test_the_documented_steps_fail_no_call(folder):
    async with AsyncExitStack() as stack:
        cluster, remote = await on_three_hosts(stack, folder)
        old = await cluster.writer(remote, "old", cluster.old)

        remote_shell = f"""sh -c 'HOME={folder}/$0 exec "$@"'"""
        await cluster.places[0][0].run(*CLI, "certs", "copy", "dht-2", "dht-3", "dht-4", "--rsh", remote_shell)
        await cluster.roll("--set", "security.mode=optional", before=["AGI_DHT_INSECURE=1"])
        assert await cluster.plaintext_connections() > 0

        new = await cluster.writer(remote, "new")
        old_keys = await finish(old)
        assert await cluster.plaintext_connections() == 0
        await cluster.roll()

        await cluster.assert_stored("old", old_keys)
        await cluster.assert_stored("new", await finish(new))
        refused = await remote.attempt(cluster.old, *CLI, "get", "old:0", "--connect", cluster.connect)
        assert "agi-dht certs copy" in refused.stderr


async def test_a_node_that_skips_the_steps_names_them_and_loses_nothing(folder):
    async with AsyncExitStack() as stack:
        cluster, remote = await on_three_hosts(stack, folder)
        old = await cluster.writer(remote, "old", cluster.old)
        await cluster.start(2)
        await until(lambda: "security.mode=optional" in cluster.nodes[2].said(), "the node names the option")
        health = await cluster.places[2][0].attempt(*CLI, "wait-healthy", "--connect", "localhost:7000", "--timeout", 1)
        assert health.returncode
        await cluster.start(2, "--set", "security.mode=optional")
        await cluster.cli("AGI_DHT_INSECURE=1", *CLI, "wait-healthy")
        count = await finish(old)
        keys = await cluster.cli("AGI_DHT_INSECURE=1", *CLI, "scan", "old:", "--keys-only", "--consistency", "ALL")
        assert len(keys.split()) == count > 0


async def test_a_cluster_on_one_host_needs_no_step(folder):
    async with hosts(folder, 1) as (host,), AsyncExitStack() as stack:
        owner = Account(host, OWNER, folder / "home")
        cluster = OldCluster(stack, folder, [(owner, f"127.0.0.1:{port}") for port in (7001, 7002, 7003)])
        await cluster.form()
        old = await cluster.writer(owner, "old", cluster.old)
        await cluster.roll()
        await cluster.assert_stored("old", await finish(old))

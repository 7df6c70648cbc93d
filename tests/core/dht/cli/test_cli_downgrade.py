"""Going back to an earlier version is confirmed as safe or refused, for the nodes' data and for snapshots."""

from __future__ import annotations

import asyncio
import contextlib
import json

import pytest

from agi.core.dht import DHTClient, DHTError
from agi.core.dht.cli.commands.downgrade import obstacles
from agi.core.dht.errors import InvalidRequest, from_wire
from agi.core.dht.local import LocalCluster

pytestmark = [pytest.mark.heavy, pytest.mark.posix]


async def pay(tx) -> None:
    for account, value in (await tx.get_many(["ada", "bob"])).items():
        tx.put(account, b"%d" % (int(value) + 1))


async def open_accounts(client: DHTClient) -> None:
    for account in ("ada", "bob"):
        await client.put(account, b"0", if_absent=True)


async def test_a_commit_that_only_a_crashed_node_has_must_be_resolved_first(run_cli, tmp_path) -> None:
    async def pay_at_one_node(tx) -> None:
        await pay(tx)
        cluster.pause(1)
        cluster.pause(2)

    def check(version: str, wait: str):
        return run_cli("check-downgrade", version, "--timeout", wait, "--connect", cluster.addresses[1], "--json")

    async with LocalCluster(3, tmp_path) as cluster:
        async with DHTClient.open(",".join(cluster.addresses)) as client:
            await open_accounts(client)
            with contextlib.suppress(DHTError):
                await client.transact(pay_at_one_node, timeout=1)
            await asyncio.gather(*map(cluster.kill, range(3)))
        await asyncio.gather(*map(cluster.start_node, (1, 2)))
        await cluster.wait_ready(40)
        told = check("0.9.1", "0.1")
        assert told.code == 13
        assert told.json["obstacles"][0].startswith("n0 cannot be checked")
        await cluster.start_node(0)
        assert check("0.9", "60").json == {"safe": True, "obstacles": []}
        async with DHTClient.open(cluster.addresses[0]) as client:

            async def pay_forever() -> None:
                while True:
                    await client.transact(pay)

            await client.transact(pay)
            paying = asyncio.create_task(pay_forever())
            busy, later = [await asyncio.to_thread(check, version, "0.1") for version in ("0.9.1", "0.10.3")]
            paying.cancel()
        assert "of unfinished commits" in busy.json["obstacles"][0]
        assert later.json["safe"]
    assert "0.7.0 or later" in check("0.6", "1").err + check("0.6", "1").text


def test_a_node_that_was_not_upgraded_hinders_only_a_return_to_versions_with_older_formats() -> None:
    states = {"n0": from_wire(InvalidRequest.code, "unknown query 'formats'")}
    assert [len([*obstacles(target, states)]) for target in ((0, 10, 3), (0, 10, 1), (0, 10, 0))] == [0, 0, 1]


async def test_a_snapshot_says_which_version_it_needs(run_cli, tmp_path) -> None:
    async def needs(name: str) -> tuple[int, str]:
        folder = tmp_path / "missing" / name
        await client.snapshot(folder, max_pause=5)
        manifest = json.loads(next((folder / "snapshots").iterdir()).read_bytes())
        assert run_cli("verify-backup", str(folder)).code == 0
        return manifest["format"], manifest["needs"]

    async with LocalCluster(3, tmp_path) as cluster, DHTClient.open(",".join(cluster.addresses)) as client:
        await open_accounts(client)
        await client.wait_healthy()
        assert await needs("at rest") == (1, "0.8.0")
        await client.transact(pay)
        snapshot = asyncio.create_task(needs("busy"))
        while not snapshot.done():
            await client.transact(pay, timeout=30)
        assert await snapshot == (2, "0.11.0")


@pytest.mark.parametrize("command", [("wait-healthy",), ("check-downgrade", "0.11.0")])
def test_the_wait_may_be_unlimited(dht, command: tuple[str, ...]) -> None:
    assert dht(*command, "--wait", "inf").code == 0

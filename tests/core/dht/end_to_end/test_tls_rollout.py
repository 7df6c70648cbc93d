"""A running cluster enables TLS node by node, and disables it again. No call fails."""

from __future__ import annotations

import asyncio
import itertools
import shutil
import signal
from pathlib import Path

import pytest
from certificates import Certificates
from waiting import until

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError, IdentityRefused
from agi.core.dht.local import LocalCluster
from agi.core.dht.security import personal
from agi.core.dht.security.authority import authority_for_users, drop_old, rotate

CALLERS = 8


class _Load:
    """Callers that read and write without a pause."""

    def __init__(self, client: DHTClient, name: str) -> None:
        self.client = client
        self.calls = 0
        self.failures: list[str] = []
        self._tasks = [asyncio.create_task(self._run(f"{name}{i}")) for i in range(CALLERS)]

    async def _run(self, key: str) -> None:
        for turn in itertools.count():
            try:
                await self.client.put(key, b"%d" % turn)
                assert await self.client.get(key) == b"%d" % turn
            except (DHTError, AssertionError) as error:
                self.failures.append(repr(error))
            self.calls += 1
            await asyncio.sleep(0.005)

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        assert self.failures == []
        assert self.calls > 100


@pytest.mark.long
async def test_the_ca_is_rotated_under_load(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path / "certs")
    identity = certificates.folder / "client.pem"
    settings = {"security.certs": str(certificates.folder)}

    async def told() -> None:
        """Makes all nodes reload their certificates now."""
        loaded = [cluster.log(i).read_text().count("certificate_loaded") for i in range(3)]
        for i in range(3):
            cluster.node(i).process.send_signal(signal.SIGHUP)
        await until(
            lambda: all(cluster.log(i).read_text().count("certificate_loaded") > loaded[i] for i in range(3)),
            "new certificates are in use",
        )

    async with (
        LocalCluster(3, tmp_path, settings=settings, identity=identity) as cluster,
        DHTClient(identity=identity, unix=False) as client,
    ):
        await client.connect(cluster.addresses)
        load = _Load(client, "k")
        old = identity.read_bytes()
        rotate(certificates.folder, "dht")
        await told()
        certificates.authority = authority_for_users(certificates.folder, "dht")
        certificates.make("client", "admin")
        rotate(certificates.folder, "dht")
        await told()
        drop_old(certificates.folder)
        await told()
        # The nodes now close their connections. A write that this interrupts needs its node in order to be resent.
        await asyncio.sleep(4.0)
        await client.wait_healthy(timeout=60)
        assert await cluster.stop_node(0) == 0  # All links to it are re-established.
        await cluster.start_node(0)
        await cluster.wait_ready()
        await load.stop()
        identity.write_bytes(old)
        async with DHTClient(identity=identity) as late:
            with pytest.raises(IdentityRefused, match="a CA that this identity does not trust"):
                await late.connect(cluster.addresses, timeout=3)


@pytest.mark.long
@pytest.mark.timeout(300)
async def test_tls_is_enabled_and_disabled_without_a_failed_call(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path / "certs")
    identity = certificates.folder / "client.pem"
    optional = {"security.certs": str(certificates.folder), "security.mode": "optional"}
    required = {"security.certs": str(certificates.folder)}
    insecure = {"security.mode": "off"}
    per_node = dict.fromkeys(range(3), insecure)

    async def restart_all(settings: dict[str, str], identity: Path | None) -> None:
        cluster.identity = identity
        for i in range(3):
            per_node[i] = settings
            assert await cluster.stop_node(i) == 0
            await cluster.start_node(i)
            await cluster.wait_ready()

    async with (
        LocalCluster(3, tmp_path, per_node=per_node) as cluster,
        DHTClient() as plain,
        DHTClient(identity=identity, unix=False) as known,
    ):
        await plain.connect(cluster.addresses)
        old = _Load(plain, "old")
        await restart_all(optional, None)
        await known.connect(cluster.addresses)
        assert all(link.principal is not None for node in known._core.live().cluster.up for link in node.links)
        new = _Load(known, "new")
        await asyncio.sleep(0.5)
        await old.stop()
        await restart_all(required, identity)
        async with DHTClient() as late:
            with pytest.raises(IdentityRefused, match="speaks TLS only"):
                await late.connect(cluster.addresses, timeout=3)
        await restart_all(optional, identity)
        await new.stop()
        async with DHTClient() as late:
            await late.connect(cluster.addresses)
            last = _Load(late, "last")
            await restart_all(insecure, None)
            await last.stop()


@pytest.mark.long
async def test_a_cluster_moves_to_a_copy_of_the_personal_ca_without_a_failed_call(tmp_path: Path) -> None:
    per_node: dict[int, dict[str, str]] = {}
    async with LocalCluster(3, tmp_path, per_node=per_node) as cluster, DHTClient(unix=False) as client:
        await client.connect(cluster.addresses)
        load = _Load(client, "k")
        certs = shutil.copytree(personal.directory(), tmp_path / "certs")
        for i in range(3):
            per_node[i] = {"security.certs": str(certs)}
            assert await cluster.stop_node(i) == 0
            await cluster.start_node(i)
            await cluster.wait_ready()
        await load.stop()

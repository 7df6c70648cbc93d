"""The ways to bring a cluster back after it has lost power for good, each with the mistakes that an operator makes."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable

from agi.core.dht.backup.merge import SnapshotMerge
from agi.core.dht.client import DHTClient
from agi.core.dht.client.api.admin.restore import ClusterRestore, batches
from agi.core.dht.client.api.base import core_of
from agi.core.dht.protocol.registers.consensus import state_of
from agi.core.dht.protocol.roles import TABLE_KEY
from agi.core.dht.replica.identity import Ledger
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.disk import SimDisk
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.scenario import address_of
from lab.workloads.snapshots import RecordsInMemory

NAME = "20260101T000000Z-00000000"
MISTAKE_S = 3.0
"""How long the nodes run with the wrong peers."""


class Restores:
    """Replaces a converged cluster with a restored one. The caller then waits for it to converge, and checks its data.

    Args:
        operator, connect: the host that runs `agi-dht restore`, and how it connects.
    """

    def __init__(
        self,
        cluster: SimCluster,
        operator: Host,
        connect: Callable[[Host], Awaitable[DHTClient | None]],
        find: Callable[[str, str], None],
        counts: Counter[str],
    ) -> None:
        self.cluster = cluster
        self.operator = operator
        self.connect = connect
        self.find = find
        self.counts = counts
        self.sim = cluster.sim
        self.rng = cluster.sim.stream("restores")
        self.names = sorted(cluster.running)
        self.topology = cluster.running[self.names[0]].known_topology

    async def run(self) -> None:
        ways = [self.from_copies, self.into_cluster] + [self.into_directory] * (self.topology.hash_algorithm == "xxh3")
        way = self.rng.choice(ways)
        for name in self.names:
            self.sim.hosts[name].kill(power_loss=True)
        await way()
        self.counts[f"restores {way.__name__.replace('_', ' ')}"] += 1

    async def from_copies(self) -> None:
        """`agi-dht restore-folder` on a copy of each directory."""
        for name in self.names:
            backup = SimDisk(f"backup of {name}", self.rng, self.sim.trace)
            await _copy(self.cluster.disks[name], backup)
            store = backup.store()
            await store.open()
            for _ in range(self.rng.randint(1, 2)):  # It may be repeated.
                await Ledger(store).restore(self.rng)
            self.cluster.wipe(name)
            await _copy(backup, self.cluster.disks[name])
            self.cluster._configure(name, map(address_of, self.names), weight=self.topology.by_id[name].weight)

    async def into_directory(self) -> None:
        """`agi-dht restore --into` on one node, which is first started with its usual peers."""
        cluster = self.cluster
        name = self.rng.choice(self.names)
        records, roles = self._merge_and_wipe()
        store = cluster.disks[name].store()
        await store.open()
        await store.apply(RecordBatch(records, list(records)))
        await Ledger(store).roles.store(roles)
        await Ledger(store).restore_state.store((NAME, True))
        await store.close()
        for each in self.names:
            cluster.boot(each)
        await asyncio.sleep(MISTAKE_S)
        newest = cluster.newest() if len(self.names) > 1 else None
        if newest is not None:
            self.find("restore", f"the restored {name} and empty nodes have formed a cluster of {[*newest.by_id]}")
        self.sim.hosts[name].kill(power_loss=False)
        cluster._configure(name, ())

    async def into_cluster(self) -> None:
        """`agi-dht restore --connect`, which is interrupted. A node then restarts or is replaced."""
        cluster = self.cluster
        name = self.rng.choice(self.names)
        records, roles = self._merge_and_wipe()
        await self._restore({key: record for key, record in records.items() if self.rng.getrandbits(1)}, None)
        self.sim.hosts[name].kill(power_loss=True)
        if min(len(self.names), self.topology.factor) >= 3:
            cluster.wipe(name)
            cluster._configure(name, map(address_of, self.names), name)
            self.counts["replacements during a restore"] += 1
        await self._restore(records, roles, interrupted=True)

    def _merge_and_wipe(self) -> tuple[dict[bytes, bytes], bytes]:
        """Returns the records and roles of a snapshot of the disks, and leaves empty nodes that list each other."""
        cluster = self.cluster
        algorithm = self.topology.hash_algorithm
        sources = {name: RecordsInMemory(cluster.disks[name].contents().records, algorithm) for name in self.names}
        merge = SnapshotMerge(self.topology, sources)
        records = dict(merge.records())
        roles = state_of(merge.get(TABLE_KEY)).value or b""
        cluster._records.clear()  # The merge resolves write intents without changing their ballots.
        for name in self.names:
            cluster.wipe(name)
            cluster._configure(name, map(address_of, self.names))
        return records, roles

    async def _restore(self, records: dict[bytes, bytes], roles: bytes | None, *, interrupted: bool = False) -> None:
        """Waits for the cluster, and sends it these records. Without `roles`, the restore stays unfinished."""

        async def restore() -> None:
            client = await self.connect(self.operator)
            assert client is not None
            async with client, contextlib.AsyncExitStack() as cleanup:
                target = ClusterRestore(core_of(client), NAME)
                cleanup.push_async_callback(target.close)
                await target.begin()
                for batch in batches(records.items()):
                    await target.send(batch)
                await (target._drain() if roles is None else target.finish(roles))

        stuck = await self.cluster.wait_converged()
        if stuck is not None:
            self.find(stuck.check, stuck.text)
            return
        unaware = [name for name, node in self.cluster.running.items() if not node.restoring]
        if interrupted and unaware:
            self.find("restore", f"{', '.join(unaware)} would serve half of a restore")
        self.operator.boot(restore)
        await self.operator.wait_end()


async def _copy(source: SimDisk, target: SimDisk) -> None:
    image = source.contents()
    store = target.store()
    await store.open()
    await store.apply(RecordBatch(image.records, list(image.records), promises=image.promises))
    await store.save_hints(list(image.hints.values()), ())
    for name, value in image.meta.items():
        if value:
            await store.put_meta(name, value)
    await store.close()

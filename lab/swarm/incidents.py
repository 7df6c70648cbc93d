"""What happens to nodes besides the planned faults: restarts, damage, low disk space, a lost rack, cutoffs."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from agi.core.dht.client import DHTClient
from agi.core.dht.config import load_config
from agi.core.dht.errors import DHTError, FolderMismatch, StorageFull
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.protocol.replication.merkle import MASK, contribution
from agi.core.dht.replica.identity import Ledger
from agi.core.dht.ring.topology import JOINING
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.disk import SimDisk
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.scenario import address_of
from lab.swarm.damage import Damage, Flaw

STOP_S = 60.0
HEAL_S = 120.0
"""A node must have stopped, and damage must have healed, within these times."""
AHEAD_MS = 1500
MISTAKES: tuple[dict[str, Any], ...] = (
    {"node.id": "other"},
    {"cluster.name": "other"},
    {"replication.factor": 7},
    {"ring.virtual_nodes": 5},
)
"""Settings with which an operator might start a node on the wrong directory."""


@dataclass(frozen=True, slots=True)
class IncidentPlan:
    restarts: bool = False
    damage: bool = False
    restore: bool = False
    low_space: bool = False
    rack_loss: bool = False
    cutoffs: bool = False
    """Whether the preferred coordinator has a clock that is ahead, and is cut off from its peers again and again. Its
    clients then retry at a node that counts versions up from the same history."""

    @classmethod
    def draw(cls, seed: int) -> IncidentPlan:
        rng = random.Random(f"{seed}/incidents")
        return cls(*(rng.random() < share for share in (0.12, 0.15, 0.1, 0.06, 0.08, 0.1)))

    @property
    def disturbs(self) -> bool:
        """Whether calls may fail."""
        return self.restarts or self.damage or self.low_space or self.rack_loss or self.cutoffs

    @property
    def constants(self) -> Mapping[str, float]:
        """The constants without which a seed is too short or too small for these incidents."""
        scrub = {"repair.scrub.FIRST_S": 4.0, "repair.scrub.REST_S": 10.0, "repair.scrub.RETRY_S": 4.0}
        return (scrub if self.damage else {}) | ({"repair.saved_trees.SAVE_KEYS": 0} if self.restarts else {})


class Incidents:
    """Only one disk is damaged, because the same damage on two replicas may never heal."""

    def __init__(
        self, cluster: SimCluster, plan: IncidentPlan, find: Callable[[str, str], None], counts: Counter[str]
    ) -> None:
        self.cluster = cluster
        self.plan = plan
        self.find = find
        self.counts = counts
        self.sim = cluster.sim
        self.rng = cluster.sim.stream("incidents")
        self.victim = self.rng.choice(cluster.scenario.nodes)
        self.damage = Damage(cluster.disks[self.victim])
        if plan.damage:
            self.damage.disk.store = self.damage.store  # type: ignore[method-assign]  # only this disk
        self._operator = cluster.client_host("operator") if plan.rack_loss else None
        cluster.on_start.append(lambda node: counts.update({"trees loaded": node.antientropy.merkle.restored}))

    async def run(self) -> None:
        """Causes incidents until the faults end."""
        if self._operator is not None:
            self._operator.boot(partial(self._lose_rack, self._operator))
        kinds = ["restart"] * self.plan.restarts + ["damage"] * self.plan.damage + ["space"] * self.plan.low_space
        kinds += ["cutoff"] * self.plan.cutoffs
        while kinds:
            await asyncio.sleep(self.rng.expovariate(1.5))
            if self.cluster.settling:
                break
            kind = self.rng.choice(kinds)
            name = self.rng.choice(self.cluster.scenario.nodes)
            if kind == "restart":
                await self._restart(name)
            elif kind == "cutoff":
                await self._cut_off(self.cluster.scenario.nodes[0])
            elif kind == "space":
                await self._run_low_on_space(name)
            else:
                self.sim.trace.record("damage", self.victim)
                self.damage.spread(self.rng)
                self.counts["damages"] += 1
                choice = self.rng.random()
                node = self.cluster.running.get(self.victim)
                if choice < 0.2:  # The start then meets the damage.
                    await self._restart(self.victim)
                elif choice < 0.35 and node is not None:  # As after a snapshot that could not be copied.
                    self.sim.hosts[self.victim].run(node.antientropy.scrubber.suspect_all)
        if self._operator is not None:
            await self._operator.wait_end()

    async def _lose_rack(self, operator: Host) -> None:
        """Cuts a rack's power for good, and removes its nodes in one change, which must lose no data."""
        cluster = self.cluster
        racks = self.cluster.scenario.racks
        rack = [name for name in racks if racks[name] == racks[self.victim]]
        await asyncio.sleep(self.rng.uniform(0.0, cluster.scenario.plan.safety_s))
        cluster.gone.update(rack)
        for name in rack:
            self.sim.hosts[name].kill(power_loss=True)
        deadline = self.sim.now + HEAL_S
        error = None
        while (newest := cluster.newest()) is None or newest.by_id.keys() & rack:
            if self.sim.now > deadline:
                self.find("rack", f"{rack} are still members after {HEAL_S:g} s: {error}")
                return
            for name in racks if cluster.settling else ():
                cluster.boot(name)
            try:
                settings = cluster.client_settings(operator, self.rng)
                async with await DHTClient.open(",".join(cluster.scenario.addresses), **settings) as client:
                    await client.remove(rack, timeout=10.0)
            except DHTError as refusal:
                error = refusal
            await asyncio.sleep(0.3)
        self.counts["racks removed"] += 1

    async def _cut_off(self, name: str) -> None:
        """Delays a node's messages to and from its peers for just long enough that its clients fail over."""
        seconds = self.rng.uniform(0.8, 1.5)
        self.counts["cutoffs"] += 1
        for peer in self.cluster.scenario.nodes:
            if peer != name:
                self.cluster.network.clog(name, peer, seconds)
                self.cluster.network.clog(peer, name, seconds)
        await asyncio.sleep(seconds)

    async def _run_low_on_space(self, name: str) -> None:
        """Lets a store accept only deletions for a while."""
        node = self.cluster.running.get(name)
        if node is not None:
            self.counts["disks low on space"] += 1
            node.store.shortage = StorageFull(f"the disk of {name} is nearly full")
            await asyncio.sleep(self.rng.uniform(0.1, 1.0))
            node.store.shortage = None

    # --- restarts

    async def _restart(self, name: str) -> None:
        if await self._stop(name):
            await asyncio.sleep(self.rng.choice((0.0, 0.1, 1.0)))
            await self._start_by_mistake(name)
            self.cluster.boot(name)

    async def _stop(self, name: str) -> bool:
        """Stops a node as SIGTERM does. Returns False if it is not running."""
        host = self.sim.hosts[name]
        node = self.cluster.running.get(name)
        if node is None:
            return False

        async def stop(drain_s: float) -> None:
            with contextlib.suppress(DHTError):  # The disk may fail.
                await node.stop(drain_s)
            host.kill(power_loss=False)

        self.sim.trace.record("stop", name)
        self.counts["clean stops"] += 1
        stopping = host.spawn(stop(self.rng.choice((0.0, 0.5))))
        try:
            async with asyncio.timeout(STOP_S):
                await host.wait_end()
        except TimeoutError:
            self.find("hang", f"{name} has not stopped after {STOP_S:g} s: {stopping}")
            host.kill()
        return True

    async def _start_by_mistake(self, name: str) -> None:
        disk = self.cluster.disks[name]
        mistake = self.rng.choice(MISTAKES)
        if self.sim.hosts[name].alive or not disk.durable_meta("topology"):
            return
        config = load_config(None, {}, {**self.cluster.scenario.settings, "node.id": name, **mistake})
        store = disk.store()
        writes = disk.writes
        await store.open()
        with contextlib.suppress(FolderMismatch):
            await Ledger(store).open(config.node.id, config, self.rng, address_of(name))
        if disk.writes != writes:
            self.find("identity", f"a start with {mistake} has changed the directory of {name}")
        disk.crash(power_loss=False)

    # --- damage

    async def replace_only_copies(self) -> None:
        """Puts back the files of a node without other replicas, as its operator would have to."""
        newest = self.cluster.newest()
        if self.damage and newest is not None and sum(member.state != JOINING for member in newest.members) < 2:
            await self._stop(self.victim)
            self.damage.records.clear()
            self.damage.blocks.clear()

    async def wait_healed(self) -> None:
        """Checks that the scrub finds all damage, that it heals, and that the node then reports none."""
        damage = self.damage
        deadline = self.sim.now + HEAL_S
        while self.plan.damage and self.victim in self.cluster.running:
            node = self.cluster.running[self.victim]
            if self.cluster.disks[self.victim] is not damage.disk:
                return  # The node was replaced, and its damage went with its disk.
            # By H4, a record that is known to be newer than all other copies stays damaged.
            for key in [key for key, flaw in damage.records.items() if flaw is Flaw.ROTTEN and self._is_newest(key)]:
                del damage.records[key]
            scrubber = node.antientropy.scrubber
            if not damage and scrubber.idle and not node.antientropy.merkle.unknown:
                self.counts["restored"] += scrubber.restored
                return
            if self.sim.now > deadline:
                left = f"{damage.records}, {damage.blocks}"
                self.find("damage", f"after {HEAL_S:g} s {self.victim} has {left}, and reports {scrubber.state()}")
                return
            await asyncio.sleep(0.5)

    def _is_newest(self, key: bytes) -> bool:
        ring = self.cluster.running[self.victim].ring
        assert ring is not None
        held = {name: (self.cluster.disks[name].durable(key) or b"")[:16] for name in ring.replicas(key)}
        own = held.pop(self.victim, b"")
        return all(own > other for other in held.values())


def wrong_trees(node: ClusterNode, disk: SimDisk) -> list[tuple[int, int]]:
    """Returns the token ranges whose Merkle trees do not match the records of an idle node. Repair and rebalancing
    would overlook differences there."""
    merkle = node.antientropy.merkle
    totals = Counter[int]()
    merkle.fold_keys(list(merkle.trees.pending))
    for key, record in disk.contents().records.items():
        totals[merkle.trees.at(node.replica.token_of(key))] += contribution(key, record)
    trees = enumerate(merkle.trees.trees)
    return [(tree.first, tree.last) for at, tree in trees if tree.current and tree.sums.total != totals[at] & MASK]

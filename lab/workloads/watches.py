"""Clients that watch a simulated cluster, and checks of the watch guarantees (docs/watch.md).

The sower is a client that writes each of many keys only once or twice, so that no later write hides a missed event.
Each watcher keeps two copies of all keys: one built from events, which it consumes at its own pace, and a `LiveCopy`.
It is occasionally cut off from all nodes.

    order          an event counts as a read that returns on delivery (testing/checks.py), and so do the contents
                   of a copy that has caught up
    watch order    a key's versions never decrease
    watch missed   a copy that has caught up, or was just opened, has each of the sower's acknowledged keys
    watch late     each acknowledged put is delivered soon after the faults are healed, even without repair
    watch          at rest, both copies match the replicas
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import string
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import chain

from agi.core.dht.client import DHTClient
from agi.core.dht.client.api.base import core_of
from agi.core.dht.errors import DHTError, TimedOut, Unavailable
from agi.core.dht.protocol.registers.consensus import state_of
from agi.core.dht.testing.checks import Action, Call, Finding, Outcome
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.scenario import Profile, Scenario
from agi.core.dht.testing.simulation import Simulation
from agi.core.dht.testing.targeted_faults import SOWER, WATCHERS
from agi.core.dht.types import Consistency
from agi.core.dht.watch.feeds import INLINE_BYTES, FeedPace
from agi.core.dht.watch.inbox import WatchEvent
from agi.core.dht.watch.interfaces import WatchIntervals
from agi.core.dht.watch.manager import WatchManager
from agi.core.dht.watch.reader import LiveCopy
from lab.workloads.caches import CacheReader
from lab.workloads.plain_keys import HostProgram, Recorder

SOWN = "sown:"
SOW_TIMEOUT_S = 0.5
LATE_S = 8.0
EQUAL_S = 20.0
CATCH_UP_SHARE = 0.2
CATCH_UP_S = 2.0
"""The fraction of changes after which a copy is asked to catch up, and the timeout for that."""
REOPENED_S = 0.2
"""In the watches profile, each watcher also keeps opening new copies, at this mean interval."""


class Sower(HostProgram):
    """A client that writes each of many keys once or twice.

    Attributes:
        keys: all keys that it has tried to write.
        versions: the last acknowledged version of each key that it did not delete and that does not expire.
        since: when the first write of each of those keys was acknowledged.
        gone: when each delete was acknowledged.
    """

    def __init__(
        self,
        host: Host,
        make: Callable[[], DHTClient],
        addresses: Sequence[str],
        rng: random.Random,
        every_s: float,
        large: str,
    ) -> None:
        super().__init__(host, make, addresses, rng)
        self._large = large
        self.keys: list[str] = []
        self.versions: dict[str, int] = {}
        self.since: dict[str, float] = {}
        self.gone: dict[str, float] = {}
        self._every_s = every_s

    async def _run(self, client: DHTClient) -> None:
        async with asyncio.TaskGroup() as group:
            while not self.stop:
                await asyncio.sleep(self._rng.expovariate(1.0 / self._every_s))
                key = f"{SOWN}{len(self.keys):04d}"
                self.keys.append(key)
                group.create_task(self._sow(client, key))

    def _padding(self, key: str) -> bytes:
        """Returns padding that makes some keys' values so large that nodes report only their headers."""
        return bytes(INLINE_BYTES) if key[-1] in self._large else b""

    async def _sow(self, client: DHTClient, key: str) -> None:
        drawn = self._rng.random()
        ttl_s = self._rng.uniform(0.3, 4.0) if drawn < 0.2 else None
        with contextlib.suppress(DHTError):  # Faults are expected here.
            value = f"{key} first".encode() + self._padding(key)
            version = await client.put(key, value, ttl_seconds=ttl_s, timeout=SOW_TIMEOUT_S)
            if ttl_s is not None:
                return
            self.versions[key] = version
            self.since[key] = asyncio.get_running_loop().time()
            await asyncio.sleep(self._rng.expovariate(1.0))
            if drawn < 0.5:
                del self.versions[key], self.since[key]
                await client.delete(key, timeout=SOW_TIMEOUT_S)
                self.gone[key] = asyncio.get_running_loop().time()
            elif drawn < 0.65:
                self.versions[key] = await client.put(key, f"{key} second".encode(), timeout=SOW_TIMEOUT_S)
            elif drawn < 0.75:
                value = f"{key} decided".encode()
                self.versions[key] = await client.put(key, value, if_version=version, timeout=SOW_TIMEOUT_S)


class Watcher(HostProgram):
    """A client that watches all keys and keeps copies of them.

    Attributes:
        events: the latest event for each key.
        unthrottled: consume events without delay.
    """

    def __init__(
        self,
        host: Host,
        make: Callable[[], DHTClient],
        addresses: Sequence[str],
        rng: random.Random,
        intervals: WatchIntervals,
        see: Callable[[WatchEvent, float], None],
        names: Iterable[str],
        sower: Sower,
        find: Callable[[Finding], None],
        aimed: bool,
    ) -> None:
        super().__init__(host, make, addresses, rng)
        self.events: dict[str, WatchEvent] = {}
        self.copy: LiveCopy | None = None
        self.unthrottled = False
        self.watch_manager: WatchManager | None = None
        self.count = 0
        self._intervals = intervals
        self._see = see
        self._names = names
        self._sower = sower
        self._find = find
        self._aimed = aimed
        self._catch_up_share = 1.0 if aimed else CATCH_UP_SHARE
        self._pace_s = rng.choice((0.0, 0.0, 0.02, 0.2))
        self._from_s = rng.choice((0.0, 0.0, 1.0, 3.0))

    async def main(self) -> None:
        await asyncio.sleep(self._from_s)
        await super().main()

    async def _run(self, client: DHTClient) -> None:
        self.watch_manager = core_of(client).live().watch_manager
        self.watch_manager.intervals = self._intervals
        works = [self._keep_events(client), self._keep_copy(client)]
        if self._aimed:
            works.append(self._open_copies(client))
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(each) for each in works]
            while not self.stop:  # noqa: ASYNC110  # the test sets a flag, as for other programs
                await asyncio.sleep(0.2)
            for task in tasks:
                task.cancel()

    async def _keep_copy(self, client: DHTClient) -> None:
        while True:
            try:
                async with client.copy("") as self.copy:
                    while True:
                        await self.copy.changed()
                        if self._rng.random() < self._catch_up_share:
                            await self._recover_gap(self.copy)
            except Unavailable:  # The cluster did not respond while the copy was opening.
                continue

    async def _open_copies(self, client: DHTClient) -> None:
        """Opens one copy after the other, and compares each with what the cluster had acknowledged by then."""
        while not self.unthrottled:
            since = asyncio.get_running_loop().time()
            with contextlib.suppress(Unavailable):
                async with client.copy(SOWN) as copy:
                    self._compare(copy, since)
            await asyncio.sleep(self._rng.expovariate(1.0 / REOPENED_S))

    async def _recover_gap(self, copy: LiveCopy) -> None:
        """Catches up, after which the copy counts as a read of all keys that began with this call."""
        since = asyncio.get_running_loop().time()
        with contextlib.suppress(TimedOut):  # It may be cut off.
            await copy.catch_up(CATCH_UP_S)
            self._compare(copy, since)
            for key in self._names:
                self._see(WatchEvent(key, copy.get(key), 0), since)

    def _compare(self, copy: LiveCopy, since: float) -> None:
        """Checks that the copy has every write that was acknowledged before `since`."""
        missing = [key for key, at in self._sower.since.items() if at < since and key not in copy]
        stale = [key for key, at in self._sower.gone.items() if at < since and key in copy]
        if missing or stale:
            text = f"at {since:.3f} the copy of {self.host.name} lacks {missing[:3]} and still has {stale[:3]}"
            self._find(Finding("watch missed", text))

    async def _keep_events(self, client: DHTClient) -> None:
        since = asyncio.get_running_loop().time()
        while True:
            try:
                async for event in client.watch(prefix=""):
                    await self._take(event, since)
            except Unavailable:
                self.events.clear()  # A new watch does not report keys that are already deleted.

    async def _take(self, event: WatchEvent, since: float) -> None:
        if event.complete:
            return
        self.count += 1
        known = self.events.get(event.key)
        # Concurrent writes may share a version, with the writer id as tie-breaker. An expired value keeps its version.
        if known is not None and event.version < known.version:
            self._find(Finding("watch order", f"{self.host.name} got {event} after {known}"))
        self.events[event.key] = event
        self._see(event, since)
        if self._pace_s and not self.unthrottled:
            await asyncio.sleep(self._rng.expovariate(1.0 / self._pace_s))

    def differences(self, truth: dict[str, tuple[int, bytes | None]]) -> list[str]:
        """Returns where its copies differ from what the replicas hold."""
        if self.copy is None or not self.copy.is_complete:
            return [f"{self.host.name} has no copy"]
        wrong = []
        for key, (version, value) in truth.items():
            event = self.events.get(key)
            if (None if event is None else event.value) != value:
                wrong.append(f"{key} is {value!r} at {version:x}, and {self.host.name} last heard {event}")
            if self.copy.get(key) != value:
                wrong.append(f"{key} is {value!r} at {version:x}, and {self.copy.get(key)!r} in a copy")
        return wrong


class Watched:
    """All watchers of one seed."""

    def __init__(
        self,
        sim: Simulation,
        cluster: SimCluster,
        scenario: Scenario,
        recorder: Recorder,
        value_of: Callable[[], bytes],
        findings: list[Finding],
    ) -> None:
        self._sim = sim
        self._cluster = cluster
        self._scenario = scenario
        self._recorder = recorder
        self._findings = findings
        self._names = frozenset(scenario.workload.names)
        rng = sim.stream("watching")
        cluster.pace = FeedPace(
            keys_max=rng.choice((6, 40)),
            batch_keys=rng.choice((3, 30)),
            keep_s=rng.choice((0.5, 3.0)),
            again_s=1.0,
            cache_keys_max=0,
            lazy_s=sim.stream("lazy").choice((0.0, 0.25)),
        )
        intervals = WatchIntervals(
            check_s=0.5,
            took_s=rng.choice((0.05, 0.25)),
            spares=rng.choice((True, True, False)) or scenario.profile is Profile.WATCHES,
            ready_max=rng.choice((6, 1024)),
        )
        addresses = scenario.addresses
        sown = sim.stream("sower")
        every_s = sown.choice((0.03, 0.1))
        if scenario.churn is not None:  # Streaming is slow with churn, and has to finish.
            every_s = max(0.1, every_s)
        large = sown.choice(("0", string.digits)) if scenario.profile is Profile.WATCHES else ""
        self.sower = Sower(*self._program(SOWER), addresses, sown, every_s, large)
        self.watchers = [
            Watcher(
                *self._program(name),
                addresses,
                sim.stream(f"pace/{name}"),
                intervals,
                self._see,
                scenario.workload.names,
                self.sower,
                findings.append,
                scenario.profile is Profile.WATCHES,
            )
            for name in WATCHERS
        ]
        self.reader = CacheReader(
            *self._program("reader"), addresses, sim.stream("reader"), scenario.workload.names, recorder, value_of
        )

    def _program(self, name: str) -> tuple[Host, Callable[[], DHTClient]]:
        host = self._cluster.client_host(name)
        rng = self._sim.stream(f"client/{name}")
        return host, lambda: self._cluster.client(host, rng)

    def _see(self, event: WatchEvent, since: float) -> None:
        """Records an event as a read that began with the watch and returns now."""
        if event.key not in self._names:
            return
        calls = self._recorder.history.calls
        read = Call(len(calls), "watcher", Action.READ, event.key, event.value, Consistency.QUORUM, since, float("inf"))
        read.returned = self._sim.now
        read.outcome = Outcome.OK
        read.version = event.version if event.value is not None else 0
        calls.append(read)

    def boot(self) -> None:
        """Starts all clients, and schedules the watchers' partitions."""
        self.sower.host.boot(self.sower.main)
        network = self._cluster.network
        loop = self._sim.loop
        rng = self._sim.stream("cut off")
        end_s = self._scenario.plan.safety_s
        aimed = self._scenario.profile is Profile.WATCHES
        programs: list[Watcher | CacheReader] = [*self.watchers] if aimed else [*self.watchers, self.reader]
        for program in programs:
            program.host.boot(program.main)
            name = program.host.name
            pairs = [pair for node in self._scenario.nodes for pair in ((name, node), (node, name))]
            at_s = rng.expovariate(1.0 / 3.0)
            while at_s < end_s and not aimed:  # A targeted plan has its own partitions.
                for_s = min(end_s - at_s, rng.choice((rng.uniform(0.1, 1.0), rng.uniform(1.0, 4.0))))
                loop.call_later(at_s, network.block, pairs)
                loop.call_later(at_s + for_s, network.unblock, pairs)
                at_s += for_s + rng.expovariate(1.0 / 3.0)

    # --- at rest

    async def wait_delivered(self) -> None:
        """Checks that each watcher is soon notified of every acknowledged put, even one that some replicas lack."""
        for watcher in self.watchers:
            watcher.unthrottled = True
        until = self._sim.now + LATE_S
        while late := list(self._late()):
            if self._sim.now > until:
                self._findings.append(Finding("watch late", f"{len(late)}: {'; '.join(late[:3])}"))
                return
            await asyncio.sleep(0.1)

    def _late(self) -> Iterable[str]:
        for watcher in self.watchers:
            for key, version in self.sower.versions.items():
                event = watcher.events.get(key)
                if event is None or event.version < version:
                    newest = max(filter(None, self._cluster.held(key).values()), default=None)
                    if state_of(newest).value is not None:  # A key that came and went may be left out.
                        yield f"{watcher.host.name} has {event} of {key}, acknowledged at {version:x}"

    async def wait_equal(self, names: Iterable[str]) -> None:
        """Waits until all copies equal what the replicas hold."""
        keys = list(chain(names, self.sower.keys))
        began = equal_at = self._sim.now
        while True:
            truth = self._truth(keys)
            wrong = [text for each in self.watchers for text in each.differences(truth)] if truth is not None else []
            if truth is not None and not wrong:
                return
            if truth is None:
                equal_at = self._sim.now
            if self._sim.now > min(equal_at + EQUAL_S, began + 3 * EQUAL_S):
                text = f"{len(wrong)}: {'; '.join(wrong[:3])}" if truth is not None else "the replicas stay different"
                self._findings.append(Finding("watch", text))
                return
            await asyncio.sleep(0.1)

    def _truth(self, keys: Iterable[str]) -> dict[str, tuple[int, bytes | None]] | None:
        """Returns what the replicas hold, or None while they differ or something is about to expire."""
        truth = {}
        now_ms = min(node.clock.wall_ms() for node in self._cluster.running.values())
        for key in keys:
            held = list(self._cluster.held(key).values())
            if len({record and record[:17] for record in held}) > 1:
                return None
            state = state_of(held[0])
            if now_ms - 10_000 < state.expires_ms < now_ms + 60_000:
                return None
            truth[key] = state.version, state.value
        return truth

    async def end(self) -> None:
        programs: list[Sower | Watcher | CacheReader] = [self.sower, self.reader, *self.watchers]
        for program in programs:
            program.stop = True
        for program in programs:
            await program.host.wait_end()

    def count(self, counts: Counter[str]) -> None:
        watch_manager = [watcher.watch_manager for watcher in self.watchers if watcher.watch_manager is not None]
        counts["watched keys"] = len(self.sower.keys)
        counts["cache hits"] = self.reader.hits
        counts["cache misses"] = self.reader.misses
        counts["watch events"] = sum(watcher.count for watcher in self.watchers)
        counts["watch reads"] = sum(each.reads for each in watch_manager)
        counts["feeds listed"] = sum(each.listings for each in watch_manager)
        counts["listings spared"] = sum(each.spared for each in watch_manager)
        counts["feeds shared"] = sum(each.shared for each in watch_manager)
        counts["feeds parted"] = sum(each.parted for each in watch_manager)
        counts["full feeds"] = sum(node.feeds.rounds for node in self._cluster.running.values())

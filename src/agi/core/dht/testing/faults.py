"""Fault plans and the driver that injects them. A plan is generated from a seed before the run, so it can be printed
and replayed.

A plan begins with a safety phase of a given length, in which anything may fail at any time. Then everything is healed,
and the cluster must converge. `FaultDriver.run` executes the plan and returns once it has healed all faults.

    plan = FaultPlan.draw(sim.stream("plan"), ["n1", "n2", "n3"], safety_s=30.0)
    await FaultDriver(sim, network, disks, boot, plan).run()
"""

from __future__ import annotations

import asyncio
import enum
import random
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TypeAlias

from agi.core.dht.protocol.wire.messages import Message, ReplicaWrite
from agi.core.dht.protocol.wire.node_messages import EpochPrepare, TopologyUpdate
from agi.core.dht.ring.deltas import order_of
from agi.core.dht.ring.topology import unpack
from agi.core.dht.testing.disk import DiskFaults, SimDisk
from agi.core.dht.testing.network import LinkFaults, SimNetwork
from agi.core.dht.testing.simulation import Simulation

Policy: TypeAlias = Callable[[str, str, Message], Sequence[float]]
"""Maps (src, dst, message) to the delay of each delivery of the message. An empty result drops it."""


class FaultKind(enum.StrEnum):
    PARTITION = "partition"
    """A network partition: no message passes between the fault's `hosts` and all other hosts."""
    ONE_WAY = "one-way"
    """A one-way partition: messages from the fault's `hosts` to all other hosts are dropped, but the other direction
    works."""
    CLOG = "clog"
    """Messages from the fault's first host to its second are held back until the fault ends."""
    CRASH = "crash"
    """The fault's host crashes and later restarts. The crash is a kill -9, or a power loss if the fault's `amount` is
    1."""
    PAUSE = "pause"
    """The process on the fault's host is suspended, as by SIGSTOP, and resumes when the fault ends."""
    CLOCK_JUMP = "clock-jump"
    """The wall clock of the fault's host jumps by `Fault.amount` milliseconds, and jumps back when the fault ends."""
    DEAF = "deaf"
    """The fault's hosts miss `Fault.amount` percent of the writes from other nodes, but not clients' direct writes."""
    UNTOLD = "untold"
    """The fault's hosts learn of the next topology change late. From its first announcement, they receive no topology
    updates or requests to vote on one for the fault's duration. All other messages arrive."""
    WIPE = "wipe"
    """The fault's host loses its data: it gets an empty disk and restarts immediately under its old name."""
    ISOLATE = "isolate"
    """The node that currently coordinates Paxos writes, or the fault's host if there is none, is cut off from the other
    nodes. If the fault's `amount` is 1, it is cut off from the clients too."""
    SWIZZLE = "swizzle"
    """All messages to and from the fault's host are held back until the fault ends. A fault plan applies this to
    several hosts, with staggered starts and ends."""
    CUT = "cut"
    """The fault's first host cannot exchange messages with its other hosts, in either direction."""
    FAR = "far"
    """Messages from the fault's first host to its second take `Fault.amount` milliseconds longer."""
    LOSSY = "lossy"
    """`Fault.amount` percent of the messages sent by the fault's host are lost."""


_EPOCH_MESSAGES = (TopologyUpdate, EpochPrepare)


@dataclass(frozen=True, slots=True)
class Fault:
    """One injected fault, which starts at `at_s` and lasts `for_s` seconds. The meaning of `hosts` and `amount` depends
    on its kind."""

    at_s: float
    for_s: float
    kind: FaultKind
    hosts: tuple[str, ...]
    amount: int = 0


@dataclass(frozen=True, slots=True)
class FaultMix:
    """The frequencies and ranges from which a random fault schedule (FaultPlan) is generated. Times are in seconds, and
    probabilities are per message or disk operation.

    Attributes:
        every_s: the mean time between faults of each kind. Unlisted kinds do not occur. CUT, FAR and LOSSY work only in
            a plan written by hand.
        for_s: minimum and maximum duration of a fault. Durations are log-uniform.
        down_max: how many hosts may be crashed or paused at the same time; 0 for no limit.
        power_loss_chance: the probability that a crash is a power loss. Otherwise only the process dies.
        clock_jump_ms_max: the largest clock jump, in either direction.
        deaf_percent: the possible percentages of replica writes that a host misses in a DEAF fault; each fault picks
            one.
        few: the maximum number of hosts that miss replica writes (DEAF) or topology updates (UNTOLD) in one fault.
        links, disk: the maximum probabilities of random message and disk faults. Each probability is 0 in half of the
            plans, so that faults do not mask each other. Otherwise it is random up to its bound, and constant for the
            whole phase.
    """

    every_s: Mapping[FaultKind, float] = field(
        default_factory=lambda: {
            FaultKind.PARTITION: 6.0,
            FaultKind.ONE_WAY: 12.0,
            FaultKind.CLOG: 4.0,
            FaultKind.CRASH: 5.0,
            FaultKind.PAUSE: 8.0,
            FaultKind.CLOCK_JUMP: 8.0,
        }
    )
    for_s: tuple[float, float] = (0.05, 8.0)
    down_max: int = 0
    power_loss_chance: float = 0.5
    clock_jump_ms_max: int = 5_000
    deaf_percent: tuple[int, ...] = (100,)
    few: int = 2
    links: LinkFaults = field(
        default_factory=lambda: LinkFaults(loss_chance=0.05, duplicate_chance=0.05, reorder_chance=0.2)
    )
    disk: DiskFaults = field(
        default_factory=lambda: DiskFaults(slow_sync_chance=0.05, full_chance=0.01, sync_error_chance=0.002)
    )


@dataclass(frozen=True, slots=True)
class FaultPlan:
    """The faults to inject in one simulation, sorted by start time. The random message and disk faults, `links` and
    `disk`, apply until `safety_s`.

    Attributes:
        safety_s: the length of the fault injection phase, in seconds. All faults end by then.
        hosts: the nodes' hosts. A fault may also target a client's host, to pause it or to step its clock.
    """

    safety_s: float
    hosts: tuple[str, ...]
    faults: tuple[Fault, ...]
    links: LinkFaults = field(default_factory=LinkFaults)
    disk: DiskFaults = field(default_factory=DiskFaults)

    @classmethod
    def draw(
        cls, rng: random.Random, hosts: Sequence[str], *, safety_s: float, mix: FaultMix | None = None
    ) -> FaultPlan:
        """Generates a random plan for these hosts, in which a host's crashes and pauses never overlap. Raises
        ValueError for fewer than two hosts."""
        if len(hosts) < 2:
            raise ValueError(f"a fault plan needs at least two hosts; got {len(hosts)}")
        mix = mix or FaultMix()
        links = replace(
            mix.links,
            loss_chance=_chance(rng, mix.links.loss_chance),
            duplicate_chance=_chance(rng, mix.links.duplicate_chance),
            reorder_chance=_chance(rng, mix.links.reorder_chance),
        )
        disk = replace(
            mix.disk,
            slow_sync_chance=_chance(rng, mix.disk.slow_sync_chance),
            full_chance=_chance(rng, mix.disk.full_chance),
            sync_error_chance=_chance(rng, mix.disk.sync_error_chance),
        )
        starts = sorted(
            (at_s, kind) for kind, every_s in mix.every_s.items() for at_s in _arrivals(rng, every_s, safety_s)
        )
        down_until: dict[str, float] = {}
        faults: list[Fault] = []
        for at_s, kind in starts:
            shortest, longest = mix.for_s
            for_s = min(shortest * (longest / shortest) ** rng.uniform(0.0, 1.0), safety_s - at_s)
            if kind in (FaultKind.CRASH, FaultKind.PAUSE):
                up = [host for host in hosts if down_until.get(host, 0.0) < at_s]
                if not up or (mix.down_max and len(hosts) - len(up) >= mix.down_max):
                    continue
                host = rng.choice(up)
                down_until[host] = at_s + for_s
                power_loss = kind is FaultKind.CRASH and rng.uniform(0.0, 1.0) < mix.power_loss_chance
                faults.append(Fault(at_s, for_s, kind, (host,), int(power_loss)))
            elif kind is FaultKind.CLOCK_JUMP:
                jump_ms = rng.randint(-mix.clock_jump_ms_max, mix.clock_jump_ms_max)
                faults.append(Fault(at_s, for_s, kind, (rng.choice(hosts),), jump_ms))
            elif kind is FaultKind.CLOG:
                faults.append(Fault(at_s, for_s, kind, tuple(rng.sample(hosts, 2))))
            elif kind in (FaultKind.DEAF, FaultKind.UNTOLD):
                group = rng.sample(hosts, rng.randint(1, min(mix.few, len(hosts))))
                amount = rng.choice(mix.deaf_percent) if kind is FaultKind.DEAF else 100
                faults.append(Fault(at_s, for_s, kind, tuple(sorted(group)), amount))
            elif kind is FaultKind.WIPE:
                faults.append(Fault(at_s, 0.0, kind, (rng.choice(hosts),)))
            elif kind is FaultKind.ISOLATE:
                faults.append(Fault(at_s, for_s, kind, (rng.choice(hosts),), rng.getrandbits(1)))
            elif kind is FaultKind.SWIZZLE:
                for host in rng.sample(hosts, rng.randint(2, len(hosts))):
                    begin_s, end_s = (at_s + for_s * rng.uniform(low, low + 0.5) for low in (0.0, 0.5))
                    faults.append(Fault(begin_s, end_s - begin_s, kind, (host,)))
            else:
                group = rng.sample(hosts, rng.randint(1, len(hosts) - 1))
                faults.append(Fault(at_s, for_s, kind, tuple(sorted(group))))
        faults.sort(key=lambda fault: fault.at_s)
        return cls(safety_s, tuple(hosts), tuple(faults), links, disk)

    def __str__(self) -> str:
        lines = [f"{f.at_s:9.3f} +{f.for_s:.3f} s  {f.kind} {','.join(f.hosts)} {f.amount or ''}" for f in self.faults]
        return "\n".join([f"healed at {self.safety_s} s; {self.links}; {self.disk}", *lines])


def _chance(rng: random.Random, bound: float) -> float:
    return rng.uniform(0.0, bound) if rng.getrandbits(1) else 0.0


def _arrivals(rng: random.Random, every_s: float, end_s: float) -> Iterator[float]:
    at_s = rng.expovariate(1.0 / every_s)
    while at_s < end_s:
        yield at_s
        at_s += rng.expovariate(1.0 / every_s)


class FaultDriver:
    """Injects the faults of a plan.

    Args:
        sim, network: the simulation and its network. All hosts in the plan must exist when it runs.
        disks: the disk of each host that has one.
        boot: boots the named host. The driver also reboots hosts whose process exited on its own, for example after a
            disk failure, at the plan's next event and at its end.
        wipe: kills a host and gives it an empty disk. Returns False if the cluster is not required to survive that.
        coordinator: returns the current coordinator's host, or "" if it is unknown.

    Attributes:
        counts: number of faults injected so far, by kind.
    """

    def __init__(
        self,
        sim: Simulation,
        network: SimNetwork,
        disks: Mapping[str, SimDisk],
        boot: Callable[[str], None],
        plan: FaultPlan,
        wipe: Callable[[str], bool] = lambda name: False,
        coordinator: Callable[[], str] = lambda: "",
    ) -> None:
        self.counts: Counter[FaultKind] = Counter()
        self._sim = sim
        self._network = network
        self._disks = disks
        self._boot = boot
        self._plan = plan
        self._wipe = wipe
        self._coordinator = coordinator
        self._isolated: dict[Fault, list[tuple[str, str]]] = {}
        self._down: set[str] = set()
        self._deaf: list[Fault] = []
        self._untold: list[Fault] = []
        self._lossy_hosts: dict[str, int] = {}
        self._late: dict[str, float] = {}
        self._newest = (0, 0)
        self._chance = sim.stream("deaf")
        if any(fault.kind in (FaultKind.DEAF, FaultKind.UNTOLD, FaultKind.LOSSY) for fault in plan.faults):
            network.policy = self._lossy(network.policy)

    async def run(self) -> None:
        """Injects the plan's faults at their scheduled times, then heals them all and restarts crashed hosts."""
        plan = self._plan
        started = self._sim.now
        touched = dict.fromkeys([*plan.hosts, *(name for fault in plan.faults for name in fault.hosts)])
        skews = {name: self._sim.hosts[name].clock.skew_ms for name in touched}
        self._network.faults = replace(plan.links)
        for disk in self._disks.values():
            disk.faults = replace(plan.disk)
        begins = [(fault.at_s, number, self._begin, fault) for number, fault in enumerate(plan.faults)]
        ends = [(fault.at_s + fault.for_s, number, self._end, fault) for number, fault in enumerate(plan.faults)]
        for at_s, _, act, fault in sorted(begins + ends, key=lambda event: event[:2]):
            if at_s >= plan.safety_s:
                break
            await asyncio.sleep(started + at_s - self._sim.now)
            act(fault)
            self._revive()
        await asyncio.sleep(started + plan.safety_s - self._sim.now)
        self._heal(skews)

    def _begin(self, fault: Fault) -> None:
        if fault.kind is FaultKind.WIPE and not self._wipe(fault.hosts[0]):
            return
        self.counts[fault.kind] += 1
        self._sim.trace.record("fault", f"{fault.kind} {','.join(fault.hosts)} {fault.for_s:.6f} {fault.amount}")
        host = self._sim.hosts[fault.hosts[0]]
        match fault.kind:
            case FaultKind.PARTITION | FaultKind.ONE_WAY | FaultKind.CUT:
                self._network.block(self._pairs(fault))
            case FaultKind.CLOG:
                self._network.clog(fault.hosts[0], fault.hosts[1], fault.for_s)
            case FaultKind.CRASH:
                self._down.add(host.name)
                host.kill(power_loss=bool(fault.amount))
            case FaultKind.PAUSE:
                host.pause()
            case FaultKind.CLOCK_JUMP:
                host.clock.jump(fault.amount)
            case FaultKind.DEAF:
                self._deaf.append(fault)
            case FaultKind.UNTOLD:
                self._untold.append(fault)
            case FaultKind.FAR:
                self._network.far[fault.hosts[0], fault.hosts[1]] = fault.amount / 1000
            case FaultKind.LOSSY:
                self._lossy_hosts[host.name] = fault.amount
            case FaultKind.WIPE:
                self._down.discard(host.name)
            case FaultKind.ISOLATE:
                name = self._coordinator() or host.name
                self._isolated[fault] = pairs = self._pairs(replace(fault, hosts=(name,)))
                self._network.block(pairs)
            case FaultKind.SWIZZLE:
                for other in self._sim.hosts:
                    if other != host.name:
                        self._network.clog(host.name, other, fault.for_s)
                        self._network.clog(other, host.name, fault.for_s)

    def _end(self, fault: Fault) -> None:
        host = self._sim.hosts[fault.hosts[0]]
        match fault.kind:
            case FaultKind.PARTITION | FaultKind.ONE_WAY | FaultKind.CUT:
                self._network.unblock(self._pairs(fault))
            case FaultKind.CRASH:
                self._down.discard(host.name)
            case FaultKind.PAUSE:
                host.resume()
            case FaultKind.CLOCK_JUMP:
                host.clock.jump(-fault.amount)
            case FaultKind.DEAF:
                self._deaf.remove(fault)
            case FaultKind.FAR:
                self._network.far.pop((fault.hosts[0], fault.hosts[1]), None)
            case FaultKind.LOSSY:
                self._lossy_hosts.pop(host.name, None)
            case FaultKind.ISOLATE:
                self._network.unblock(self._isolated.pop(fault))
            case FaultKind.CLOG | FaultKind.SWIZZLE | FaultKind.UNTOLD | FaultKind.WIPE:
                pass  # Delayed messages arrive on their own, and a wiped disk stays empty.

    def _pairs(self, fault: Fault) -> list[tuple[str, str]]:
        if fault.kind is FaultKind.CUT:
            one, *others = fault.hosts
            return [pair for other in others for pair in ((one, other), (other, one))]
        among = self._plan.hosts if fault.kind is FaultKind.ISOLATE and not fault.amount else self._sim.hosts
        others = [name for name in among if name not in fault.hosts]
        pairs = [(a, b) for a in fault.hosts for b in others]
        return pairs if fault.kind is FaultKind.ONE_WAY else pairs + [(b, a) for a, b in pairs]

    def _lossy(self, policy: Policy) -> Policy:
        """Wraps the network's delivery policy so that it also drops the messages targeted by the active message-loss
        faults (DEAF, UNTOLD and LOSSY)."""

        def deliver(src: str, dst: str, message: Message) -> Sequence[float]:
            if self._should_drop(dst, message) or (
                src in self._lossy_hosts and self._chance.randrange(100) < self._lossy_hosts[src]
            ):
                self._network.lost += 1
                return ()
            return policy(src, dst, message)

        return deliver

    def _should_drop(self, dst: str, message: Message) -> bool:
        if isinstance(message, ReplicaWrite):
            return any(dst in fault.hosts and self._chance.randrange(100) < fault.amount for fault in self._deaf)
        if isinstance(message, TopologyUpdate):
            order = _order(message)
            if order > self._newest:
                self._newest = order
                for fault in self._untold:
                    self._late |= dict.fromkeys(fault.hosts, self._sim.now + fault.for_s)
                self._untold.clear()
        return isinstance(message, _EPOCH_MESSAGES) and self._late.get(dst, 0.0) > self._sim.now

    def _revive(self) -> None:
        for name in self._plan.hosts:
            if name not in self._down and not self._sim.hosts[name].alive:
                self._boot(name)

    def _heal(self, skews: Mapping[str, int]) -> None:
        self._sim.trace.record("heal")
        self._network.heal()
        self._deaf.clear()
        self._untold.clear()
        self._late.clear()
        self._lossy_hosts.clear()
        for disk in self._disks.values():
            disk.faults = DiskFaults()
        for name, skew_ms in skews.items():
            host = self._sim.hosts[name]
            host.clock.skew_ms = skew_ms
            host.resume()
        self._down.clear()
        self._revive()


def _order(update: TopologyUpdate) -> tuple[int, int]:
    return unpack(update.topology).order if update.topology else order_of(update.delta)

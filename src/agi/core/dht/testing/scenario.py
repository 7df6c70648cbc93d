"""Generates a simulated cluster's scenario from a seed: size, settings, workload and faults.

Each seed has a profile that limits the kinds of fault, so that they do not mask each other (design/testing.md).
"""

from __future__ import annotations

import enum
import random
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from agi.core.dht.testing import targeted_faults as targeted
from agi.core.dht.testing.disk import DiskFaults
from agi.core.dht.testing.faults import Fault, FaultKind, FaultMix, FaultPlan
from agi.core.dht.testing.network import LinkFaults
from agi.core.dht.testing.workload import Locking, Operation, Workload

SKEW_MS_MAX = 2_000
"""Maximum initial skew of a node's wall clock."""
DRIFT = 0.01
ONLY_ROUNDS_SHARE = 0.3


class Profile(enum.StrEnum):
    CALM = "calm"
    """Delayed, reordered and occasionally lost messages."""
    NETWORK = "network"
    """Symmetric and one-way partitions, stalled links, loss, duplicates."""
    POWER = "power"
    """Crashes and power failures of one node or all; disks that are slow, full, or fail a sync."""
    CLOCKS = "clocks"
    """Wall clocks that jump, or are all set back by up to an hour, with power failures."""
    CHAOS = "chaos"
    """The faults of the four profiles above, plus process pauses."""
    CHURN = "churn"
    """One membership change after another. Only reads and later writes heal a replica."""
    CONSENSUS = "consensus"
    """Short faults of all kinds, contended keys, and locks in half of the seeds."""
    EXPIRY = "expiry"
    """One clock is off by 20 minutes to 2 hours, and half of the values have a TTL of 15 minutes."""
    CACHES = "caches"
    """Clients that read through a cache are partitioned away, alone or with two nodes. Messages are reordered."""
    WATCHES = "watches"
    """Writes miss a replica, which does not heal soon. A node crashes before it reports its writes, or watchers are
    disconnected or get few or late messages."""


_SHARES = {Profile.CALM: 1, Profile.NETWORK: 3, Profile.POWER: 3, Profile.CLOCKS: 2, Profile.CHAOS: 3}
_NETWORK = {FaultKind.PARTITION: 3.0, FaultKind.ONE_WAY: 4.0, FaultKind.CLOG: 2.0}
_POWER = {FaultKind.CRASH: 2.0}
_CLOCKS = {FaultKind.CLOCK_JUMP: 2.0, FaultKind.CRASH: 3.0}
_CHAOS = {
    **_NETWORK,
    FaultKind.CRASH: 4.0,
    FaultKind.PAUSE: 4.0,
    FaultKind.CLOCK_JUMP: 4.0,
    FaultKind.SWIZZLE: 5.0,
}
_CONSENSUS = {
    FaultKind.PARTITION: 3.0,
    FaultKind.ONE_WAY: 3.0,
    FaultKind.CLOG: 3.0,
    FaultKind.CRASH: 2.0,
    FaultKind.PAUSE: 2.0,
    FaultKind.CLOCK_JUMP: 4.0,
    FaultKind.ISOLATE: 2.5,
    FaultKind.SWIZZLE: 6.0,
}
_EXPIRY = {FaultKind.PARTITION: 4.0, FaultKind.ONE_WAY: 4.0, FaultKind.CRASH: 1.5}
_LINKS = LinkFaults(loss_chance=0.05, duplicate_chance=0.05, reorder_chance=0.2, reorder_s=0.05)
_NO_DISK = DiskFaults()
SLOW_DISK = DiskFaults(sync_s=(0.001, 0.02), slow_sync_chance=0.5, slow_sync_s=(0.02, 0.2))
"""Disk settings with slow fsyncs. A power loss only loses unsynced data, of which a fast disk would rarely have any."""
_DISK = replace(SLOW_DISK, full_chance=0.01, sync_error_chance=0.004)
_MIXES = {
    Profile.CALM: FaultMix(every_s={}, links=LinkFaults(loss_chance=0.01, reorder_chance=0.3), disk=_NO_DISK),
    Profile.NETWORK: FaultMix(every_s=_NETWORK, for_s=(0.05, 3.0), links=_LINKS, disk=_NO_DISK),
    Profile.POWER: FaultMix(
        every_s=_POWER, for_s=(0.05, 1.0), power_loss_chance=0.8, links=replace(_LINKS, loss_chance=0.02), disk=_DISK
    ),
    Profile.CLOCKS: FaultMix(
        every_s=_CLOCKS, for_s=(0.05, 0.5), power_loss_chance=0.8, links=replace(_LINKS, loss_chance=0.02),
        disk=SLOW_DISK,
    ),
    Profile.CHAOS: FaultMix(every_s=_CHAOS, for_s=(0.05, 3.0), links=_LINKS, disk=_DISK),
    Profile.CONSENSUS: FaultMix(
        every_s=_CONSENSUS, for_s=(0.02, 1.0), power_loss_chance=0.7, links=_LINKS, disk=SLOW_DISK
    ),
    Profile.EXPIRY: FaultMix(
        every_s=_EXPIRY, for_s=(0.05, 1.0), power_loss_chance=0.3, links=replace(_LINKS, loss_chance=0.02),
        disk=_NO_DISK,
    ),
}  # fmt: skip
_KEYS = (1, 2, 4, 8)
_KEYS_HOT = (1, 1, 2, 4)
"""The key counts to choose from in tests of clock faults. They are small, because versions only collide on keys that
are written frequently."""
WIDE_SHARE = 0.4
WIDE_KEYS = 16
"""Of the scenarios with more nodes than replicas, the fraction WIDE_SHARE uses WIDE_KEYS keys and batches of up to that
size, so that one batch spans several replica sets."""
_BLACKOUT_EVERY_S = {Profile.CONSENSUS: 4.0, Profile.POWER: 1.5, Profile.CLOCKS: 1.5, Profile.CHAOS: 5.0}
"""The mean time between simulated power cuts of the whole cluster, for each kind of scenario that has them."""
_CALMER = 2.5
"""In scenarios that test locks, node faults are rarer by this factor, because a lock holder needs several lease periods
without a fault."""

CHURN_SHARE = 0.25
CONSENSUS_SHARE = 0.15
EXPIRY_SHARE = 0.05
CACHES_SHARE = 0.03
WATCHED_SHARE = 0.15
"""The fractions of all random seeds whose scenario tests membership changes, conditional writes, TTL expiry and client
caches, and that has watching clients."""
ABOUT_WATCHES_SHARE = 0.5
"""Of the scenarios with watching clients and no other special focus, the fraction whose faults target watches."""
CACHED_KEYS = 48
_NO_REPAIR: dict[str, object] = {
    "ring.virtual_nodes": 4,
    "replication.factor": 3,
    "network.connection_pool_size": 1,
    "hints.bytes_max_mb": 0,
    "repair.interval_ms": 0,
}
"""Node settings that turn off hinted handoff and anti-entropy repair, for tests of caches and watches. Only reads,
later writes and tombstone garbage collection then update a stale replica."""
WRONG_MS = (1_200_000, 7_200_000)
"""The minimum and maximum skew, in ms, of the one faulty clock in scenarios that test TTL expiry."""
SHORT_TTL_S = 900.0
"""The TTL of values in scenarios that test expiry. It is longer than a run but shorter than the faulty clock's skew, so
only a node that trusts that clock would expire them."""
_CHURN = FaultMix(
    every_s={FaultKind.DEAF: 0.3, FaultKind.UNTOLD: 3.0, FaultKind.CLOG: 8.0},
    for_s=(0.5, 2.5),
    deaf_percent=(100, 100, 50),
    links=replace(_LINKS, loss_chance=0.004),
    disk=SLOW_DISK,
)
"""The faults for scenarios with continuous membership changes. They make replicas stale, but never stall a change for
long, because members must keep joining and leaving."""


class Turn(enum.StrEnum):
    """The variants of the simulation scenario in which nodes continuously join and leave. Each stresses a different
    kind of failure."""

    MOVE = "move"
    """Data moves between nodes while some replicas have missed writes."""
    LAG = "lag"
    """Some nodes learn of membership changes slightly late. There are a few hot keys."""
    STRAY = "stray"
    """Some nodes learn of a membership change so late that they still use the old topology after it completes."""
    SHRINK = "shrink"
    """Nodes leave until there are fewer than the replication factor, down to one."""
    LOSE = "lose"
    """Disks are lost, and their nodes restart immediately."""
    ALL = "all"
    """Nodes also crash, pause, lose their disks and are partitioned while the membership changes."""
    RENEW = "renew"
    """New nodes join, and the original nodes leave for good, until none of the originals remains."""


_TURNS = {Turn.MOVE: 3, Turn.LAG: 2, Turn.STRAY: 2, Turn.SHRINK: 2, Turn.LOSE: 2, Turn.ALL: 1}
_TURN_EVERY_S: dict[Turn, dict[FaultKind, float]] = {
    Turn.MOVE: {},
    Turn.LAG: {FaultKind.UNTOLD: 0.8, FaultKind.DEAF: 0.4},
    Turn.STRAY: {FaultKind.UNTOLD: 0.8, FaultKind.DEAF: 0.4},
    Turn.SHRINK: {FaultKind.DEAF: 2.0},
    Turn.LOSE: {FaultKind.WIPE: 1.0},
    Turn.RENEW: {FaultKind.DEAF: 2.0},
    Turn.ALL: {FaultKind.ONE_WAY: 6.0, FaultKind.PAUSE: 6.0, FaultKind.CRASH: 6.0, FaultKind.WIPE: 6.0},
}
RENEW_SHARE = 0.1
"""Of the scenarios with continuous membership changes, the fraction in which all original nodes are replaced."""
EVICTION_MS = 200
"""How long a member may be dead before the cluster removes it, in scenarios that test automatic eviction. It is short
enough to expire before the member returns."""
_TURN_FOR_S = {Turn.LAG: (0.3, 1.2), Turn.SHRINK: (3.0, 6.0)}


@dataclass(frozen=True, slots=True)
class Churn:
    """Parameters for continuous membership changes.

    Attributes:
        turn: which kind of failure the scenario stresses, such as lost disks or a shrinking cluster.
        rest_s: leave commands alternate with pauses, each period lasting this long; 0 for no pauses.
        away_s: minimum and maximum time until a removed node rejoins as a new one.
        force_share: fraction of leave commands that are forced, even if fewer nodes than replicas would remain.
        cancel_share: probability that a change still in progress is cancelled when the next command is due. Otherwise
            that command is skipped.
        replaces_share: probability that a new node replaces a member that is down when it starts.
        weight_share: fraction of commands that change a member's weight instead.
        evicts: whether the cluster evicts dead members automatically. No change is requested while a member is dead.
        renews: only the original nodes are told to leave, and they never rejoin.
    """

    turn: Turn
    rest_s: float
    away_s: tuple[float, float]
    force_share: float
    cancel_share: float
    replaces_share: float
    weight_share: float
    evicts: bool = False
    renews: bool = False


@dataclass(frozen=True, slots=True)
class Scenario:
    """The parameters of one simulation run: its cluster, workload and faults. `draw` generates them from a random seed.

    Attributes:
        nodes: names of the nodes and their hosts.
        peers: each node's bootstrap addresses. Together, the lists reach every node.
        settings: the configuration, without names and addresses.
        skews_ms, rates: the skew and rate of each node's clock.
        start_s: when each node first boots.
        faults_from_start: whether faults begin immediately, or only after the cluster has formed.
        epochs_every_s: mean time between proposals of a new topology version, each at a random node; 0 for none.
        joiners: nodes that start only after the cluster has formed. They are not in the other nodes' peer lists.
        changes_every_s: mean time between leave, remove or cancel commands, each at a random node; 0 for none.
        churn: the parameters for continuous membership changes instead of occasional commands, or None.
        watched: whether clients watch the keys (lab/workloads/watches.py).
        racks: the rack label of each node that has one.
        read_last: whether the final reads wait until the replicas have converged on their own. Otherwise they come
            first, to see what repair would hide. With churn they always come first, and this limits them to half of the
            keys.
    """

    seed: int
    profile: Profile
    nodes: tuple[str, ...]
    factor: int
    peers: Mapping[str, tuple[str, ...]]
    settings: Mapping[str, object]
    skews_ms: Mapping[str, int]
    rates: Mapping[str, float]
    start_s: Mapping[str, float]
    faults_from_start: bool
    epochs_every_s: float
    workload: Workload
    plan: FaultPlan = field(repr=False)
    read_last: bool = False
    joiners: tuple[str, ...] = ()
    changes_every_s: float = 0.0
    churn: Churn | None = None
    watched: bool = False
    racks: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def draw(cls, seed: int, profile: Profile | None = None, turn: Turn | None = None) -> Scenario:
        """Generates a random scenario, always the same for the same seed. `profile` fixes the kind of faults, such as
        network or power failures, instead of leaving it to the seed. `turn` likewise fixes the variant of a scenario
        with continuous membership changes."""
        rng = random.Random(f"{seed}/scenario")
        drawn = rng.choices(list(_SHARES), list(_SHARES.values()))[0]
        profile = profile or drawn
        if profile is Profile.CHURN:
            return _churn(seed, turn)
        if profile is Profile.CACHES:
            return _caches(seed)
        if profile is Profile.WATCHES:
            return _watch(seed)
        count = rng.choice((3, 3, 3, 4, 5, 5, 6, 7))
        nodes = tuple(f"n{number}" for number in range(1, count + 1))
        factor = rng.choice((3, 3, 5))
        everyone = rng.getrandbits(2) > 0
        start_s = {name: rng.uniform(0.0, 1.0) for name in nodes}
        safety_s = rng.uniform(3.0, 9.0)
        changing = random.Random(f"{seed}/changes")
        joiners = tuple(f"n{count + number}" for number in range(1, 1 + changing.choice((0, 0, 1, 1, 2))))
        peers = {name: _peers(nodes, index, everyone) for index, name in enumerate(nodes)}
        peers |= {name: _peers(nodes, 0, everyone) for name in joiners}
        start_s |= dict.fromkeys(joiners, 0.0)
        nodes += joiners
        settings = {
            "ring.virtual_nodes": 8,
            "replication.factor": factor,
            "network.connection_pool_size": rng.choice((1, 1, 2)),
            "requests.hedge_budget": rng.choice((0.0, 0.05, 0.5)),
            **_health(random.Random(f"{seed}/health")),
            **_repair(random.Random(f"{seed}/repair")),
            **_reclaim(random.Random(f"{seed}/reclaim"), profile),
            "migration.join_timeout_ms": changing.choice((1000, 3000)),
        }
        skews_ms = {name: rng.randint(-SKEW_MS_MAX, SKEW_MS_MAX) for name in nodes}
        rates = {name: 1.0 + rng.uniform(-DRIFT, DRIFT) for name in nodes}
        faults_from_start = rng.getrandbits(2) == 0 and profile is not Profile.CONSENSUS
        epochs_every_s = rng.choice((0.0, 0.2, 1.0))
        workload = _widened(_workload(rng, profile, seed), seed, profile, count > factor)
        return cls(
            seed,
            profile,
            nodes,
            factor,
            peers,
            settings,
            skews_ms,
            rates,
            start_s,
            faults_from_start,
            epochs_every_s,
            workload,
            _plan(rng, profile, nodes, safety_s, workload.locking),
            random.Random(f"{seed}/read last").getrandbits(1) == 0,
            joiners,
            changing.choice((0.0, 1.0, 3.0)),
        ).with_wrong_clock()

    def with_wrong_clock(self) -> Scenario:
        """Returns the scenario with one node's clock permanently and badly skewed, if it tests TTL expiry; otherwise
        unchanged."""
        if self.profile is not Profile.EXPIRY:
            return self
        rng = random.Random(f"{self.seed}/wrong clock")
        wrong = {rng.choice(self.nodes): rng.choice((-1, 1, 1)) * rng.randint(*WRONG_MS)}
        return replace(self, skews_ms={**self.skews_ms, **wrong}, workload=replace(self.workload, ttl_s=SHORT_TTL_S))

    @property
    def addresses(self) -> list[str]:
        """The addresses that clients connect to."""
        stay = self.churn is not None and self.churn.renews
        return [address_of(node) for node in self.nodes if stay or node not in self.joiners]

    def __str__(self) -> str:
        workload = self.workload
        about = self.profile if self.churn is None else f"{self.profile} ({self.churn.turn})"
        return (
            f"seed {self.seed}: {about}, {len(self.nodes)} nodes, factor {self.factor}, {workload.clients} x "
            f"{workload.workers} clients, {workload.keys} keys, {self.plan.safety_s:.1f} s of faults"
            f"{' from the start' if self.faults_from_start else ''}"
            f"{f', {len(self.joiners)} of the nodes join' if self.joiners else ''}"
            f"{', locks' if workload.locking is not None else ''}"
            f"{', watched' if self.watched else ''}"
        )


def is_churn_seed(seed: int) -> bool:
    """Whether this seed's scenario by default tests continuous membership changes (the churn profile).

    This is decided outside `Scenario.draw`, because the cluster formation tests draw scenarios from the same seeds and
    must not get membership changes.
    """
    return random.Random(f"{seed}/churn").random() < CHURN_SHARE


def is_consensus_seed(seed: int) -> bool:
    """Whether this seed's scenario tests contended conditional writes (the consensus profile). The churn profile takes
    precedence."""
    return random.Random(f"{seed}/consensus").random() < CONSENSUS_SHARE / (1 - CHURN_SHARE)


def expires(seed: int) -> bool:
    """Whether this seed's scenario tests TTL expiry (the expiry profile). The churn and consensus profiles take
    precedence."""
    return random.Random(f"{seed}/expiry").random() < EXPIRY_SHARE / (1 - CHURN_SHARE - CONSENSUS_SHARE)


def caches(seed: int) -> bool:
    """Whether this seed's scenario tests client-side caches (the caches profile). Watches and all other special
    profiles take precedence."""
    rest = 1 - CHURN_SHARE - CONSENSUS_SHARE - EXPIRY_SHARE
    return random.Random(f"{seed}/cached").random() < CACHES_SHARE / rest


def watches(seed: int) -> bool:
    """Whether the simulation for this random seed by default includes clients that watch keys for changes."""
    return random.Random(f"{seed}/watched").random() < WATCHED_SHARE


def is_watches_seed(seed: int) -> bool:
    """Whether this seed's scenario, if it has clients that watch keys, injects faults designed to make them miss
    events. Scenarios that test membership changes, conditional writes or TTL expiry take precedence."""
    return random.Random(f"{seed}/about watches").random() < ABOUT_WATCHES_SHARE


def _churn(seed: int, turn: Turn | None) -> Scenario:
    """Generates a scenario that tests continuous membership changes (the churn profile).

    The ring has few virtual nodes, so each change moves a lot of data. Hints and anti-entropy repair are off, so only
    reads and later writes update a stale replica, until the operators start repairs after the faults.
    """
    rng = random.Random(f"{seed}/churning")
    drawn = rng.choices(list(_TURNS), list(_TURNS.values()))[0]
    turn = turn or (Turn.RENEW if random.Random(f"{seed}/renews").random() < RENEW_SHARE else drawn)
    shrinks = turn is Turn.SHRINK
    lags = turn in (Turn.LAG, Turn.STRAY)
    renews = turn is Turn.RENEW
    factor = 5 if shrinks and rng.getrandbits(1) else 3
    if factor == 5 or lags:
        count = 5
    else:
        count = rng.choice((3, 4) if shrinks else (4, 5))
    if renews:
        count = 3
        joiner_count = 3
    else:
        joiner_count = 1 if shrinks else 2
    nodes = tuple(f"n{number}" for number in range(1, 1 + count + joiner_count))
    first = nodes[:count]
    joiners = nodes[count:]
    safety_s = rng.uniform(8.0, 12.0)
    evicts = turn in (Turn.LOSE, Turn.ALL) and random.Random(f"{seed}/evicts").getrandbits(1) == 0
    mix = replace(
        _CHURN,
        every_s={**_CHURN.every_s, **_TURN_EVERY_S[turn]},
        for_s=_TURN_FOR_S.get(turn, _CHURN.for_s),
        few=1 if shrinks and factor == 3 else 2,
        down_max=1,
        disk=rng.choice((_NO_DISK, SLOW_DISK)),
    )
    listed = tuple(map(address_of, first))
    clients = rng.choice((2, 3))
    locking = _locking(random.Random(f"{seed}/locking")) if turn in (Turn.MOVE, Turn.LOSE, Turn.ALL) else None
    return Scenario(
        seed,
        Profile.CHURN,
        nodes,
        factor,
        dict.fromkeys(first, listed) | dict.fromkeys(joiners, tuple(map(address_of, nodes))),
        _churn_settings(seed, rng, factor, evicts=evicts),
        {name: rng.randint(-SKEW_MS_MAX, SKEW_MS_MAX) for name in nodes},
        {name: 1.0 + rng.uniform(-DRIFT, DRIFT) for name in nodes},
        dict.fromkeys(nodes, 0.0),
        False,
        0.0,
        _churn_workload(seed, rng, clients, locking, lags=lags),
        targeted.with_lock_faults(
            FaultPlan.draw(rng, nodes, safety_s=safety_s, mix=mix), locking, random.Random(f"{seed}/stops")
        ),
        rng.getrandbits(1) == 0,
        joiners,
        0.1,
        Churn(
            turn,
            rest_s=2.5 if shrinks else 0.0,
            away_s=(1.0, 2.5) if shrinks else (0.05, 0.6),
            force_share=0.8 if shrinks else 0.0,
            cancel_share=rng.choice((0.0, 0.02)),
            replaces_share=0.5,
            weight_share=0.0 if shrinks or renews else rng.choice((0.0, 0.3)),
            evicts=evicts,
            renews=renews,
        ),
    )


def _churn_settings(seed: int, rng: random.Random, factor: int, *, evicts: bool) -> dict[str, object]:
    return {
        "ring.virtual_nodes": rng.choice((1, 2, 3)),
        "replication.factor": factor,
        "network.connection_pool_size": 1,
        "requests.hedge_budget": rng.choice((0.0, 0.05)),
        "hints.bytes_max_mb": 0,
        **_health(random.Random(f"{seed}/health")),
        "repair.interval_ms": 0,
        "network.timeout_ms": 300,
        "migration.join_timeout_ms": 1000,
        "migration.bytes_per_s": rng.choice((4096, 1 << 24)),
        "migration.eviction_timeout_ms": rng.choice((0, 0, 1000)),
        **({"migration.eviction_timeout_ms": EVICTION_MS} if evicts else {}),
        "reclaim.lag_ms": 500,
    }


def _churn_workload(seed: int, rng: random.Random, clients: int, locking: Locking | None, *, lags: bool) -> Workload:
    registers = random.Random(f"{seed}/registers")
    return Workload(
        clients,
        workers=3 if lags else 2,
        keys=4 if lags else 24,
        weights={
            Operation.GET: 2.0,
            Operation.GET_ENTRY: 2.0,
            Operation.PUT: 3.0 if lags else 6.0,
            Operation.DELETE: 0.3,
            Operation.GET_MANY: 0.1,
            Operation.PUT_MANY: 0.2,
            Operation.SCAN: 0.05,
        },
        think_s=rng.choice((0.005, 0.015)) * clients * 2,
        timeout_s=rng.choice((0.2, 0.3) if lags else (0.3, 0.5)),
        batch_max=3,
        registers=registers.choice((0, 1, 3)),
        counters=registers.choice((0, 1)),
        sets=random.Random(f"{seed}/sets").choice((0, 1)),
        locking=locking,
        large=_large(seed),
    )


def _watch(seed: int) -> Scenario:
    """Generates a scenario whose faults are designed to make clients that watch keys miss events.

    A write often reaches only two replicas. Hints and anti-entropy repair are off, and replicas are only synchronized
    by tombstone collection, so nothing quickly makes up for an event that a watcher missed. Each seed has a single
    fault pattern, because one would mask the effects of another.
    """
    rng = random.Random(f"{seed}/watching")
    nodes = tuple(f"n{number}" for number in range(1, 1 + rng.choice((3, 3, 4))))
    safety_s = rng.uniform(8.0, 12.0)
    pattern = rng.choice(targeted.WATCH_FAULTS)
    plan = FaultPlan.draw(rng, nodes, safety_s=safety_s, mix=_MIXES[Profile.CALM])
    faults = [*targeted.missed_writes(rng, nodes, safety_s), *pattern(rng, nodes, safety_s)]
    return Scenario(
        seed,
        Profile.WATCHES,
        nodes,
        3,
        dict.fromkeys(nodes, tuple(map(address_of, nodes))),
        {
            **_NO_REPAIR,
            "requests.hedge_budget": 0.5,
            "network.timeout_ms": 1000,
            "reclaim.interval_ms": 200,
            "reclaim.lag_ms": 0 if pattern is targeted.gaps else 5000,
        },
        {name: rng.randint(-SKEW_MS_MAX, SKEW_MS_MAX) for name in nodes},
        {name: 1.0 + rng.uniform(-DRIFT, DRIFT) for name in nodes},
        dict.fromkeys(nodes, 0.0),
        False,
        0.0,
        Workload(
            clients=1,
            workers=1,
            keys=2,
            weights={Operation.GET_ENTRY: 1.0, Operation.PUT: 2.0, Operation.DELETE: 0.5},
            think_s=0.1,
            timeout_s=0.5,
        ),
        replace(plan, faults=tuple(sorted(faults, key=lambda fault: fault.at_s))),
        rng.getrandbits(1) == 0,
    )


def address_of(name: str) -> str:
    return f"{name}:7000"


def _peers(nodes: tuple[str, ...], index: int, everyone: bool) -> tuple[str, ...]:
    """Returns the bootstrap addresses for the node at `index`: those of all nodes if `everyone` is set, otherwise its
    own and the next two, so that it must discover the rest through its peers."""
    known = nodes if everyone else tuple(nodes[(index + step) % len(nodes)] for step in range(3))
    return tuple(address_of(name) for name in known)


def _repair(rng: random.Random) -> dict[str, object]:
    """Returns node settings that run anti-entropy repair often enough to overlap the faults. They shorten
    `network.timeout_ms` too, because repair skips records younger than that; clients have their own timeouts."""
    return {"repair.interval_ms": rng.choice((200, 500, 2000)), "network.timeout_ms": rng.choice((100, 300, 1000))}


def _reclaim(rng: random.Random, profile: Profile) -> dict[str, object]:
    """Returns node settings that run tombstone garbage collection (`reclaim.*`) aggressively during the faults, so that
    it overtakes writes that are still in flight.

    In some seeds, hints and anti-entropy repair are off, so garbage collection is the only thing that repairs a stale
    replica.
    """
    settings: dict[str, object] = {
        "reclaim.interval_ms": rng.choice((200, 500, 2000)),
        "reclaim.lag_ms": rng.choice((0, 50, 500)),
    }
    if profile is Profile.NETWORK and rng.random() < ONLY_ROUNDS_SHARE:
        return {"reclaim.interval_ms": 300, "reclaim.lag_ms": 0, "hints.bytes_max_mb": 0, "repair.interval_ms": 0}
    return settings


def _health(rng: random.Random) -> dict[str, object]:
    """Returns failure detector settings so aggressive that nodes are declared dead, and refute it, during the
    faults."""
    heartbeat_ms = rng.choice((200, 200, 500))
    return {
        "health.heartbeat_interval_ms": heartbeat_ms,
        "health.probe_timeout_ms": heartbeat_ms // 4,
        "health.failure_threshold": rng.choice((1, 2)),
        "health.suspicion_mult": rng.choice((1, 2, 4)),
        "health.suspicion_max_mult": rng.choice((1, 3)),
        "health.recovery_timeout_ms": 500,
        "health.sync_interval_ms": rng.choice((500, 5000)),
    }


def _workload(rng: random.Random, profile: Profile, seed: int) -> Workload:
    if profile is Profile.CONSENSUS:
        return _consensus_workload(rng, rng.randint(2, 3), _locking(random.Random(f"{seed}/locking")))
    weights = {
        Operation.GET: 2.0,
        Operation.GET_ENTRY: 6.0,
        Operation.GET_ONE: 0.5,
        Operation.PUT: 6.0,
        Operation.DELETE: 1.5,
        Operation.GET_MANY: 1.0,
        Operation.PUT_MANY: 1.0,
        Operation.DELETE_MANY: 0.3,
        Operation.SCAN: 0.5,
    }
    clients = rng.randint(1, 3)
    workers = rng.randint(2, 4)
    registers = random.Random(f"{seed}/registers")
    return Workload(
        clients,
        workers,
        keys=rng.choice(_KEYS_HOT if profile is Profile.CLOCKS else _KEYS),
        weights={operation: weight * rng.uniform(0.2, 1.8) for operation, weight in weights.items()},
        think_s=rng.choice((0.002, 0.01)) * clients * workers,
        timeout_s=rng.choice((0.3, 0.5, 1.0, 2.0)),
        batch_max=4,
        page_size=rng.choice((2, 1000)),
        all_share=rng.choice((0.0, 0.0, 0.1)),
        registers=registers.choice((0, 1, 1, 2)),
        counters=registers.choice((0, 1)),
        large=_large(seed),
    )


def _large(seed: int) -> bool:
    return random.Random(f"{seed}/large").getrandbits(2) == 0


def _widened(workload: Workload, seed: int, profile: Profile, spread: bool) -> Workload:
    """In some scenarios with more nodes than replicas (`spread`), returns the workload with more keys and larger
    batches, so that one batch spans several replica sets. Otherwise returns it unchanged."""
    if not spread or profile is Profile.CONSENSUS or random.Random(f"{seed}/batches").random() >= WIDE_SHARE:
        return workload
    weights = {**workload.weights, Operation.GET_MANY: 2.0, Operation.PUT_MANY: 2.0, Operation.SCAN: 0.1}
    return replace(workload, keys=WIDE_KEYS, weights=weights, batch_max=WIDE_KEYS, think_s=2 * workload.think_s)


def _locking(rng: random.Random) -> Locking | None:
    """Returns random parameters for clients that compete for locks. Half of the seeds get None: no locks."""
    if rng.getrandbits(1):
        return None
    lease_s = rng.choice((0.3, 0.3, 0.6, 1.2))
    return Locking(
        contenders=3,
        tasks=rng.choice((1, 2)),
        locks=rng.choice((1, 1, 1, 2)),
        lease_s=lease_s,
        wait_s=3 * lease_s,
        hold_s=lease_s * rng.choice((0.1, 0.3, 0.6)),
        think_s=rng.choice((0.02, 0.1)),
        timeout_s=rng.choice((0.3, 1.0)),
    )


def _consensus_workload(rng: random.Random, clients: int, locking: Locking | None) -> Workload:
    """Returns a workload of heavily contended conditional writes (to values, counters and sets), with just enough plain
    reads and writes to exercise the other paths."""
    return Workload(
        clients if locking is None else 1,
        workers=1,
        keys=2,
        weights={Operation.GET_ENTRY: 1.0, Operation.PUT: 1.0},
        think_s=rng.choice((0.01, 0.03)),
        timeout_s=rng.choice((0.3, 0.5, 1.0, 2.0)),
        registers=rng.choice((1, 1, 2)),
        counters=1,
        deciders=rng.choice((1, 2)),
        fresh_s=rng.choice((0.0, 0.3, 1.0)),
        sets=rng.choice((0, 1)),
        locking=locking,
    )


def _plan(
    rng: random.Random, profile: Profile, nodes: tuple[str, ...], safety_s: float, locking: Locking | None
) -> FaultPlan:
    mix = replace(_MIXES[profile], down_max=rng.choice((0, 1, (len(nodes) - 1) // 2)))
    if profile is Profile.CONSENSUS:
        mix = replace(mix, clock_jump_ms_max=rng.choice((5_000, targeted.SET_BACK_MS_MAX)))
    if locking is not None:
        mix = replace(mix, every_s={kind: _CALMER * every_s for kind, every_s in mix.every_s.items()})
    plan = FaultPlan.draw(rng, nodes, safety_s=safety_s, mix=mix)
    faults = list(plan.faults)
    every_s = _BLACKOUT_EVERY_S.get(profile)
    if every_s is not None:
        every_s *= 1.0 if locking is None else _CALMER
        at_s = rng.expovariate(1.0 / every_s)
        while at_s < safety_s:
            faults += targeted.blackout(rng, nodes, at_s, safety_s)
            at_s += 0.5 + rng.expovariate(1.0 / every_s)
        if rng.getrandbits(1):  # Cut the power just before healing, so that nothing restores the lost data.
            faults += targeted.blackout(rng, nodes, safety_s - 0.001, safety_s)
    if profile is Profile.CLOCKS and rng.getrandbits(2):
        at_s = rng.uniform(0.2, 1.0)
        back_ms = rng.randint(10_000, targeted.SET_BACK_MS_MAX)
        faults += [Fault(at_s, safety_s - at_s, FaultKind.CLOCK_JUMP, (name,), -back_ms) for name in nodes]
    return targeted.with_lock_faults(
        replace(plan, faults=tuple(sorted(faults, key=lambda fault: fault.at_s))), locking, rng
    )


def _caches(seed: int) -> Scenario:
    """Generates a scenario that tests whether client-side caches return stale values.

    Reads overlap with writes because messages are slow and reordered. Only reads and later writes update a stale
    replica. In half of the seeds, keys move to new members while the readers can reach only the old ones.
    """
    rng = random.Random(f"{seed}/caching")
    count, joins = rng.choice(((3, 0), (4, 0), (3, 2), (3, 2)))
    nodes = tuple(f"n{number}" for number in range(1, 1 + count + joins))
    first = nodes[:count]
    safety_s = rng.uniform(8.0, 12.0)
    far = LinkFaults(delay_mean_s=0.02, delay_max_s=0.2)
    links = replace(rng.choice((LinkFaults(), far)), loss_chance=0.004, duplicate_chance=0.05, reorder_chance=0.4)
    plan = FaultPlan.draw(rng, nodes, safety_s=safety_s, mix=FaultMix(every_s={}, links=links, disk=_NO_DISK))
    return Scenario(
        seed,
        Profile.CACHES,
        nodes,
        3,
        dict.fromkeys(nodes, tuple(map(address_of, first))),
        {
            **_NO_REPAIR,
            "requests.hedge_budget": 0.0,
            "network.timeout_ms": 300,
        },
        {name: rng.randint(-SKEW_MS_MAX, SKEW_MS_MAX) for name in nodes},
        {name: 1.0 + rng.uniform(-DRIFT, DRIFT) for name in nodes},
        dict.fromkeys(nodes, 0.0),
        False,
        0.0,
        Workload(
            clients=0,
            workers=0,
            keys=CACHED_KEYS,
            weights={},
            think_s=0.0,
            timeout_s=0.5,
            batch_max=1,
        ),
        replace(plan, faults=tuple(targeted.reader_partitions(rng, first, safety_s, late=joins > 0))),
        joiners=nodes[count:],
    )

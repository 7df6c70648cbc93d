"""The types of the dicts that the clients' inspection, membership, repair and snapshot methods return.

The results are plain dicts. Later versions may add fields, and a node of an earlier version may omit those of
`NodeStatus`, `NodeStatistics` and their parts. Points in time, such as `decided_ms`, count from the Unix epoch.
"""

# Annotations are evaluated, because Python 3.11 does not recognize `NotRequired` in a string.

from typing import Literal, NotRequired, TypedDict

__all__ = [
    "ChangePlan",
    "ClusterTopology",
    "ComparisonProgress",
    "DamagedRange",
    "EncryptionStatus",
    "FastTransports",
    "GarbageCollectionStatus",
    "HostTolerance",
    "KeyLocation",
    "MemberInfo",
    "NodeStatistics",
    "NodeStatus",
    "PastEpoch",
    "PeerStatus",
    "PlannedMove",
    "PlannedShare",
    "RebalancingStatus",
    "RebuildProgress",
    "RecentLoad",
    "RepairReport",
    "RepairStatus",
    "ReplicaCopy",
    "SecurityStatus",
    "SharedMemoryStatus",
    "SnapshotSummary",
    "SpanRecord",
    "UcxStatus",
]

# --- topology


class MemberInfo(TypedDict):
    """A member of the cluster, in `ClusterTopology`."""

    node_id: str
    disk_id: str
    """The id of its data directory, which distinguishes it from a later node with the same name."""
    address: str
    """Its advertised address."""
    weight: float
    rack: str
    """Its `node.rack`, or a host label such as `@10.0.0.7`, or empty."""
    zone: str
    state: str
    """`normal`, or `joining` or `leaving` during the change that adds or removes it."""
    next_weight: float
    """Its weight after the current membership change, or 0 if the weight is not changing."""
    http_address: str
    """The address of its console and metrics. Empty if the reporting node has not connected to it."""
    reachable: bool
    """Whether the reporting node is connected to it."""
    status: str
    """The name of its `MemberStatus` at the reporting node, such as ALIVE."""


class ClusterTopology(TypedDict):
    """The cluster's epoch, settings and members, as reported by one node. `topology` and the methods that change the
    membership return it."""

    cluster: str
    """The cluster's name."""
    generation: int
    """Increases with each forced recovery."""
    epoch: int
    """Increases with each step of a membership change."""
    hlc: int
    """The reporting node's hybrid logical clock."""
    kept_ms: NotRequired[int]
    """The Unix time in ms by which the reporting node expires records."""
    digest: str
    """A hash that identifies this topology."""
    lineage: NotRequired[str]
    """The digest of the cluster's first topology. A restored cluster has another than the original."""
    voters: list[str]
    """The members that decide the next epoch."""
    note: str
    """A description of the change that led to this epoch."""
    in_transition: bool
    """Whether a membership change is in progress."""
    lost: list[str]
    """The nodes whose data the current change rebuilds without them."""
    decided_ms: int
    factor: int
    """The replication factor."""
    virtual_nodes: int
    hash_algorithm: str
    read_consistency: str
    """The name of the default `Consistency` of reads."""
    write_consistency: str
    """The name of the default `Consistency` of writes."""
    timeout_ms: int
    """The default timeout of a call."""
    retry_count: int
    members: list[MemberInfo]
    revision: NotRequired[int]
    """The lowest protocol revision among the members that the reporting node has met. Some features need a minimum."""
    counts_calls: NotRequired[str]
    """The id of the reporting node, to which clients send their call metrics."""


class PastEpoch(TypedDict):
    """A topology that a node has adopted, from `history`. The fields are as in `ClusterTopology`."""

    generation: int
    epoch: int
    digest: str
    note: str
    decided_ms: int
    voters: list[str]


class PlannedMove(TypedDict):
    """What one node would gain in a `ChangePlan`. `keys` and `bytes` are estimates."""

    arcs: int
    """The number of token ranges."""
    share: float
    """The fraction of the ring."""
    keys: int
    bytes: int


class PlannedShare(TypedDict):
    """The fraction of the ring that one node replicates, in a `ChangePlan`."""

    before: float
    after: float
    ideal: float
    """The fraction that would match its weight exactly."""


class ChangePlan(TypedDict):
    """The preview of a membership change, from `plan`. Only the plan of a recovery has the optional fields."""

    note: str
    """A description of the change."""
    arcs: int
    """The number of token ranges whose replicas change."""
    moves: dict[str, PlannedMove]
    """The nodes that gain data, by node id."""
    shares: dict[str, PlannedShare]
    """Every node's share, by node id."""
    cluster: NotRequired[str]
    """The cluster's name, which `recover` needs as its confirmation."""
    generation: NotRequired[int]
    epoch: NotRequired[int]
    lost: NotRequired[list[str]]
    survivors: NotRequired[list[str]]
    voters: NotRequired[list[str]]
    gone_share: NotRequired[float]
    """The fraction of the ring that has lost all of its replicas."""
    doubtful_share: NotRequired[float]
    """The fraction of the ring that has lost a majority of its replicas."""


# --- keys and traces


class ReplicaCopy(TypedDict):
    """What one replica stores for a key, in `KeyLocation`. An absent key has only `state`, and an unreachable replica
    only `state` and `error`."""

    state: Literal["live", "tombstone", "expired", "absent", "unreachable"]
    version: NotRequired[int]
    bytes: NotRequired[int]
    """The size of the stored record."""
    value_bytes: NotRequired[int]
    """The size of a live value. The record of a large one has only its manifest, and other keys have its chunks."""
    expires_at: NotRequired[int | None]
    """The expiry time in milliseconds since the Unix epoch, or None."""
    ballot: NotRequired[str | None]
    """The hexadecimal Paxos ballot, or None unless the key was written under consensus."""
    error: NotRequired[str]


class KeyLocation(TypedDict):
    """Where a key is stored, from `locate`."""

    token: int
    """The key's position on the ring."""
    replicas: dict[str, ReplicaCopy]
    """Each replica's copy, by node id."""


class SpanRecord(TypedDict):
    """The timing of one step of a traced request on one node, from `spans`."""

    trace_id: str
    span_id: str
    parent_id: str
    name: str
    node_id: str
    began_us: int
    """The start time by the node's clock."""
    took_us: int
    """The duration."""
    keys: int
    """The number of keys."""
    sync_us: int
    """How much of the duration a write spent waiting for the disk."""
    error: str
    """The class name of the error, or empty if the step succeeded."""


# --- repair


class ComparisonProgress(TypedDict):
    """The progress of an anti-entropy comparison with one peer that has run for over a second."""

    peer: str
    done: float
    """The fraction of the work that is done."""
    keys: int
    """The number of keys copied."""
    steps: NotRequired[int]
    """The number of requests that the peer has answered. It also grows while a second pass checks the result."""
    left_s: float | None
    """An estimate of the remaining seconds, or None at first."""


class RebuildProgress(TypedDict):
    """How far a node has got with building its Merkle trees, in `RepairStatus`."""

    done: float
    """From 0 to 1."""
    keys: int
    """The number of keys read."""
    left_s: float | None
    """An estimate of the remaining seconds, or None at first."""


class DamagedRange(TypedDict):
    """A token range in which a node has damaged data, in `RepairStatus`."""

    first: int
    last: int
    error: str


class RepairStatus(TypedDict):
    """The state of a node's periodic anti-entropy repair, in `NodeStatus`."""

    last_round_s: float | None
    """The seconds since the last complete round, or None before the first."""
    unknown_ranges: int
    """The number of token ranges whose hashes the node has yet to compute."""
    rebuild: RebuildProgress | None
    """Set while the node computes them, as after a crash or a membership change. Repair waits for that."""
    pending_keys: int
    """The number of changed keys that the hashes do not include yet."""
    damaged: list[DamagedRange]
    progress: ComparisonProgress | None
    checked: bool
    """Whether periodic repair is enabled."""
    not_compared: list[str]
    """The peers with which repair has not completed since this node last may have missed a write."""


class RepairReport(TypedDict, total=False):
    """The result of `repair` on one node. If the node did not respond, `error` is the only field."""

    error: str
    running: bool
    peers: int
    """The number of peers to compare with."""
    done: int
    """The number of peers that are finished."""
    ranges: int
    """The number of token ranges compared."""
    differing_ranges: int
    differences: int
    """The number of keys that were stale on one side."""
    young: int
    """The number of keys skipped because they were being written."""
    keys_sent: int
    keys_received: int
    bytes_sent: int
    bytes_received: int
    failed: dict[str, str]
    """Why the repair with a peer failed, by node id."""
    rebuilding: dict[str, float]
    """The nodes whose Merkle trees the repair is waiting for, and how far each has got, from 0 to 1."""
    progress: ComparisonProgress | None
    given_up: int
    """Only with `lose_data`: the number of damaged keys that were given up."""
    dropped: list[str]
    """Those among the first 5,000 that had no copy."""
    replaced: list[str]
    """Those among the first 5,000 that got a possibly older copy."""


# --- status and statistics


class EncryptionStatus(TypedDict, total=False):
    """A store's encryption at rest, in `NodeStatus`. Empty if values are stored in plaintext."""

    key: str
    """The id of the current key."""
    whole: bool
    """Whether all data is encrypted."""
    plaintext_snapshots: list[str]
    """The snapshots that still contain plaintext. Absent if there are none."""
    plaintext_directories: list[str]
    """The same for the node's retired data directories."""


class SecurityStatus(TypedDict):
    """A node's TLS mode and certificates, in `NodeStatus`."""

    tls: Literal["off", "optional", "required"]
    exposed: bool
    """Whether the node accepts plaintext connections from other hosts."""
    plaintext_connections: int
    """How many open connections the node has accepted only because TLS is optional."""
    certificate_until: float | None
    """When its certificate expires, in seconds since the Unix epoch, or None without TLS."""
    authority_until: float | None
    """When its certificate authority expires, likewise."""


class SharedMemoryStatus(TypedDict):
    """The status of the shared-memory table from which clients on the node's machine read. Part of `FastTransports`."""

    open: bool
    values: int
    """The number of values published."""


class UcxStatus(TypedDict):
    """The UCX transport, in `FastTransports`."""

    open: bool
    bytes: int
    """The number of bytes that it has carried."""


class FastTransports(TypedDict, total=False):
    """The optional transports that a node is configured to use, in `NodeStatus`."""

    shared_memory: SharedMemoryStatus
    ucx: UcxStatus


class GarbageCollectionStatus(TypedDict, total=False):
    """The state of a node's tombstone garbage collection. Empty until the node has joined a cluster."""

    floor_age_s: float | None
    """How far garbage collection lags behind the present, in seconds. None if some token range has never been
    collected, or during a membership change."""
    tombstones: int | None
    """The number of tombstones, or None until they have been counted."""
    oldest_tombstone_s: float | None
    reclaimed: int
    """The number of records removed since the node started."""
    retired: int
    """The number of deleted and expired consensus keys removed since the node started."""
    stopped_by: list[str]
    """The replicas that are down, without which garbage collection cannot proceed."""
    failure: str
    """Why the rounds that this node leads have been failing for a minute or more, or an empty string."""
    slowing_writers: bool
    """Whether the node delays writes because garbage collection is behind."""
    overdue_s: dict[str, int]
    """How late each overdue background task is."""


class RebalancingStatus(TypedDict):
    """A node's progress in the current membership change."""

    note: str
    """A description of the change, or empty if there is none."""
    ready: bool
    """Whether the node has all the data that it gains."""
    arcs: int
    """The number of token ranges that it gains."""
    arcs_done: int
    steps: int
    """Increases whenever the node advances through those ranges."""
    dropped: int
    """The number of records of other nodes' ranges that it has dropped since it started."""
    keys: int
    """The number of keys received since the node started."""
    bytes: int
    left_s: float | None
    """An estimate of the remaining seconds, or None at first."""


class PeerStatus(TypedDict):
    """A node's view of one peer, in `NodeStatus`."""

    connected: bool
    status: str
    """The name of its `MemberStatus`, such as ALIVE."""
    error: str
    """Why it is not connected, or empty."""


class NodeStatus(TypedDict, total=False):
    """One node's state and its view of its peers, from `status`. If the node did not respond, `error` is the only
    field."""

    error: str
    node_id: str
    address: str
    ready: bool
    waiting_for: str
    """Why the node is not ready, or empty."""
    missing_peers: list[str]
    """The peers that it still needs in order to form a cluster."""
    serves: bool
    """Whether it belongs to a cluster, is not stopping, and can write."""
    boot: int
    """How often it has started with this data directory."""
    epoch: int
    generation: int
    keys: int
    """The number of stored records, including tombstones."""
    keys_exact: bool
    """False while `keys` is an estimate. If the storage backend is unreachable, `keys` and `bytes` are also 0."""
    bytes: int
    storage: str
    """The name of the storage backend."""
    data_folder: str
    """The data directory, or empty."""
    sealed: EncryptionStatus
    security: SecurityStatus
    audit_trouble: str
    """What is wrong with the audit log, or empty."""
    violations: dict[str, int]
    """The run-time safety checks that have failed since it started, as counts by rule. Each is a bug."""
    faster: FastTransports
    hints: dict[str, int]
    """The number of pending hints, by the node that they are for."""
    hints_lost: dict[str, int]
    """The number of dropped hints, by the node that they were for."""
    repair: RepairStatus
    reclaim: GarbageCollectionStatus
    change: RebalancingStatus
    peers: dict[str, PeerStatus]


class HostTolerance(TypedDict, total=False):
    """The cluster's tolerance of host failures, in `NodeStatistics`. Empty unless members share hosts."""

    tolerated: int
    """How many more hosts can fail."""
    can_spread: bool
    """Whether `spread` would help."""


class RecentLoad(TypedDict):
    """A node's load over the last 10 to 20 seconds, in `NodeStatistics`. The calls are those that clients reported to
    this node. The histograms have the buckets of the Prometheus latency metrics, and are not cumulative."""

    seconds: float
    """The length of the interval."""
    cpu_s: float
    reads: int
    writes: int
    read_keys: int
    write_keys: int
    failed: int
    replica_operations: int
    read_latencies: list[int]
    """Covers only single-key calls, as does `write_latencies`."""
    write_latencies: list[int]
    replica_latencies: list[int]


class NodeStatistics(TypedDict, total=False):
    """One node's counters and health, from `stats`. If the node did not respond, `error` is the only field.

    The counters start at 0 when the node starts. The operation counters cover only the requests that it coordinated.
    Fields that also occur in `NodeStatus` have the same meaning as there.
    """

    error: str
    node_id: str
    cpu_s: float
    rss_bytes: int
    gets: int
    puts: int
    deletes: int
    scans: int
    searches: int
    read_repairs: int
    fence_checks: int
    failures: int
    keys: int
    keys_exact: bool
    bytes: int
    version: str
    """The version of the node's program."""
    ready: bool
    serves: bool
    waiting_for: str
    missing: list[str]
    """Up to 16 reasons why the cluster is under-replicated."""
    missing_more: int
    """The number of further reasons."""
    violations: dict[str, int]
    failures_tolerated: int
    """How many more members can fail before some keys lose their quorum."""
    hosts: HostTolerance
    replicas: int
    """The number of replicas per key, which is below `factor` in a cluster with fewer members."""
    factor: int
    without_quorum: float
    """The fraction of keys that have no quorum among the nodes that this node can reach."""
    lag_s: float
    """The replication lag."""
    hints: int
    """The number of pending hints."""
    hints_for: dict[str, int]
    """The number of pending hints for each of up to 16 nodes."""
    last_round_s: float | None
    """The seconds since the last complete round of anti-entropy repair, or None before the first."""
    change: RebalancingStatus
    reclaim: GarbageCollectionStatus
    disk_free_bytes: int
    disk_bytes: int
    """The size of the data directory's file system, or 0 if there is no data directory."""
    recent: RecentLoad


# --- snapshots


class SnapshotSummary(TypedDict):
    """The result of `snapshot`."""

    name: str
    taken_ms: int
    nodes: list[str]
    """The nodes that took part."""
    absent: dict[str, str]
    """Why each of the other nodes took no part, by node id."""
    pause_ms: float
    """The duration of the longest pause of writes."""
    deleted: list[str]
    """The snapshots that `keep` has deleted."""
    folders: NotRequired[dict[str, str]]
    """Only without `to`: the snapshot's directory on each node."""
    bytes: NotRequired[int]
    """Only with `to`: the snapshot's size."""
    transferred: NotRequired[int]
    """Only with `to`: the number of bytes that the backup directory lacked."""
    damaged: NotRequired[dict[str, str]]
    """Only with `to`: the older snapshots whose manifests are damaged, each with the reason."""
    unattributed: NotRequired[list[str]]
    """Only with `to`: the snapshots that `keep` has spared, because they may be of a copy of this store."""

"""The settings for storage, vector search, the audit log, shared memory and the Redis port."""

from __future__ import annotations

from dataclasses import dataclass

from agi.core.dht.config.field_types import (
    AUTO,
    BOOLEAN,
    PORT_OR_OFF,
    PREFIXES,
    USERS,
    choice,
    integer,
    integer_or_auto,
    knob,
    text,
)


@dataclass(frozen=True, slots=True)
class StorageConfig:
    """Where this node stores its records."""

    backend: str = knob(
        "rocksdb",
        choice("memory", "rocksdb", "redis"),
        "The storage engine. `rocksdb` stores records on local disk. `memory` loses everything on exit, and the "
        "cluster then refuses the node until it starts with `--replace` and its own id. `redis` keeps records in "
        "memory and on a Redis server, from which it reloads them at startup (docs/formation.md).",
    )
    path: str = knob(
        "./dht-data/{node_id}",
        text("a path", r".+"),
        "The RocksDB data directory. Each node needs its own. `{node_id}` expands to the node id, with unsafe "
        "characters replaced by '_'. If the node detects its address through its bootstrap nodes, it expands to the "
        "host name at the first start plus the port, and the node still finds the directory if the host is renamed. "
        "'~' expands to the home directory.",
    )
    cache_size_mb: int = knob(
        64,
        integer(8, 1 << 20),
        "The memory for cached records and blocks of the RocksDB store.",
        unit="MiB",
        more="the process takes more memory",
        less="more reads go to the disk",
    )
    memory_max_mb: int | None = knob(
        None,
        integer_or_auto(16, 1 << 24),
        "The memory limit for records with `backend: memory` or `redis`. Above it, writes fail with StorageFull, but "
        "reads and deletes still work. `auto`: half of the machine's or container's memory. RocksDB ignores it.",
        unit="MiB",
        more="the system may kill the process when memory runs out",
        less="the node refuses writes earlier",
    )
    wal_sync: str = knob(
        "group",
        choice("group", "interval", "none"),
        "When writes are synced to disk. In every mode, acknowledged writes survive kill -9. `group`: before the "
        "acknowledgement, with one fsync for all waiting writes (group commit). `interval`: within "
        "`wal_sync_interval_ms`. `none`: whenever the operating system flushes them. Topology and identity are always "
        "synced. With `backend: redis`, the server's `appendfsync` applies.",
    )
    wal_sync_interval_ms: int = knob(
        100,
        integer(1, 60_000),
        "The pause between two syncs with `wal_sync: interval`. Otherwise it has no effect.",
        unit="ms",
        more="a power loss can lose more acknowledged writes",
        less="the store syncs more often",
    )
    redis_url: str = knob(
        "",
        text("a URL that begins with redis://, rediss:// or unix://, or empty", r"|(rediss?|unix)://\S+"),
        "The Redis server for `backend: redis`, which needs this setting. Options that only concern a client, such as "
        "`decode_responses`, timeouts and retries, are ignored.",
        secret=True,
    )
    key_file: str = knob(
        "",
        text("a path, or empty", r".*"),
        "The key file for encrypting values before they reach the disk or the Redis server. Create it with `agi-dht "
        "key-file`. Empty: values are stored in plaintext. The memory store ignores this setting.",
    )
    lock_wait_ms: int = knob(
        0,
        integer(0, 3_600_000),
        "How long a starting node waits for another process, possibly on another host, to release the data directory. "
        "`agi-dht launch` sets it to most of its `--wait`.",
        unit="ms",
        more="two nodes that share a directory are detected later",
        less="a node may fail to start right after its predecessor",
    )
    snapshots_expected: bool = knob(
        False,
        BOOLEAN,
        "Whether backups are scheduled. If so, the alert `DhtSnapshotMissing` fires when the cluster has no snapshot "
        "after 26 hours (docs/backup.md).",
    )


@dataclass(frozen=True, slots=True)
class SearchConfig:
    """Vector search (docs/search.md)."""

    memory_max_mb: int = knob(
        1024,
        integer(1, 1 << 24),
        "The memory limit for this node's vector indexes. Above it, the node refuses searches of the growing "
        "collection, but still accepts its writes.",
        unit="MiB",
        more="the process takes more memory",
        less="collections become too large to search sooner",
    )


@dataclass(frozen=True, slots=True)
class AuditConfig:
    """The audit log of client activity (docs/security.md)."""

    level: str = knob(
        AUTO,
        choice(AUTO, "off", "access", "writes", "all"),
        "The events that are audited. `access`: client connections, refusals and operator commands. `writes`: also "
        "every write, before it is stored. `all`: also every read. `auto`: `access` with `security.certs`, "
        "otherwise `off`.",
    )
    path: str = knob(
        "",
        text("a path, or empty", r".*"),
        "The audit log directory. Each node needs its own. Empty: `audit` in the data directory.",
    )
    keep_mb: int = knob(
        1024,
        integer(4, 1 << 24),
        "The maximum size of the audit log. Above it, the oldest file is deleted.",
        unit="MiB",
        more="the log retains more history, and uses more disk space",
        less="busy clients push out older lines sooner",
    )


@dataclass(frozen=True, slots=True)
class SharedConfig:
    """Values that clients on this node's host read directly from shared memory (docs/hpc.md)."""

    prefixes: tuple[str, ...] = knob(
        (),
        PREFIXES,
        "The prefixes of write-once keys, such as `plan:`. Clients on this host keep reading a value until it "
        "expires, even if its key is changed or deleted. Empty: shared memory is disabled. Prefer the client's "
        "`once=`, which is faster, and give a prefix to only one of the two. Clients fall back to the cluster within "
        "half a second after the node crashes, hangs or detects that it has lost its quorum. `agi-dht status` shows "
        "whether the table is in use. systemd deletes it when you log out, unless logind.conf has `RemoveIPC=no`. A "
        "killed node leaves it behind until it restarts, and `rm /dev/shm/agi-dht-*` removes all tables on a host.",
    )
    size_mb: int = knob(
        64,
        integer(1, 1 << 20),
        "The shared memory that the node reserves in /dev/shm. New values evict the oldest. If there is not enough "
        "space, the node logs a warning and runs without it. Containers often have only 64 MiB there, and the table "
        "counts towards the memory limit of the container or job.",
        unit="MiB",
        more="the host has less memory for applications",
        less="fewer values fit, and clients request the others from the node",
    )
    readers: str = knob(
        "owner",
        choice("owner", "group", "all"),
        "The users of this host whose clients may read the shared memory. They can read all values in it. A "
        "client in a container with its own time namespace cannot use it.",
    )


@dataclass(frozen=True, slots=True)
class RedisConfig:
    """The port for Redis clients (docs/redis.md)."""

    port: str = knob(
        "off",
        PORT_OR_OFF,
        "The port for the Redis protocol. `off`: none. 0: any free port. Without `security.certs` it listens only "
        "on loopback, regardless of `network.host`, and admits only the node's own user.",
    )
    allow_users: tuple[str, ...] = knob(
        (),
        USERS,
        "The other users of this host who may use `redis.port`, and through it all keys. They get no access to the "
        "node's main port. It has no effect with `security.certs`, where clients log in.",
    )
    unix_socket: str = knob(
        "",
        text("a path of at most 100 bytes, or empty", r"[^\0]{0,100}"),
        "A Unix socket for the Redis protocol, with or without `redis.port`. Only the node's own user can connect. "
        "With `security.certs`, clients also need a password. Empty: none.",
    )
    flush: bool = knob(
        False,
        BOOLEAN,
        "Whether FLUSHDB may empty database 0, and whether FLUSHALL works. Database 0 also holds the keys of native "
        "clients, and both commands delete them.",
    )

    @property
    def number(self) -> int | None:
        """The port to bind: 0 for any free port, or None if it is disabled."""
        return None if self.port == "off" else int(self.port)

    @property
    def is_enabled(self) -> bool:
        return self.number is not None or bool(self.unix_socket)

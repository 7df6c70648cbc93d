"""The parameters of a simulated cluster's client workload."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass

PREFIX = "k"
TIMED = b"t"
TTL_S = 30 * 86_400.0
"""Values with this prefix were written with a TTL, which every copy of the record must keep.

The TTL is TTL_S, except in the expiry profile. Most clocks may be skewed at the same time, but never by that much.
"""


class Operation(enum.StrEnum):
    """The kinds of request that a simulated client sends."""

    GET = "get"
    GET_ENTRY = "get_entry"
    GET_ONE = "get_one"
    """A read at consistency ONE. It may be stale, so the only check is that it returns a value that was written."""
    PUT = "put"
    DELETE = "delete"
    GET_MANY = "get_many"
    PUT_MANY = "put_many"
    DELETE_MANY = "delete_many"
    SCAN = "scan"


@dataclass(frozen=True, slots=True)
class Locking:
    """The parameters of a simulated workload in which clients compete for distributed locks.

    Attributes:
        contenders, tasks: number of hosts, and of competing tasks on each.
        locks: number of locks. Each protects one key.
        lease_s: the lease of every acquisition.
        wait_s: the longest wait for a lock.
        hold_s: mean time before each write of a holder.
        think_s: mean time between two acquisitions of a task.
        timeout_s: the deadline of reads and writes.
    """

    contenders: int
    tasks: int
    locks: int
    lease_s: float
    wait_s: float
    hold_s: float
    think_s: float
    timeout_s: float

    @property
    def hosts(self) -> list[str]:
        return [f"l{number}" for number in range(1, self.contenders + 1)]

    @property
    def names(self) -> list[str]:
        return [f"lock:{number}" for number in range(self.locks)]

    @staticmethod
    def resource_of(name: str) -> str:
        """The key that a lock protects."""
        return f"under {name}"


@dataclass(frozen=True, slots=True)
class Workload:
    """The workload of a cluster's clients.

    Attributes:
        clients, workers: number of client hosts, and of workers on each.
        keys: number of keys. Fewer keys mean more contention.
        weights: the relative frequency of each operation.
        think_s: mean time between a worker's calls.
        timeout_s: the timeout of each call.
        batch_max: maximum number of keys in a batch.
        page_size: page size of scans.
        all_share: fraction of reads and writes at consistency ALL.
        registers, counters, sets: the number of keys updated through Paxos: by conditional writes, increments and set
            updates.
        deciders: the number of workers on each client host that use the Paxos keys.
        fresh_s: how long the keys for conditional writes are used before new ones replace them; 0 to never replace
            them.
        locking: the lock workload of additional clients, if any.
        ttl_s: the TTL that half of the values get.
        large: whether some values are so large that clients read them from one replica, and only headers from the rest.
    """

    clients: int
    workers: int
    keys: int
    weights: Mapping[Operation, float]
    think_s: float
    timeout_s: float
    batch_max: int = 2
    page_size: int = 1000
    all_share: float = 0.0
    registers: int = 0
    counters: int = 0
    deciders: int = 1
    fresh_s: float = 0.0
    sets: int = 0
    locking: Locking | None = None
    ttl_s: float = TTL_S
    large: bool = False

    @property
    def names(self) -> list[str]:
        return [f"{PREFIX}{number:02d}" for number in range(self.keys)]

    @property
    def register_names(self) -> list[str]:
        """Returns the names of the keys used for conditional writes, without the suffix that changes every `fresh_s`
        seconds."""
        return [f"register:{number}" for number in range(self.registers)]

    @property
    def counter_names(self) -> list[str]:
        return [f"counter:{number}" for number in range(self.counters)]

    @property
    def set_names(self) -> list[str]:
        return [f"set:{number}" for number in range(self.sets)]

    @property
    def decides(self) -> bool:
        """Whether the workload includes operations that go through Paxos: conditional writes, counters or sets."""
        return bool(self.registers or self.counters or self.sets)

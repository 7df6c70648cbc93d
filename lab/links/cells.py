"""The cells of the matrix, and the physical limits of each.

A cell's *floor* is the time that one call of every caller must take: the least bytes over the narrowest link, plus the
least round trips and syncs. Clients keep the default timeout if the floor is at most 1 s, not counting the time on the
caller's own link, during which a timeout pauses. Otherwise they get three times the floor. So no failure is overload.
"""

from __future__ import annotations

import itertools
import math
import zlib
from collections.abc import Iterator
from typing import NamedTuple

from agi.core.dht.types import VALUE_BYTES_MAX

MBIT = 1e6 / 8
GBIT = 1e9 / 8
REPLICAS = 3
BATCH_KEYS = 4
LOCAL_TRIP_S = 0.0014


class Site(NamedTuple):
    """A network and its disks. Rates are in bytes per second.

    Attributes:
        region_rate: the rate into and out of each of three regions, or 0 if there are none. Clients are in the first.
    """

    node_rate: float = 10 * GBIT
    client_rate: float = 10 * GBIT
    client_trip_s: float = 0.0
    region_rate: float = 0.0
    region_trip_s: float = 0.0
    sync_s: float = 0.001


class LeastWork(NamedTuple):
    """The least that a call needs: values written and read, round trips and syncs."""

    writes: int
    reads: int
    trips: int
    syncs: int


SITES = {
    "rack": Site(),
    "gigabit": Site(GBIT, GBIT),
    "remote": Site(client_rate=100 * MBIT, client_trip_s=0.02),
    "regions": Site(GBIT, GBIT, region_rate=100 * MBIT, region_trip_s=0.04),
    "sync50": Site(sync_s=0.05),
    "sync400": Site(sync_s=0.4),
}
CALLS = {
    "put": LeastWork(1, 0, 1, 1),
    "get": LeastWork(0, 1, 1, 0),
    "put_ttl": LeastWork(1, 0, 1, 1),
    "put_if": LeastWork(1, 0, 2, 1),
    "update": LeastWork(1, 1, 3, 1),
    "put_many": LeastWork(BATCH_KEYS, 0, 1, 1),
    "get_many": LeastWork(0, BATCH_KEYS, 1, 0),
    "scan": LeastWork(0, BATCH_KEYS, 1, 0),
    "transact": LeastWork(1, 1, 3, 1),
    "queue": LeastWork(1, 1, 3, 2),
    "watch": LeastWork(0, 1, 2, 1),
    "wait_for": LeastWork(0, 1, 2, 1),
    "all_gather": LeastWork(0, 1, 2, 1),
}
BROADCASTS = ("watch", "wait_for", "all_gather")
SIZES = {"100B": 100, "64KiB": 65536, "1MB": 10**6, "8MB": 8 * 10**6, "10MB": 10**7}
CALLERS = {"one": 1, "shared16": 16, "many32": 32, "hot32": 32}
"""One caller; 16 that share a client; 32 clients with a key each; and 32 clients with one key."""
NODES = (3, 8)


class Limits(NamedTuple):
    """The least cost of one call of every caller, and the clients' timeout, or None for the default."""

    written_bytes: int
    read_bytes: int
    floor_s: float
    timeout_s: int | None

    @property
    def total_bytes(self) -> int:
        return REPLICAS * self.written_bytes + self.read_bytes


class Cell(NamedTuple):
    call: str
    size: str
    site: str
    callers: str
    nodes: int

    @classmethod
    def parse(cls, name: str) -> Cell:
        """Reads a name such as `put/8MB/regions/one/3`. Raises ValueError."""
        call, size, site, callers, nodes = name.split("/")
        for part, known in ((call, CALLS), (size, SIZES), (site, SITES), (callers, CALLERS)):
            if part not in known:
                raise ValueError(f"must be one of {', '.join(known)}; got {part}")
        return cls(call, size, site, callers, int(nodes))

    def __str__(self) -> str:
        return "/".join(map(str, self))

    @property
    def clients(self) -> int:
        return 1 if self.callers == "shared16" else CALLERS[self.callers]

    @property
    def takes_turns(self) -> bool:
        return self.callers == "hot32" and self.call in ("update", "transact")

    @property
    def outlasts_default_timeout(self) -> bool:
        """The only expected failure: concurrent two-phase commits on the slowest disks (docs/transactions.md).

        The floor counts one sync. These commits take three rounds, and each may first wait for an earlier sync.
        """
        is_concurrent = self.callers in ("shared16", "many32")
        has_two_phases = self.nodes > REPLICAS or self.size == "1MB"
        return self.call == "transact" and self.site == "sync400" and is_concurrent and has_two_phases

    def limits(self) -> Limits:
        least = CALLS[self.call]
        site = SITES[self.site]
        size = SIZES[self.size]
        count = CALLERS[self.callers]
        written = count * size * least.writes + size * (self.call in BROADCASTS)
        read = count * size * least.reads

        keys = 1 if self.callers == "hot32" and self.call != "all_gather" else count
        keys *= max(least.writes, least.reads) * (10 if size > VALUE_BYTES_MAX else 1)  # Those have chunks.
        busiest_node_bytes = max(REPLICAS * written, read) / min(self.nodes, REPLICAS * keys)
        shared_s = busiest_node_bytes / site.node_rate
        if site.region_rate:
            shared_s = max(shared_s, written / site.region_rate)

        own_s = max(count * size * least.writes, read) / self.clients / site.client_rate
        is_read_modify_write = bool(least.writes and least.reads)
        if self.call == "queue":
            own_s = max(own_s, read / site.node_rate)
        elif is_read_modify_write and count == self.clients:
            own_s *= 2  # The write follows the read.

        fixed_s = least.trips * max(LOCAL_TRIP_S, site.region_trip_s) + least.syncs * site.sync_s
        fixed_s += (1 + is_read_modify_write) * site.client_trip_s
        floor_s = max(own_s, shared_s) + fixed_s
        if self.takes_turns:
            floor_s = max(floor_s, count * (own_s + fixed_s))
            shared_s = floor_s
        timeout_s = None if shared_s + fixed_s <= 1 else min(600, math.ceil(3 * floor_s))
        return Limits(written, read, floor_s, timeout_s)

    @property
    def is_possible(self) -> bool:
        if self.call in BROADCASTS and self.callers not in ("one", "hot32"):
            return False
        if self.call == "all_gather" and self.callers != "hot32":
            return False
        if self.callers == "hot32" and self.call in ("put_if", "queue", "put_many"):
            return False
        if self.size == "10MB" and self.call in ("queue", "transact", "watch"):
            return False
        if self.size == "8MB" and self.call == "transact":  # A transaction writes at most 4 MiB.
            return False
        limits = self.limits()
        return limits.written_bytes + limits.read_bytes <= (64e6 if self.takes_turns else 340e6)  # For the memory.

    @property
    def is_standard(self) -> bool:
        """Every call and site with one caller and 8 MB, the hard cases, and a fixed sample of the rest in which costly
        cells are rarer."""
        if (self.size, self.callers, self.nodes) == ("8MB", "one", 3) and self.site != "sync50":
            return True
        if str(self) in _HARD:
            return True
        one_in = 7
        if self.limits().total_bytes > 150e6:
            one_in = 23
        elif self.clients > 1:
            one_in = 11
        return zlib.crc32(str(self).encode()) % one_in == 0


_HARD = {
    *(f"{call}/{size}/gigabit/hot32/8" for call in ("get", "wait_for") for size in ("8MB", "10MB")),
    *(f"{call}/remote/shared16/3" for call in ("put_ttl/8MB", "update/8MB", "transact/1MB")),
    *(f"{call}/100B/sync400/one/3" for call in ("put_if", "update", "transact")),
}


def all_cells() -> Iterator[Cell]:
    cells = itertools.starmap(Cell, itertools.product(CALLS, SIZES, SITES, CALLERS, NODES))
    return (cell for cell in cells if cell.is_possible)

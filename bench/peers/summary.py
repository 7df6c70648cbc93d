"""Writes the comparison into the documentation: the README's headline, our own throughput, and the table of peers."""

from __future__ import annotations

import operator
import re
from collections.abc import Iterable
from pathlib import Path
from statistics import median

from bench import pages
from bench.peers import plots
from bench.peers.cells import Cell
from bench.peers.loads import SMALL
from bench.peers.ratios import COLUMNS
from bench.peers.report import MIXED, NONE
from bench.peers.results import Named, Results, values

CELLS = (
    *(Cell("a", SMALL, callers) for callers in plots.CALLERS),
    *(Cell(load, SMALL, 1) for load in ("batch_put", "batch_get")),
)
OURS = {
    "ours-group": "fsync before every acknowledgement",
    "ours-interval": "fsync every 100 ms",
    "ours-memory": "in memory",
}
PEERS = {
    "tarantool-fsync": "Tarantool with fsync",
    "redis-cluster-glide-always": "Redis Cluster with fsync, valkey-glide",
    "redis-cluster-pipelined-always": "Redis Cluster with fsync, pipelined redis-py",
    "etcd": "etcd, aetcd",
    "etcd-rust": "etcd, etcd-client-py",
    "tarantool-write": "Tarantool",
    "redis-cluster-glide-everysec": "Redis Cluster, valkey-glide",
    "redis-cluster-pipelined-everysec": "Redis Cluster, pipelined redis-py",
    "redis-cluster-everysec": "Redis Cluster, redis-py",
    "redis-cluster-wait-pipelined-everysec": "Redis Cluster with WAIT 1, pipelined redis-py",
    "nats": "NATS JetStream KV",
}
"""The peers that the documentation shows, with their titles there."""
STORES = {
    "etcd": ("etcd", "etcd-rust"),
    "Redis Cluster": ("redis-cluster-glide-always", "redis-cluster-pipelined-always"),
    "Tarantool": ("tarantool-fsync",),
}
"""The stores in the README, each with its peers: one for every client. All of them sync before they acknowledge."""
CALLERS = [pages.callers(count) for count in plots.CALLERS]


def write(results: Results, root: Path) -> None:
    """Writes the blocks and the plot. Raises ValueError if a round is missing, because the headline could then
    compare us with a client or a store that is not the fastest."""
    missing = [name for name in (*OURS, *PEERS) if not _is_complete(results, name)]
    if missing:
        raise ValueError(f"the documentation needs every round of every store; got too few of {', '.join(missing)}")
    (plot,) = plots.write(results, dict.fromkeys(OURS, "this store") | PEERS, root / pages.PLOTS)
    pages.write(root, "headline", _headline(results), results.provenance)
    pages.write(root, "throughput", _throughput(results), results.provenance)
    pages.write(root, "peers", _peers(results), results.provenance, ("Throughput by number of callers", plot))


def _is_complete(results: Results, name: str) -> bool:
    peer = results.peers.get(name)
    return peer is not None and all(len(peer.cells.get(cell, ())) == results.rounds for cell in MIXED)


def _median(peer: Named, cell: str, field: str = "ops_per_s") -> str:
    found = values(peer, cell, field)
    return pages.two_digits(median(found)) if found else NONE


def _with_range(found: list[float]) -> str:
    return pages.with_range(found) if found else NONE


def _ratios(results: Results, name: str, cell: str) -> list[float]:
    """Returns our throughput divided by the peer's in each round, or an empty list if their rounds differ."""
    peer = results.peers[name]
    ours = values(results.peers[peer.against], cell, "ops_per_s")
    theirs = values(peer, cell, "ops_per_s")
    return list(map(operator.truediv, ours, theirs)) if len(ours) == len(theirs) else []


def _relative(results: Results, names: Iterable[str], cell: str) -> str:
    """Returns the median ratio to the fastest of these peers."""
    return pages.two_digits(min(median(_ratios(results, name, cell)) for name in names))


def _minor_version(results: Results, name: str) -> str:
    """Returns the version of a peer's server, such as "3.4", or an empty string if it is unknown."""
    found = re.search(r"(?:-server|tarantool) (?:\d+:)?(\d+\.\d+)", ", ".join(results.peers[name].versions))
    return found[1] if found else ""


def _headline(results: Results) -> str:
    rows = [["operations per second", *(_median(results.peers["ours-group"], cell) for cell in MIXED)]]
    for store, names in STORES.items():
        title = f"relative to {store} {_minor_version(results, names[0])}".rstrip()
        rows.append([title, *(_relative(results, names, cell) for cell in MIXED)])
    return pages.table(["", *CALLERS], rows)


def _throughput(results: Results) -> str:
    rows = []
    for name, title in OURS.items():
        ours = results.peers[name]
        latency = " / ".join(_median(ours, MIXED[1], field) for field in ("p50_ms", "p99_ms"))
        rows.append([title, *(_with_range(values(ours, cell, "ops_per_s")) for cell in COLUMNS), latency])
    return pages.table(["operations per second", *COLUMNS.values(), "p50 / p99 at 32 callers, ms"], rows)


def _peers(results: Results) -> str:
    parts = []
    for ours in plots.CLASSES:
        rows = [["this store", *["1"] * len(COLUMNS), _cpu(results.peers[ours])]]
        for name, title in PEERS.items():
            peer = results.peers[name]
            if peer.against == ours:
                cells = [_with_range(_ratios(results, name, cell)) for cell in COLUMNS]
                rows.append([title, *cells, _cpu(peer)])
        head = ["store and client", *COLUMNS.values(), "CPU us, servers + client"]
        parts += [f"**Our nodes {OURS[ours]}:**\n", pages.table(head, rows)]
    versions = sorted({version for name in PEERS for version in results.peers[name].versions})
    parts.append(
        f"From {results.rounds} rounds of {results.seconds:g} s over {results.keys:,} keys, with {', '.join(versions)}."
    )
    return "\n".join(parts)


def _cpu(peer: Named) -> str:
    return " + ".join(_median(peer, MIXED[1], field) for field in ("server_cpu_us", "client_cpu_us"))

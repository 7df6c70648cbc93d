"""Writes the comparison into the documentation: the README's headline, our own throughput, and the table of peers."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from statistics import median

from bench import pages
from bench.peers import plots
from bench.peers.cells import Cell
from bench.peers.loads import SMALL
from bench.peers.ratios import COLUMNS, fastest, ratios
from bench.peers.report import MIXED, NONE
from bench.peers.results import Named, Results, values
from bench.peers.stats import ratio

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
    """Writes the blocks and the plot. Raises ValueError if a result is missing, because without it the headline could
    compare us with a client or a store that is not the fastest."""
    missing = [
        name
        for name in (*OURS, *PEERS)
        if name not in results.peers or not all(results.peers[name].cells.get(cell) for cell in MIXED)
    ]
    if missing:
        raise ValueError(f"the documentation needs results of every store; got none or too few of {', '.join(missing)}")
    (plot,) = plots.write(results, dict.fromkeys(OURS, "this store") | PEERS, root / pages.PLOTS)
    pages.write(root, "headline", _headline(results), results.provenance)
    pages.write(root, "throughput", _throughput(results), results.provenance)
    pages.write(root, "peers", _peers(results), results.provenance, ("Throughput by number of callers", plot))


def _median(peer: Named, cell: str, field: str = "ops_per_s") -> str:
    found = values(peer, cell, field)
    return pages.rounded(median(found)) if found else NONE


def _promise(peer: Named) -> str:
    return f"{peer.guarantee} ({peer.durability})"


def _relative(results: Results, names: Iterable[str], cell: str) -> str:
    """Returns our throughput with fsync, divided by that of the fastest of these peers."""
    ours = values(results.peers["ours-group"], cell, "ops_per_s")
    found = [each for name in names if (each := ratio(ours, values(results.peers[name], cell, "ops_per_s")))]
    return f"{min(found):.2f}" if found else NONE


def _headline(results: Results) -> str:
    rows = [["operations per second", *(_median(results.peers["ours-group"], cell) for cell in MIXED)]]
    for store, names in STORES.items():
        rows.append([f"relative to {store}", *(_relative(results, names, cell) for cell in MIXED)])
    deferred = [found[1] for cell in MIXED if (found := fastest(results, "ours-interval", cell))]
    return (
        pages.table(["", *CALLERS], rows)
        + "\nA ratio below 1 means that the other store is faster. With an fsync only every 100 ms, throughput is"
        + f" {min(deferred):.2f} to {max(deferred):.2f}\ntimes that of the fastest store that also puts off syncing."
    )


def _throughput(results: Results) -> str:
    rows = []
    for name, title in OURS.items():
        ours = results.peers[name]
        latency = " / ".join(_median(ours, MIXED[1], field) for field in ("p50_ms", "p99_ms"))
        rows.append([title, *(_median(ours, cell) for cell in COLUMNS), latency])
    return pages.table(["operations per second", *COLUMNS.values(), "p50 / p99 at 32 callers, ms"], rows)


def _peers(results: Results) -> str:
    parts = []
    for ours in plots.CLASSES:
        rows = [["this store", *["1"] * len(COLUMNS), _cpu(results.peers[ours]), _promise(results.peers[ours])]]
        for name, title in PEERS.items():
            peer = results.peers[name]
            if peer.against == ours:
                cells = [NONE if each is None else f"{each:.2f}" for each in ratios(results, name)]
                rows.append([title, *cells, _cpu(peer), _promise(peer)])
        head = ["store and client", *COLUMNS.values(), "CPU us, servers + client", "what it promises"]
        parts += [f"**Our nodes {OURS[ours]}:**\n", pages.table(head, rows)]
    rounds = sorted({len(results.peers[name].cells[MIXED[0]]) for name in (*OURS, *PEERS)})
    versions = sorted({version for name in PEERS for version in results.peers[name].versions})
    parts.append(
        f"Medians of {' or '.join(map(str, rounds))} rounds of {results.seconds:g} s over {results.keys:,} keys,"
        f" with {', '.join(versions)}."
    )
    return "\n".join(parts)


def _cpu(peer: Named) -> str:
    return " + ".join(_median(peer, MIXED[1], field) for field in ("server_cpu_us", "client_cpu_us"))

"""Generates the summary tables in README.md and docs/benchmarks.md from the full results page.

`make bench-peers DOCS=docs/benchmarks/results.md` does this after a run. To do it separately, run `python -m
bench.peers.summary`.
"""

from __future__ import annotations

from pathlib import Path

from bench.machine import MEASURED
from bench.peers import report

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "docs/benchmarks/results.md"
MIXED, RATIOS = "### Workload a, half reads, 100 B", "### Our throughput relative to each peer"
STORES = {
    "ours, memory": "memory",
    "ours, interval": "RocksDB, fsync every 100 ms (`wal_sync: interval`)",
    "ours, group": "RocksDB, fsync before every answer (`wal_sync: group`)",
}
HEADLINE = {
    "ours, memory": "in memory, 256 callers",
    "ours, group": "fsync before every acknowledgement, 256 callers",
}
ETCD = "etcd (aetcd)"
PEERS = {
    "Redis Cluster 3+3, everysec": "Redis Cluster 3+3, redis-py",
    "Redis Cluster 3+3, pipelined, everysec": "Redis Cluster 3+3, redis-py with pipelines",
    "Redis Cluster 3+3, glide, everysec": "Redis Cluster 3+3, valkey-glide",
    "Redis Cluster 3+3, WAIT 1, everysec": "Redis Cluster 3+3 with WAIT 1, redis-py",
    "Redis Cluster 3+3, WAIT 1, pipelined, everysec": "Redis Cluster 3+3 with WAIT 1, redis-py with pipelines",
    "Tarantool 1+2, write": "Tarantool with two replicas, asynctnt",
    "etcd (aetcd)": "etcd, aetcd",
    "NATS JetStream KV": "NATS JetStream KV, nats-py",
    "ZooKeeper (threads)": "ZooKeeper, kazoo",
}


def section(page: str, heading: str) -> str:
    """Returns the text below a heading, or an empty string if the run did not produce it."""
    return page.partition(f"\n{heading}\n\n")[2].partition("\n### ")[0]


def rows(page: str, heading: str) -> dict[str, list[str]]:
    """Returns the cells of the table below a heading, by the first cell of each row."""
    lines = [line.strip("| ").split(" | ") for line in section(page, heading).splitlines() if line.startswith("| ")]
    return {name: [cell.strip("*") for cell in cells] for name, *cells in lines}


def summaries(page: str) -> dict[str, str]:
    """Returns the tables for each page, by its path."""
    mixed, about, cpu = rows(page, MIXED), rows(page, "### What is compared"), rows(page, report.CPU)
    compared = {pair.partition(" / ")[2]: cells for pair, cells in rows(page, RATIOS).items()}
    speed = [
        [name, *map(_rounded, mixed[key][:3]), f"{mixed[key][3]} ms"] for key, name in STORES.items() if key in mixed
    ]
    peers = [
        [name, *map(_ratio, compared[key]), "; ".join(about[key][:2])] for key, name in PEERS.items() if key in compared
    ]
    costs = [[name, *cpu[key]] for key, name in ({key: key for key in STORES} | PEERS).items() if key in cpu]
    headline = [
        [name, f"{_rounded(mixed[key][2])} operations per second"] for key, name in HEADLINE.items() if key in mixed
    ]
    if ETCD in compared:
        low, *_, high = sorted(compared[ETCD][:3], key=float)
        times = f"{_ratio(low)} to {_ratio(high)} times its throughput"
        headline.append(["compared with etcd at equal durability, 1 to 256 callers", times])
    callers = ["1 caller", "32 callers", "256 callers"]
    measured = "".join(f"{line}\n" for line in page.splitlines() if line.startswith(MEASURED))
    fastest = section(page, report.FASTEST)
    parts = {
        "README.md": [fastest, report.table(["", "result"], headline), measured],
        "docs/benchmarks.md": [
            measured,
            report.table(["store", *callers, "p50 / p99 at 32 callers"], speed),
            "## Compared with other stores\n",
            fastest,
            "Each value is our throughput divided by the peer's, in the same run and with the closest durability.\n",
            report.table(["peer and client", *callers, "batch put", "batch get", "what the peer promises"], peers),
            report.table(["us of CPU per operation, servers + client", *callers], costs) if costs else "",
        ],
    }
    return {path: "\n".join(filter(None, texts)) for path, texts in parts.items()}


def write(page: str, root: Path = ROOT) -> None:
    """Replaces the generated part of each page. Raises report.NoPlace."""
    for path, text in summaries(page).items():
        report.replace(root / path, text)


def _rounded(cell: str) -> str:
    """Returns the median of a cell with three significant digits."""
    median = float(cell.partition(" ")[0].replace(",", ""))
    return f"{float(f'{median:.3g}'):,.0f}"


def _ratio(cell: str) -> str:
    if cell == report.NONE:
        return cell
    value = float(cell)
    return f"{value:.0f}" if value >= 100 else f"{value:.1f}"


if __name__ == "__main__":
    write(RESULTS.read_text(encoding="utf-8"))

"""Generates the summary tables in README.md and docs/benchmarks.md from the full results page.

`make bench-peers DOCS=docs/benchmarks/results.md` does this after a run. To do it separately, run `python -m
bench.peers.summary`.
"""

from __future__ import annotations

from pathlib import Path

from bench.peers import report

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "docs/benchmarks/results.md"
MIXED, RATIOS = "### Workload a, half reads, 100 B", "### Our throughput relative to each peer"
STORES = {
    "ours, memory": "memory",
    "ours, interval": "RocksDB, fsync every 100 ms (`wal_sync: interval`)",
    "ours, group": "RocksDB, fsync before every answer (`wal_sync: group`)",
}
ETCD = "ours, group / etcd (aetcd)"
PEERS = {
    "ours, interval / Redis Cluster 3+3, everysec": "Redis Cluster 3+3, fsync every second",
    "ours, interval / Redis Cluster 3+3, WAIT 1, everysec": "the same with WAIT 1, which matches our write guarantee",
    ETCD: "etcd",
    "ours, interval / NATS JetStream KV": "NATS JetStream KV",
    "ours, group / ZooKeeper (threads)": "ZooKeeper",
}


def rows(page: str, heading: str) -> dict[str, list[str]]:
    """Returns the cells of the table below a heading, by the first cell of each row."""
    section = page.partition(f"\n{heading}\n")[2].partition("\n### ")[0]
    lines = [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| ")]
    return {name: [cell.strip("*") for cell in cells] for name, *cells in lines}


def summaries(page: str) -> dict[str, str]:
    """Returns the tables for each page, by its path."""
    mixed, compared = rows(page, MIXED), rows(page, RATIOS)
    speed = [[name, *map(_rounded, mixed[key][:3]), f"{mixed[key][3]} ms"] for key, name in STORES.items()]
    peers = [[name, *map(_ratio, compared[key])] for key, name in PEERS.items() if key in compared]
    headline = [
        ["in memory, 256 callers", f"{speed[0][3]} operations per second"],
        ["fsync before every acknowledgement, 256 callers", f"{speed[2][3]} operations per second"],
    ]
    if ETCD in compared:
        low, *_, high = sorted(compared[ETCD][:3], key=float)
        times = f"{_ratio(low)} to {_ratio(high)} times its throughput"
        headline.append(["compared with etcd at equal durability, 1 to 256 callers", times])
    callers = ["1 caller", "32 callers", "256 callers"]
    return {
        "README.md": report.table(["", "result"], headline),
        "docs/benchmarks.md": report.table(["store", *callers, "p50 / p99 at 32 callers"], speed)
        + "\n## Compared with other stores\n\nEach value is our throughput divided by the peer's, in the"
        " same run and with equal"
        " durability. Below 1 the peer is\nfaster.\n\n"
        + report.table(["peer", *callers, "batch put", "batch get"], peers),
    }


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

"""Formats a run as Markdown tables.

Each result is the median over the rounds, with the range in brackets. A dash marks a missing result, and the reasons
follow the tables.
"""

from __future__ import annotations

from collections.abc import Sequence

from bench.pages import table
from bench.peers import bare
from bench.peers.loads import SHARES, SMALL
from bench.peers.ratios import COLUMNS, fastest, ratios, wins
from bench.peers.results import Named, Results, values
from bench.peers.stats import number, ratio, spread

NONE = "-"
COST_CELL = f"a/{SMALL}/32"
MIXED = tuple(f"a/{SMALL}/{callers}" for callers in (1, 32, 256))
HEADLINE = {"ours-interval": "fsync every 100 ms", "ours-group": "fsync before every acknowledgement"}
FASTEST = "### The fastest peer"
CPU = f"### CPU time per operation, half reads, {SMALL} B"
LOAD_PER_CORE_MAX = 0.2
"""Beyond this load a report says that it cannot be trusted."""
CELLS_NAMED_MAX = 3
"""If a peer lacks more cells than this for one reason, the report has only their number."""
OF_ONE_CALL = {
    "put": "put",
    "cas": "compare-and-set",
    "lock": "lock acquire and release",
    "batch_put": "batch put of 1,000",
    "batch_get": "batch get of 1,000",
    "scan": "prefix scan of 1,000",
}
LOADS = {"a": "Workload a, half reads", "b": "Workload b, 95 % reads", "c": "Workload c, reads only"}


def text(results: Results) -> str:
    """Returns the whole report."""
    parts = [_head(results), _fastest(results), _peers(results), _cpu(results), *_workloads(results), _others(results)]
    parts += [_ratios(results), _wins(results), _ceiling(results), _bounds(results), _absent(results)]
    return "\n".join(part for part in parts if part)


def cell_name(cell: str) -> str:
    """Returns the name of a cell like `a/100/32` in words."""
    load, size, callers = cell.split("/")
    what = OF_ONE_CALL.get(load, f"workload {load}")
    many = f"{callers} callers" if callers != "1" else "1 caller"
    return f"{what}, {many}" if size == str(SMALL) else f"{what}, {_size(size)}, {many}"


def _size(value_bytes: str) -> str:
    count = int(value_bytes)
    return f"{count // 1024} KiB" if count % 1024 == 0 else f"{count} B"


def _head(results: Results) -> str:
    return (
        f"{results.provenance}\n\n`{results.command}`: up to {results.rounds} rounds, {results.seconds:g} s a cell,"
        f" {results.keys:,} keys of each size (fewer of 64 KiB), {results.took_s / 60:.0f} minutes in all.\n"
        + _warning(results)
    )


def _fastest(results: Results) -> str:
    """Returns the headline: our throughput relative to the fastest replicated peer, and what that peer promises."""
    rows = []
    named = {}
    for ours, durability in HEADLINE.items():
        found = [fastest(results, ours, cell) for cell in MIXED] if ours in results.peers else []
        if any(found):
            rows.append([durability, *(f"{each[1]:.2f} ({each[0].title})" if each else NONE for each in found)])
            named.update({each[0].title: each[0] for each in found if each})
    if not rows:
        return ""
    return (
        f"{FASTEST}\n\nOur throughput divided by that of the fastest replicated peer. Below 1 the peer is faster.\n\n"
        + table(["our durability", *map(_callers, MIXED)], rows)
        + "\nWe acknowledge a write once two of three replicas have it. These peers promise:\n\n"
        + "".join(f"- {title}: {peer.guarantee} ({peer.durability}).\n" for title, peer in named.items())
    )


def _cpu(results: Results) -> str:
    rows = [
        [peer.title, *(_both(peer, cell, "server_cpu_us", "client_cpu_us", " + ") for cell in MIXED)]
        for peer in results.peers.values()
        if any(peer.cells.get(cell) for cell in MIXED)
    ]
    return f"{CPU}\n\n" + table(["us, servers + client", *map(_callers, MIXED)], rows) if rows else ""


def _warning(results: Results) -> str:
    if results.load_per_core <= LOAD_PER_CORE_MAX:
        return ""
    return (
        f"\n**Provisional**: the processors were not idle before the run ({results.load_per_core:.1f} a core). Where"
        " other programs used them later too, small differences are noise.\n"
    )


def _peers(results: Results) -> str:
    rows = [
        [peer.title, peer.guarantee, peer.durability, ", ".join(peer.versions) or NONE, peer.note or NONE]
        for peer in results.peers.values()
    ]
    return (
        "### What is compared\n\n" + table(["", "guarantee", "durability", "versions", "notes"], rows) if rows else ""
    )


def _figures(peer: Named, cell: str, field: str) -> str:
    found = spread(values(peer, cell, field))
    return NONE if found is None else str(found)


def _median(peer: Named, cell: str, field: str) -> str:
    found = spread(values(peer, cell, field))
    return NONE if found is None else number(found.median)


def _best(results: Results, cell: str) -> Named | None:
    """Returns the peer with the most operations per second."""
    spreads = [(spread(values(peer, cell, "ops_per_s")), peer) for peer in results.peers.values()]
    known = [(found.median, peer) for found, peer in spreads if found is not None]
    return max(known, key=lambda each: each[0])[1] if known else None


def _ops(results: Results, cells: Sequence[str], peer: Named) -> list[str]:
    """Returns a peer's row, with the best result of each column in bold."""
    return [
        f"**{_figures(peer, cell, 'ops_per_s')}**"
        if _best(results, cell) is peer
        else _figures(peer, cell, "ops_per_s")
        for cell in cells
    ]


def _workloads(results: Results) -> list[str]:
    parts = []
    sizes = sorted({cell.split("/")[1] for cell in results.cells}, key=int)
    for load, name in LOADS.items():
        for size in sizes:
            cells = [cell for cell in results.cells if cell.startswith(f"{load}/{size}/")]
            if not cells:
                continue
            head = ["operations per second", *(_callers(cell) for cell in cells)]
            costly = COST_CELL in cells
            if costly:
                head += ["p50 / p99 ms at 32", "MiB, servers + client"]
            rows = []
            for peer in results.peers.values():
                if any(peer.cells.get(cell) for cell in cells):
                    row = [peer.title, *_ops(results, cells, peer)]
                    rows.append([*row, *_cost(peer)] if costly else row)
            if rows:
                parts.append(f"### {name}, {_size(size)}\n\n" + table(head, rows))
    return parts


def _callers(cell: str) -> str:
    callers = cell.rpartition("/")[2]
    return f"{callers} callers" if callers != "1" else "1 caller"


def _both(peer: Named, cell: str, first: str, second: str, join: str) -> str:
    return f"{_median(peer, cell, first)}{join}{_median(peer, cell, second)}" if peer.cells.get(cell) else NONE


def _cost(peer: Named) -> list[str]:
    return [
        _both(peer, COST_CELL, "p50_ms", "p99_ms", " / "),
        _both(peer, COST_CELL, "server_rss_mib", "client_rss_mib", " + "),
    ]


def _others(results: Results) -> str:
    """Returns the tables of all other workloads, which are not from YCSB."""
    cells = [cell for cell in results.cells if cell.split("/")[0] not in LOADS]
    if not cells:
        return ""
    parts = []
    for load, name in OF_ONE_CALL.items():
        own = [cell for cell in cells if cell.startswith(f"{load}/")]
        if not own:
            continue
        what = "operations" if load in SHARES or load in ("cas", "lock") else "keys"
        head = [f"{what} a second", *(_callers(cell) for cell in own), f"p50 / p99 ms, {_callers(own[0])}"]
        rows = [
            [
                peer.title,
                *_ops(results, own, peer),
                f"{_median(peer, own[0], 'p50_ms')} / {_median(peer, own[0], 'p99_ms')}",
            ]
            for peer in results.peers.values()
            if any(peer.cells.get(cell) for cell in own)
        ]
        if rows:
            parts.append(f"### {name[0].upper()}{name[1:]}, {SMALL} B\n\n" + table(head, rows))
    return "\n".join(parts)


def _ratios(results: Results) -> str:
    rows = []
    for name, peer in results.peers.items():
        if name == peer.against or peer.against not in results.peers:
            continue
        ours = results.peers[peer.against]
        rows.append(
            [
                f"{ours.title} / {peer.title}",
                *(NONE if each is None else f"{each:.2f}" for each in ratios(results, name)),
            ]
        )
    if not rows:
        return ""
    return (
        "### Our throughput relative to each peer\n\nMedians of workload a and of batches. Below 1 the"
        " peer is faster.\n\n" + table(["", *COLUMNS.values()], rows)
    )


def _wins(results: Results) -> str:
    lines = []
    for name, peer in results.peers.items():
        if found := wins(results, name):
            each = "; ".join(f"{cell_name(cell)} ({value:.2f})" for cell, value in found.items())
            lines.append(f"- {peer.title} against {results.peers[peer.against].title}: {each}\n")
    if not lines:
        return ""
    return "### Where a peer is faster\n\nOur throughput divided by the peer's is in brackets.\n\n" + "".join(lines)


def _ceiling(results: Results) -> str:
    """Compares etcd's reads with the smallest call of its client's library."""
    bound = results.peers.get("grpc-aio")
    peer = results.peers.get("etcd")
    cells = [cell for cell in results.cells if bound is not None and bound.cells.get(cell)]
    if bound is None or not cells:
        return ""
    rows = [[bound.title, *_row(bound, cells)]]
    if peer is not None:
        rows.append([f"{peer.title}, workload c", *_row(peer, cells)])
    return (
        "### The ceiling of grpc.aio\n\nNo client that is made of grpc.aio does more calls per second"
        " than this from one"
        " process.\n\n" + table(["calls per second", *(_callers(cell) for cell in cells)], rows)
    )


def _row(peer: Named, cells: Sequence[str]) -> list[str]:
    return [_figures(peer, cell, "ops_per_s") for cell in cells]


def _bounds(results: Results) -> str:
    """Compares our results with the bare loop's."""
    rows = []
    for store, name in bare.STORES.items():
        ours = results.peers.get(name)
        theirs = results.bare.get(store)
        if ours is None or not theirs:
            continue
        row = [f"{ours.title} / bare loop on {store}"]
        for section, cell in bare.SECTIONS.items():
            value = ratio(values(ours, cell, "ops_per_s"), theirs.get(section, []))
            row.append(NONE if value is None else f"{value:.2f} ({spread(theirs[section])})")
        rows.append(row)
    if not rows:
        return ""
    heads = [COLUMNS[cell] for cell in bare.SECTIONS.values()]
    return "### Our throughput relative to the bare loop\n\nThe bare loop's own results are in brackets.\n\n" + table(
        ["", *heads], rows
    )


def _absent(results: Results) -> str:
    """Lists the missing results, with the reasons."""
    lines = [f"- {name}: {why}\n" for name, why in results.skipped.items()]
    for name, errors in results.failed.items():
        lines.append(f"- {name}: {'; '.join(dict.fromkeys(errors))}\n")
    for peer in results.peers.values():
        reasons: dict[str, list[str]] = {}
        for cell, why in peer.lacks.items():
            reasons.setdefault(why, []).append(cell_name(cell))
        for why, cells in reasons.items():
            which = f"{len(cells)} cells" if len(cells) > CELLS_NAMED_MAX else "; ".join(cells)
            lines.append(f"- {peer.title}: not {which}: {why}\n")
        wrong: dict[str, int] = {}
        for samples in peer.cells.values():
            for sample in samples:
                for error, count in sample.errors.items():
                    wrong[error] = wrong.get(error, 0) + count
        if wrong:
            lines.append(f"- {peer.title}: calls failed: {', '.join(f'{e} {c:,}' for e, c in wrong.items())}\n")
    return "### What was not measured, or failed\n\n" + "".join(lines) if lines else ""

"""The scalability benchmark: its plan and report, and one small run."""

from __future__ import annotations

import re
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from xml.etree import ElementTree

import pytest
from bench.growth import plots, report, summary
from bench.growth.measure import Sample
from bench.growth.plan import DIMENSIONS, Cell, Data, Site, scope, shortage, sites
from bench.growth.runner import Point, Results, run
from bench.growth.site import Filled, Start

# --- the plan


@pytest.mark.parametrize("quick", [True, False])
def test_one_dimension_varies_at_a_time_around_the_base_point(quick: bool) -> None:
    scoped = scope(quick=quick, keys_max=1_000_000)
    base = scoped.base
    chosen = sites(scoped, DIMENSIONS)
    assert {cell.dimension for site in chosen for cell in site.cells} == DIMENSIONS.keys()
    for site in chosen:
        assert site.factor <= site.nodes
        for cell in site.cells:
            varied = [
                site.nodes != base.nodes or site.factor != base.factor,
                cell.data.keys != base.keys and cell.dimension != "values",  # large ones have fewer
                cell.data.value_bytes != base.value_bytes,
                cell.callers != base.callers and cell.dimension != "nodes-scaled",
            ]
            assert sum(varied) <= 1 or cell.dimension in ("memory", "per-host")
    assert max(scoped.nodes) == 8
    assert max(scoped.factors) == 5
    assert max(scoped.callers) == 1024
    assert (min(scoped.value_bytes), max(scoped.value_bytes)) == (16, 4 << 20)


def test_key_counts_go_up_to_keys_max() -> None:
    assert scope(quick=False, keys_max=10_000_000).keys == (10**4, 10**5, 10**6, 10**7)
    assert scope(quick=False, keys_max=300_000).keys == (10**4, 10**5, 300_000)
    for wrong in (10_000, 20_000_000):
        with pytest.raises(ValueError, match="--keys-max must be between"):
            scope(quick=False, keys_max=wrong)


def test_only_the_selected_dimensions_are_measured() -> None:
    scoped = scope(quick=True, keys_max=100_000)
    assert [site.name for site in sites(scoped, ["callers", "nodes"])] == ["nodes-1", "nodes-3", "nodes-8", "callers"]
    with pytest.raises(ValueError, match="unknown: colours"):
        sites(scoped, ["colours"])


def test_a_disk_that_is_too_small_is_reported_up_front() -> None:
    many = sites(scope(quick=False, keys_max=10_000_000), ["keys"])
    assert shortage(many, 1 << 40) == ""
    assert re.search(r"may need \d+\.\d GB of disk, 5\.0 GB are free: lower --keys-max", shortage(many, 5 * 10**9))
    assert shortage(sites(scope(quick=False, keys_max=10_000_000), ["memory"]), 2 << 30) == ""


def test_keys_have_one_length() -> None:
    assert len({len(data.key(n)) for data in (Data(16, 10), Data(4 << 20, 10)) for n in (0, 9_999_999)}) == 1


def test_working_set_is_spread_evenly_over_all_keys() -> None:
    data = Data(100, 10**6)
    some = Cell("keys-in-use", 10**6, data, 32, used=10**4)
    assert [some.key(n) for n in (0, 1, 9_999)] == [data.key(n) for n in (0, 100, 999_900)]
    every = Cell("keys", 10**6, data, 32)
    assert every.keys == 10**6
    assert every.key(7) == data.key(7)


# --- the report


def _results(put_us: float = 100.0) -> Results:
    """Returns results in all dimensions, with the given put costs for the last two cells."""
    scoped = scope(quick=True, keys_max=100_000)
    dimensions: dict[str, list[Point]] = {}
    for site in sites(scoped, DIMENSIONS):
        for cell in site.cells:
            keys = cell.data.keys
            point = Point(cell.x, site.nodes, site.factor, cell.data.value_bytes, cell.callers, keys, keys)
            point.rss_bytes = [90_000_000 + 10 * cell.data.keys]
            point.filled = [Filled(2.0, 10_000, 80_000_000)]
            if cell.dimension != "memory":
                last = cell.dimension == "keys" and cell.x == 100_000
                point.get = [_sample(20.0), _sample(21.0)]
                point.put = [_sample(put_us if last else 100.0), _sample(put_us if last else 101.0)]
                point.disk_bytes = [300 * cell.data.keys]
                point.starts = [Start(1.0, 1.5, 1.0 + cell.data.keys / 50_000)]
                point.killed = [Start(1.0, 1.5)]
            dimensions.setdefault(cell.dimension, []).append(point)
    base = scoped.base
    return Results(
        "Measured with version 1.2.3 on 2026-01-01: 2 x a processor; 4 GiB of memory.",
        "python -m bench growth",
        0.5,
        True,
        0.4,
        base.nodes,
        base.factor,
        base.value_bytes,
        base.callers,
        base.keys,
        2,
        60.0,
        {name: dimensions[name] for name in DIMENSIONS},
    )


def _sample(cpu_us: float) -> Sample:
    return Sample(0.4, 1000, 2500.0, 1.0, 2.0, cpu_us - 5, 5.0, {"Overloaded": 3})


def test_report_has_a_table_for_every_dimension() -> None:
    sound = report.text(_results())
    assert sound.count("### ") == len(DIMENSIONS)
    assert "6 Overloaded" not in sound
    assert "12 Overloaded" in sound  # two rounds of gets and puts
    lines = sound.splitlines()
    assert all(a.count("|") == b.count("|") for a, b in pairwise(lines) if a.startswith("|") and b.startswith("|"))


def test_the_documentation_gets_the_resources_per_node_and_the_cost_per_call(tmp_path: Path) -> None:
    page = tmp_path / "README.md"
    results = _results(put_us=250.0)
    page.write_text("".join(f"<!-- figures: {name} -->\n<!-- /figures -->\n" for name in ("capacity", "growth")))
    summary.write(results, tmp_path)
    said = page.read_text()
    assert "| 100,000 | 87 MiB | 9.54 MiB | 100 bytes | 0.43 | 1.5 s |" in said
    assert "| put, all keys in use | 100 | 250 |" in said
    assert said.count("version 1.2.3") == 2
    assert "growth-nodes-3" in _series(tmp_path / "docs/reference/benchmarks/growth.svg")
    del results.dimensions["memory"]
    with pytest.raises(ValueError, match="got no memory"):
        summary.write(results, tmp_path)


def test_plots_have_every_metric_and_are_reproducible(tmp_path: Path) -> None:
    results = _results()
    results.dimensions = {name: results.dimensions[name] for name in ("keys", "memory")}  # the others have one way
    written = plots.write(results, tmp_path)
    assert [path.stem for path in written] == ["keys", "memory"]
    series = _series(tmp_path / "keys.svg")
    assert {"keys-get-cpu", "keys-put-p99", "keys-start--trees-built", "keys-disk-of-all-nodes"} <= series
    assert _series(tmp_path / "memory.svg") == {"memory-memory-of-a-node"}
    before = (tmp_path / "memory.svg").read_bytes()
    del results.dimensions["keys"]
    (again,) = plots.write(results, tmp_path)
    assert again.read_bytes() == before


def _series(path: Path) -> set[str]:
    groups = ElementTree.parse(path).getroot().iter("{http://www.w3.org/2000/svg}g")
    names = {group.get("id", "") for group in groups}
    return {name for name in names if name.startswith(f"{path.stem}-")}


# --- a run


async def test_a_small_run_measures_every_point(tmp_path: Path) -> None:
    data = Data(50, 300)
    cells = (Cell("callers", 1, data, 1), Cell("callers", 4, data, 4), Cell("keys-in-use", 300, data, 1, used=30))
    kept = Site("kept", 2, 2, (data,), cells, "rocksdb", starts=True)
    forgets = Site("forgets", 1, 1, (data,), (Cell("memory", 300, data, 1),), "memory")
    scoped = replace(scope(quick=True, keys_max=100_000), rounds=1, seconds=0.05)
    said: list[str] = []
    turns: list[list[int]] = []

    def keep(so_far: Results) -> None:
        turns.append([len(point.rss_bytes) for points in so_far.dimensions.values() for point in points])

    results = await run(scoped, [kept, forgets], tmp_path, 600.0, said.append, keep)
    assert turns == [[1, 0, 1, 1], [1, 1, 1, 1]], "what has been measured can be kept before the end"
    assert results.rounds == 1
    assert [point.x for point in results.dimensions["callers"]] == [1, 4]
    for point in results.dimensions["callers"] + results.dimensions["keys-in-use"]:
        for sample in [*point.get, *point.put]:
            assert sample.operations > 0
            assert not sample.refused
            assert sample.node_cpu_us >= 0
        assert len(point.get) == len(point.put) == len(point.starts) == len(point.killed) == 1
        assert all(start.listens_s <= start.ready_s <= (start.trees_s or 0) for start in point.starts)
        assert min(point.disk_bytes) > data.bytes
    (memory,) = results.dimensions["memory"]
    assert len(memory.rss_bytes) == len(memory.filled) == 1
    assert not memory.get
    assert any("300 keys stored" in each for each in said)
    assert list(tmp_path.iterdir()) == []  # nothing is left

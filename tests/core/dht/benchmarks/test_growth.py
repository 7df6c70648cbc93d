"""The scalability benchmark: its cost models, plan and report, and one small run."""

from __future__ import annotations

import re
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from xml.etree import ElementTree

import pytest
from bench.growth import plots, report, summary, theory
from bench.growth.measure import Sample
from bench.growth.plan import DIMENSIONS, Base, Cell, Data, Site, scope, shortage, sites
from bench.growth.runner import Point, Results, run
from bench.growth.site import Filled, Start
from bench.growth.theory import RULES, SENTENCES, Rule, constant, fit, interpolate, itself, judge, slope

BASE = Base()

# --- theory


def test_linear_fit_finds_intercept_and_slope() -> None:
    found = fit([1, 2, 3, 5], [12, 22, 32, 52])
    assert found.fixed == pytest.approx(2)
    assert found.share == pytest.approx(10)
    assert found.at(4) == pytest.approx(42)


@pytest.mark.parametrize(
    ("works", "figures", "fixed", "share"),
    [
        ([1, 10, 100], [100, 90, 80], None, 0),  # it falls: no share
        ([1, 2, 4], [1, 4, 16], 0, None),  # it would begin below nothing: no fixed part
        ([1, 1, 1], [7, 7, 7], None, None),
        ([3], [6], None, None),
    ],
)
def test_fit_coefficients_are_never_negative(
    works: list[float], figures: list[float], fixed: float | None, share: float | None
) -> None:
    found = fit(works, figures)
    assert found.fixed >= 0
    assert found.share >= 0
    assert fixed is None or found.fixed == fixed
    assert share is None or found.share == share
    assert min(figures) <= found.at(works[len(works) // 2]) <= max(figures)


def test_a_fit_counts_relative_errors() -> None:
    """Otherwise the largest value would dominate the fit."""
    works = [16.0, 4096.0, 4_194_304.0]
    found = fit(works, [100, 139, 40_000])
    assert found.at(16) == pytest.approx(100, rel=0.1)
    assert found.at(works[-1]) == pytest.approx(40_000, rel=0.1)


@pytest.mark.parametrize(("works", "figures"), [([], []), ([1], [1, 2]), ([1, 2], [0, 1])])
def test_a_fit_needs_results(works: list[float], figures: list[float]) -> None:
    with pytest.raises(ValueError, match="as many works"):
        fit(works, figures)


@pytest.mark.parametrize("power", [0, 0.5, 1, 2])
def test_log_log_slope_equals_the_exponent(power: float) -> None:
    xs = [1, 3, 10, 500]
    assert slope(xs, [7 * x**power for x in xs]) == pytest.approx(power)


def test_a_slope_needs_two_points() -> None:
    with pytest.raises(ValueError, match="two different"):
        slope([3, 3], [1, 2])


def test_interpolation_is_log_linear_and_clamped_outside_the_range() -> None:
    points = [(1.0, 100.0), (100.0, 1.0)]
    assert [round(interpolate(x, points), 6) for x in (0.5, 1, 10, 100, 1000)] == [100, 100, 10, 1, 1]


def _rounds(figures: list[float], scatter: float = 0.02) -> list[tuple[int, list[float]]]:
    return [(x, [y * (1 - scatter), y, y * (1 + scatter)]) for x, y in zip((1, 2, 3, 5), figures, strict=True)]


def test_cost_proportional_to_work_matches_the_theory() -> None:
    verdict = judge(Rule("put CPU", itself), BASE, _rounds([12, 22, 32, 52]), None)
    assert verdict is not None
    assert not verdict.faster
    assert verdict.factor == pytest.approx(52 / 12) == pytest.approx(verdict.theory)
    assert verdict.strain == pytest.approx(1)
    assert verdict.fitted == pytest.approx((12, 22, 32, 52))


def test_growth_above_the_model_is_detected_and_located() -> None:
    verdict = judge(Rule("put CPU", itself), BASE, _rounds([12, 24, 48, 130]), None)
    assert verdict is not None
    assert verdict.faster
    assert verdict.where[1] == 5
    level = judge(Rule("get CPU", constant), BASE, _rounds([50, 51, 50, 80]), None)
    assert level is not None
    assert level.faster
    assert level.where == (1, 5)
    assert level.theory == pytest.approx(1)
    assert level.strain == pytest.approx(1.6)


def test_non_monotonic_growth_is_detected() -> None:
    verdict = judge(Rule("put CPU", constant), BASE, _rounds([100, 40, 40, 80]), None)
    assert verdict is not None
    assert verdict.faster
    assert verdict.factor < 1


def test_variation_between_rounds_is_not_growth() -> None:
    verdict = judge(Rule("get CPU", constant), BASE, _rounds([50, 51, 50, 80], scatter=0.4), None)
    assert verdict is not None
    assert not verdict.faster
    assert verdict.strain == pytest.approx(1.6)


def test_model_allows_for_smaller_frames_only_if_their_cost_is_known() -> None:
    rule = Rule("get CPU", constant, thinned=True)
    assert judge(rule, BASE, _rounds([50, 50, 50, 90]), None) is None
    verdict = judge(rule, BASE, _rounds([50, 50, 50, 90]), lambda nodes: 1.8 if nodes > 3 else 1.0)
    assert verdict is not None
    assert not verdict.faster
    assert verdict.theory == pytest.approx(1.8)


def test_too_few_samples_give_no_verdict() -> None:
    assert judge(Rule("get CPU", constant), BASE, [(1, [5.0]), (2, []), (3, [0.0])], None) is None


def test_replica_and_quorum_counts_in_the_cost_model() -> None:
    assert [theory.copies_of_nodes(n, BASE) for n in (1, 2, 3, 5, 8)] == [1, 2, 3, 3, 3]
    assert [theory.quorum_of_nodes(n, BASE) for n in (1, 2, 3, 5, 8)] == [1, 2, 2, 2, 2]
    assert [theory.quorum_of_copies(n, BASE) for n in (1, 2, 3, 4, 5)] == [1, 2, 2, 3, 3]


def test_memory_model_grows_more_slowly_once_bounded_structures_are_full() -> None:
    known = [theory.kept_in_memory(keys, BASE) for keys in (0, 10**4, 10**6, 10**7)]
    assert known[0] == 0
    assert known[1] == 10**4 * (100 + 18 + 40 + 210 + 2)
    assert known[3] - known[2] == 2 * 9 * 10**6


def test_every_dimension_has_a_cost_model() -> None:
    assert RULES.keys() == SENTENCES.keys() == DIMENSIONS.keys()
    assert {rule.figure for rules in RULES.values() for rule in rules} == report.FIGURES.keys()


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
    """Returns results that match their models in all dimensions, with the given put costs for the last two cells."""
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


def test_report_shows_every_dimension_and_flags_growth_above_its_model() -> None:
    sound = report.text(_results())
    assert "No metric grows faster than its model." in sound
    for dimension in DIMENSIONS:
        assert SENTENCES[dimension] in sound
    assert "6 Overloaded" not in sound
    assert "12 Overloaded" in sound  # two rounds of gets and puts
    lines = sound.splitlines()
    assert all(a.count("|") == b.count("|") for a, b in pairwise(lines) if a.startswith("|") and b.startswith("|"))
    strained = _results(put_us=250.0)
    assert report.faster(strained) == ["keys: put CPU from 10,000 to 100,000, 2.49 times the model"]
    assert "**faster**, 10,000 to 100,000" in report.text(strained)


def test_node_count_verdicts_need_the_measured_cost_of_smaller_frames() -> None:
    results = _results()
    assert {verdict.figure for verdict in report.verdicts(results, "nodes")} == {
        "get CPU",
        "put CPU",
        "get p99",
        "put p99",
    }
    del results.dimensions["callers"]
    assert report.verdicts(results, "nodes") == []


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
    assert {"keys-get-cpu", "keys-put-p99-theory", "keys-start--trees-built", "keys-disk-of-all-nodes"} <= series
    assert _series(tmp_path / "memory.svg") == {"memory-memory-of-a-node", "memory-memory-of-a-node-theory"}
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

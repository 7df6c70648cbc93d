"""The parts of the comparison benchmark that can be tested without a server."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
from bench import pages
from bench.machine import provenance
from bench.peers import bare, ratios, report, stats, summary
from bench.peers.base import Calls, Facts, Peer, PeerFailed, Running, missing
from bench.peers.cells import Cell, Plan, Sample
from bench.peers.loads import BATCH_KEYS, FULL, LARGE, QUICK, SMALL, fill, measure, refusal
from bench.peers.processes import Servers, cost, free_ports, marked
from bench.peers.results import Named, Results, values
from bench.peers.runner import Options, run
from bench.peers.systems import PEERS, chosen
from bench.peers.systems.redis_clients import Command, Pipelines
from bench.usage import cpu_s, tree_cpu_s
from waiting import HANG_S

SHORT_S = 0.02
MEASURED = "Measured with version 1.2.3 on 2026-11-30: 2 x a processor."
ALL = tuple(Cell(load, SMALL, 1) for load in ("a", "b", "c", "put", "batch_put", "batch_get", "cas", "lock", "scan"))


def facts(name: str = "dict", **more: Any) -> Facts:
    return Facts(name=name, title=name, guarantee="none", durability="none", against=name, **more)


def in_memory() -> Calls:
    """A fake client with every optional call, backed by a dictionary."""
    kept: dict[str, bytes] = {}

    async def get(key: str) -> bytes | None:
        await asyncio.sleep(0)
        return kept.get(key)

    async def put(key: str, value: bytes) -> None:
        await asyncio.sleep(0)
        kept[key] = value

    async def put_many(items: dict[str, bytes]) -> None:
        await asyncio.sleep(0)
        kept.update(items)

    async def get_many(keys: list[str]) -> list[bytes | None]:
        await asyncio.sleep(0)
        return [kept.get(key) for key in keys]

    async def begin(key: str, value: bytes) -> int:
        await put(key, value)
        return 0

    async def swap(key: str, expected: int, value: bytes) -> int:
        await put(key, value)
        return expected + 1

    async def lock(name: str) -> None:
        await asyncio.sleep(0)

    async def scan(prefix: str) -> list[bytes]:
        await asyncio.sleep(0)
        return [value for key, value in kept.items() if key.startswith(prefix)]

    return Calls(get, put, get_many, put_many, begin, swap, lock, scan)


class Fake:
    """A peer without processes."""

    def __init__(self, about: Facts, calls: Calls | None = None, error: Exception | None = None) -> None:
        self._facts = about
        self._calls = calls or in_memory()
        self._error = error
        self.turns = 0

    @property
    def facts(self) -> Facts:
        return self._facts

    @asynccontextmanager
    async def running(self, folder: Path) -> AsyncIterator[Running]:
        self.turns += 1
        if self._error is not None:
            raise self._error
        assert not list(folder.iterdir())
        yield Running(self._calls, ())


def options(cells: tuple[Cell, ...] = ALL, rounds: int = 2, budget_s: float = 60.0) -> Options:
    return Options(Plan(cells, BATCH_KEYS, SHORT_S), rounds, budget_s, turn_max_s=30.0)


def sample(ops_per_s: float, p50_ms: float = 1.0, p99_ms: float = 2.0, **errors: int) -> Sample:
    return Sample(ops_per_s, 1000, p50_ms, p99_ms, 10.0, 5.0, 100.0, 50.0, errors)


def results(**peers: Named) -> Results:
    return Results(MEASURED, 0.1, "make", 3, 0.4, 1000, [cell.name for cell in QUICK], peers=peers)


def named(title: str, against: str, cells: dict[str, list[Sample]]) -> Named:
    return Named(title, "some", "some", against, "", ["x 1.0"], cells)


# --- statistics


@pytest.mark.parametrize("names", ["etcd,nats", "etcd nats", "nats, etcd"])
def test_selected_peers_include_our_matching_variants(names: str) -> None:
    found = [peer.facts for peer in chosen(names)]
    assert {facts.name.partition("-")[0] for facts in found} == {"ours", "etcd", "nats"}
    assert {facts.against for facts in found} <= {facts.name for facts in found}


def test_unknown_peer_is_refused() -> None:
    with pytest.raises(ValueError, match="unknown: ectd; there are ours-memory, "):
        chosen("redis ectd")


def test_a_spread_is_a_median_with_its_extremes() -> None:
    assert stats.spread([3.0, 1.0, 20.0]) == stats.Spread(3.0, 1.0, 20.0)
    assert stats.spread([]) is None


@pytest.mark.parametrize(
    ("value", "shown"),
    [(12_345.6, "12,346"), (123.4, "123"), (12.34, "12.3"), (1.234, "1.23"), (7.0, "7"), (0.0, "0"), (0.066, "0.07")],
)
def test_numbers_have_three_significant_digits(value: float, shown: str) -> None:
    assert stats.number(value) == shown


def test_spread_omits_min_and_max_when_they_are_equal() -> None:
    assert str(stats.Spread(5.0, 5.0, 5.0)) == "5"
    assert str(stats.Spread(1500.0, 900.0, 2100.5)) == "1,500 (900 to 2,100)"


def test_ratio_compares_medians_and_is_none_without_samples() -> None:
    assert stats.ratio([4.0, 100.0, 2.0], [2.0]) == 2.0
    assert stats.ratio([], [2.0]) is None
    assert stats.ratio([2.0], []) is None
    assert stats.ratio([2.0], [0.0]) is None


# --- peers


def test_peers_have_unique_names_and_valid_baselines() -> None:
    names = [peer.facts.name for peer in PEERS]
    assert len(set(names)) == len(names)
    assert {peer.facts.against for peer in PEERS} <= {*names, ""}
    for peer in PEERS:
        unknown = set(peer.facts.lacks) - {cell.workload for cell in FULL}
        assert not unknown, f"{peer.facts.name} lists unknown workloads as unsupported: {unknown}"


def test_missing_prerequisites_are_listed() -> None:
    assert missing(facts()) == ""
    assert "no-such-server not found (Debian: a-package)" in missing(
        facts(programs=("no-such-server",), packages=("a-package",))
    )
    assert "no_such_module not installed (PyPI: a-client)" in missing(
        facts(modules=("no_such_module",), distributions=("a-client",))
    )
    assert "no_such_package.part" in missing(facts(modules=("no_such_package.part",)))


@pytest.mark.parametrize(
    ("about", "cell", "why"),
    [
        (facts(lacks={"cas": "it has none"}), Cell("cas", SMALL, 1), "it has none"),
        (facts(value_bytes_max=1000), Cell("a", LARGE, 1), "values of at most 1,000 bytes"),
        (facts(), Cell("a", SMALL, 1), ""),
    ],
)
def test_unsupported_benchmark_cell_reports_a_reason(about: Facts, cell: Cell, why: str) -> None:
    assert refusal(about, in_memory(), cell) == why


@pytest.mark.parametrize("load", ["a", "b", "put", "batch_put", "batch_get", "cas", "lock", "scan"])
def test_read_only_client_runs_only_read_workloads(load: str) -> None:
    calls = Calls(in_memory().get)
    assert refusal(facts(), calls, Cell(load, SMALL, 1)) == "not offered"
    assert refusal(facts(), calls, Cell("c", SMALL, 1)) == ""


def test_quick_run_is_a_subset_of_the_full_run() -> None:
    assert set(QUICK) <= set(FULL)
    assert all(Plan(QUICK, 10_000, 1.0).keys_of(cell.value_bytes) >= 256 for cell in FULL)


# --- loads


async def test_every_workload_reports_operations_and_latencies() -> None:
    calls = in_memory()
    plan = Plan(ALL, BATCH_KEYS, SHORT_S)
    await fill(calls, facts(), plan)
    for cell in (*ALL, Cell("a", SMALL, 8)):
        found = await measure(calls, (os.getpid(),), plan, cell, 0)
        assert found.operations > 0, cell.name
        assert not found.errors, cell.name
        assert found.operations % (BATCH_KEYS if cell.workload in ("batch_put", "batch_get", "scan") else 1) == 0
        assert 0 <= found.p50_ms <= found.p99_ms


async def test_keys_are_stored_one_by_one_where_a_client_has_no_batch() -> None:
    whole = in_memory()
    plan = Plan((Cell("c", SMALL, 1),), BATCH_KEYS, SHORT_S)
    await fill(Calls(whole.get, whole.put), facts(), plan)
    assert len(await whole.get(plan.names(SMALL)[-1]) or b"") == SMALL


async def test_wrong_answer_counts_as_an_error_not_as_a_result() -> None:
    async def short(_: str) -> bytes:
        return b"short"

    with pytest.raises(PeerFailed, match="WrongAnswer"):
        await measure(Calls(short), (), Plan(ALL, BATCH_KEYS, SHORT_S), Cell("c", SMALL, 1), 0)


async def test_a_scan_that_lacks_a_key_is_an_error() -> None:
    async def scan(_: str) -> list[bytes]:
        return [bytes(SMALL)] * (BATCH_KEYS - 1)

    calls = Calls(in_memory().get, scan=scan)
    with pytest.raises(PeerFailed, match="999 right values of 999"):
        await measure(calls, (), Plan(ALL, BATCH_KEYS, SHORT_S), Cell("scan", SMALL, 1), 0)


# --- turns


async def test_rounds_are_interleaved_and_samples_kept_by_round() -> None:
    peers: list[Peer] = [Fake(facts("one")), Fake(facts("two"))]
    said: list[str] = []
    chosen = options()
    found = await run(peers, Options(chosen.plan, 2, 3600.0, 30.0, say=said.append))
    assert found.rounds == 2
    assert not found.skipped
    assert not found.failed
    assert [line.split()[4].rstrip(",") for line in said] == ["one", "two", "two", "one"]
    assert {cell: len(samples) for cell, samples in found.peers["one"].cells.items()} == {c.name: 2 for c in ALL}


async def test_a_peer_that_cannot_start_is_skipped_and_the_others_run() -> None:
    broken = Fake(facts("broken"), error=PeerFailed("it does not listen"))
    found = await run([broken, Fake(facts("sound"))], options(rounds=1))
    assert list(found.peers) == ["sound"]
    assert found.skipped == {"broken": "PeerFailed: it does not listen"}
    assert not found.failed


async def test_uninstalled_peer_is_skipped_without_running() -> None:
    absent = Fake(facts("absent", programs=("no-such-server",), packages=("a-package",)))
    found = await run([absent], options(rounds=1))
    assert absent.turns == 0
    assert "no-such-server" in found.skipped["absent"]


async def test_failed_cell_is_reported_and_the_others_still_run() -> None:
    async def fail(name: str) -> None:
        raise RuntimeError(f"no lock {name}")

    calls = in_memory()
    broken = Calls(calls.get, calls.put, calls.get_many, calls.put_many, lock=fail, scan=calls.scan)
    found = await run([Fake(facts("half"), broken)], options(rounds=1))
    assert "lock/100/1" not in found.peers["half"].cells
    assert "a/100/1" in found.peers["half"].cells
    assert "no lock lock.1-0" in found.failed["half"][0]
    assert found.peers["half"].lacks == {"cas/100/1": "not offered"}


async def test_peer_is_skipped_when_the_time_budget_is_exhausted() -> None:
    late = Fake(facts("late"))
    found = await run([late], options(budget_s=1.0))
    assert late.turns == 0
    assert found.skipped == {"late": "no time left"}


# --- processes


async def test_server_is_terminated_by_its_pid(tmp_path: Path) -> None:
    async with Servers(tmp_path) as servers:
        (port,) = free_ports(1)
        process = await servers.spawn("web", sys.executable, "-m", "http.server", port, "--bind", "127.0.0.1")
        await servers.listening("web", port)
        assert cost(servers.pids).rss_bytes > 1 << 20
    assert process.returncode is not None
    assert cost(servers.pids).rss_bytes == 0


async def test_a_server_that_exits_is_reported_with_its_log(tmp_path: Path) -> None:
    async with Servers(tmp_path) as servers:
        await servers.spawn("bad", sys.executable, "-c", "raise SystemExit('no such option')")
        with pytest.raises(PeerFailed, match="bad ended with 1: no such option"):
            await servers.listening("bad", free_ports(1)[0])


async def test_daemonized_child_process_is_terminated_too(tmp_path: Path) -> None:
    orphan = "import os, time\nif os.fork() == 0: os.setsid(); time.sleep(60)"
    async with Servers(tmp_path) as servers:
        process = await servers.spawn("parent", sys.executable, "-c", orphan)
        await asyncio.wait_for(process.wait(), HANG_S)
        assert len(marked(servers.mark)) == 1
    for _ in range(500):  # init has to reap it
        if not marked(servers.mark):
            break
        await asyncio.sleep(0.01)
    assert not marked(servers.mark)


def test_free_ports_are_also_free_at_the_given_offset() -> None:
    ports = free_ports(6, also=10_000)
    assert len(set(ports)) == 6
    for port in ports:
        for each in (port, port + 10_000):
            with socket.socket() as bound:
                bound.bind(("127.0.0.1", each))


def test_resource_usage_includes_children_but_excludes_the_benchmark_process() -> None:
    held_bytes = 128 << 20
    child = f"import sys; held = b'x' * {held_bytes}; print('ready', flush=True); sys.stdin.read()"
    command = [sys.executable, "-c", f"import subprocess, sys; subprocess.run([sys.executable, '-c', {child!r}])"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        # The kernel counts resident pages in batches, so it reports none for a process that has just started.
        assert parent.stdout.readline() == b"ready\n"
        assert cost((parent.pid,)).rss_bytes > held_bytes // 2
        assert cost((os.getpid(),)).rss_bytes == 0, "this process is the client"


def test_cpu_time_includes_descendants_that_have_ended() -> None:
    busy = "import time\nwhile time.process_time() < 0.3: pass"
    program = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {busy!r}]); print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        parent.stdout.readline()
        assert tree_cpu_s(parent.pid) - cpu_s(parent.pid) > 0.25
        parent.communicate(b"\n")


# --- the bare loop


def test_baseline_runs_an_external_program_and_parses_its_results(tmp_path: Path) -> None:
    program = tmp_path / "loop.py"
    program.write_text(
        "import json, sys\n"
        "assert sys.argv[1:] == ['--store', 'memory', '--seconds', '0.5', '--json'], sys.argv\n"
        "names = ['1', '32', '256', 'batch_put', 'batch_get']\n"
        "print(json.dumps({name: {'ops_per_s': number} for number, name in enumerate(names, 1)}))\n"
    )
    assert bare.measure(program, "memory", 0.5) == {"1": 1, "32": 2, "256": 3, "batch_put": 4, "batch_get": 5}
    program.write_text("print('{}')")
    with pytest.raises(PeerFailed, match=r"loop\.py on memory"):
        bare.measure(program, "memory", 0.5)


# --- the report


def compared() -> Results:
    """Ours at twice a peer's speed with 32 callers, and at half with one."""
    ours = {f"a/{SMALL}/1": [sample(100)], f"a/{SMALL}/32": [sample(900), sample(1000), sample(1300)]}
    theirs = {f"a/{SMALL}/1": [sample(200)], f"a/{SMALL}/32": [sample(500, p99_ms=1.5)]}
    return results(
        **{
            "ours-group": named("ours, group", "ours-group", ours),
            "etcd": named("etcd", "ours-group", theirs),
            "one": named("one server", "ours-group", {f"a/{SMALL}/32": [sample(2000)]}),
        }
    )


def test_comparison_covers_only_cells_measured_for_both_systems() -> None:
    assert ratios.ratios(compared(), "etcd") == [0.5, 2.0, None, None, None]


def test_cells_where_a_peer_is_faster_are_detected() -> None:
    assert ratios.wins(compared(), "etcd") == {f"a/{SMALL}/1": 0.5}
    assert ratios.wins(compared(), "one") == {f"a/{SMALL}/32": 0.5}
    assert ratios.wins(compared(), "ours-group") == {}


def test_the_report_shows_which_is_faster_and_what_is_missing() -> None:
    found = compared()
    found.skipped["nats"] = "nats-server not found"
    found.peers["etcd"].lacks["scan/100/1"] = "it has none"
    found.peers["etcd"].cells[f"a/{SMALL}/1"].append(sample(200, Timeout=3))
    found.bare = {"rocksdb-fsync": {"1": [200.0], "32": [1250.0]}}
    text = report.text(found)
    assert "| ours, group | 100 | 1,000 (900 to 1,300) |" in text
    assert "**2,000**" in text, "the fastest of a column is bold"
    assert "| ours, group / etcd | 0.50 | 2.00 |" in text
    assert "- etcd against ours, group: workload a, 1 caller (0.50)" in text
    assert "- nats: nats-server not found" in text
    assert "- etcd: not prefix scan of 1,000, 1 caller: it has none" in text
    assert "- etcd: calls failed: Timeout 3" in text
    assert "| ours, group / bare loop on rocksdb-fsync | 0.50 (200) | 0.80 (1,250) | - | - | - |" in text


def test_empty_report_has_no_tables() -> None:
    found = results()
    found.skipped["etcd"] = "etcd not found"
    assert "|" not in report.text(found)
    assert "- etcd: etcd not found" in report.text(found)


def test_report_warns_if_the_machine_was_busy() -> None:
    found = compared()
    assert "Provisional" not in report.text(found)
    found.load_per_core = 5.4
    assert "**Provisional**" in report.text(found)
    assert "5.4 a core" in report.text(found)


def test_headline_names_the_fastest_replicated_peer_and_its_guarantees() -> None:
    def peer(title: str, against: str, *speeds: float) -> Named:
        return named(title, against, {cell: [sample(ops)] for cell, ops in zip(report.MIXED, speeds, strict=True)})

    found = results(
        **{
            "ours-interval": peer("ours, interval", "ours-interval", 100, 1000, 9000),
            "tarantool": peer("Tarantool 1+2, write", "ours-interval", 400, 1250, 3000),
            "glide": peer("Redis Cluster 3+3, glide, everysec", "ours-interval", 200, 900, 4500),
            "alone": peer("one server", "ours-interval", 9999, 9999, 9999),
            "volatile": peer("in memory", "ours-memory", 9999, 9999, 9999),
        }
    )
    found.peers["alone"].replicated = False
    found.peers["tarantool"].guarantee = "may lose writes"
    text = report.text(found)
    assert (
        "| fsync every 100 ms | 0.25 (Tarantool 1+2, write) | 0.80 (Tarantool 1+2, write)"
        " | 2.00 (Redis Cluster 3+3, glide, everysec) |"
    ) in text
    assert "- Tarantool 1+2, write: may lose writes (some)." in text
    assert MEASURED in text


def test_the_documentation_gets_the_fastest_peer_and_refuses_a_partial_run(tmp_path: Path) -> None:
    speeds = {"ours-interval": 1000, "tarantool-write": 4000, "etcd": 250, "redis-cluster-pipelined-always": 200}
    found = results(
        **{
            about.name: named(
                about.title, about.against, {cell: [sample(speeds.get(about.name, 100))] * 3 for cell in report.MIXED}
            )
            for about in (peer.facts for peer in PEERS)
            if about.name in summary.OURS | summary.PEERS
        }
    )
    found.peers["nats"].cells[report.MIXED[0]] = [sample(500), sample(125), sample(2000)]
    page = tmp_path / "README.md"
    page.write_text("".join(f"<!-- figures: {n} -->\n<!-- /figures -->\n" for n in ("headline", "throughput", "peers")))
    summary.write(found, tmp_path)
    headline, _, peers = (block[2] for _, block in pages.blocks(tmp_path))
    assert "| operations per second | 100 | 100 | 100 |\n| relative to etcd | 0.40 | 0.40 | 0.40 |" in headline
    assert "| relative to Redis Cluster | 0.50 | 0.50 | 0.50 |\n| relative to Tarantool | 1.0 |" in headline
    assert "| NATS JetStream KV | 2.0 (0.50 to 8.0) | 10 (10 to 10) | 10 (10 to 10) | - | - | 10 + 5.0 |" in peers
    assert "(docs/reference/benchmarks/callers.svg)" in peers
    assert MEASURED in peers
    assert 'id="callers-etcd"' in (tmp_path / "docs/reference/benchmarks/callers.svg").read_text()
    found.peers["tarantool-write"].cells[report.MIXED[0]].pop()
    with pytest.raises(ValueError, match="too few of tarantool-write"):
        summary.write(found, tmp_path)


def test_the_readme_compares_with_every_documented_peer_that_syncs() -> None:
    syncing = {peer.facts.name for peer in PEERS if peer.facts.against == "ours-group"} & set(summary.PEERS)
    assert {name for names in summary.STORES.values() for name in names} == syncing


def test_every_benchmark_states_its_version_and_machine() -> None:
    assert re.fullmatch(r"Measured with version \d+\.\d+\.\d+\S* on [\d-]+: \d+ x .*Python 3.*ms\.", provenance())
    parts = {
        "__main__",
        "machine",
        "redis_server",
        "usage",
        "bare_quorum",
        "bytecodes",
        "minio",
        "postgres_server",
        "regression_workloads",
        "search_filters",
        "search_start",
        "slow_reads",
        "transport",
    }
    programs = [path for path in (pages.ROOT / "bench").glob("*.py") if path.stem not in parts]
    programs += (pages.ROOT / "bench").glob("*/runner.py")
    assert [path.name for path in programs if not re.search(r"provenance[()]", path.read_text())] == []


async def test_concurrent_calls_share_a_pipeline_and_its_failure() -> None:
    sent: list[list[Command]] = []

    async def send(commands: list[Command]) -> list[str]:
        sent.append(commands)
        if len(sent) > 1:
            raise ConnectionError("closed")
        return [key.upper() for _, key in commands]

    call = Pipelines(send).call
    assert await asyncio.gather(call("GET", "a"), call("GET", "b")) == ["A", "B"]
    failed = await asyncio.gather(call("GET", "c"), call("GET", "d"), return_exceptions=True)
    assert [type(each) for each in failed] == [ConnectionError] * 2
    assert [len(each) for each in sent] == [2, 2]


def test_results_round_trip_through_json() -> None:
    found = compared()
    again = msgspec.json.decode(msgspec.json.encode(found), type=Results)
    assert again == found
    assert values(again.peers["etcd"], f"a/{SMALL}/32", "p99_ms") == [1.5]

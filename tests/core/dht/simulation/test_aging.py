"""The aging test (lab/aging/): its short profiles, and that its checks can fail."""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import Callable
from typing import Any

import pytest

from agi.core.dht import DHTClient, client
from agi.core.dht.replica.sparse_ranges import SparseRanges
from lab.aging import checks, features, steady
from lab.aging.__main__ import main
from lab.aging.loads import LOADS
from lab.aging.simulated import PROFILES, age

BRIEF = dataclasses.replace(PROFILES["script"], hours=12, rest=1)
LEAVE_NOTHING = {
    "Cache": "get_many",
    "Collection": "count get get_many list_items",
    "DHTClient": "get_entries get_entry history locate open_reader spans stats status topology wait_healthy "
    "wait_replaced cancel_change compact leave plan recover remove repair set_weight snapshot spread",
    "LiveCopy": "changed",
    "Queue": "limits repair schedules status",
    "Transaction": "expect",
    "ValueReader": "read read_into write_to",
    "ValueWriter": "write_from",
}
"""The public calls that the load omits, by class: those that only read, and those of operators."""


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", PROFILES)
def test_store_size_stabilizes_and_ends_up_empty(name: str) -> None:
    findings = age(PROFILES[name], list(features.FEATURES))
    assert not findings, "\n".join(findings)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("name", "nodes"), [*((name, 3) for name in LOADS), ("claims", 5), ("counters", 5)])
def test_a_steady_load_reads_no_more_records_at_the_end(name: str, nodes: int) -> None:
    costs = steady.records_by_window(name, nodes)
    assert not steady.gets_dearer(costs), costs


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", ["deleted_keys", "job_graphs"])
def test_scans_that_skip_nothing_are_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SparseRanges, "cover", lambda *_: None)
    assert steady.gets_dearer(steady.records_by_window(name))


def test_leaks_of_records_and_memory_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    async def leak(client: DHTClient, n: int) -> None:
        await client.put_many({f"leaked:{n}:{i}": b"" for i in range(5)})
        await client.put(f"century:{n}", b"", ttl_seconds=365 * 86_400)
        client.leaked = [None] * (10 * n)  # type: ignore[attr-defined]

    monkeypatch.setitem(features.FEATURES, "leak", leak)
    found = [finding.rpartition(": ")[0] if "->" in finding else finding for finding in age(BRIEF, ["leak"])]
    assert {
        "level: records leaked:#:# (live)",
        "level: memory of client DHTClient.leaked",
        "empty: 60 records leaked:#:# (live)",
        "empty: 12 records century:# (live)",
    } <= set(found)


@pytest.mark.parametrize(
    ("shape", "rises"),
    [
        (lambda at: at, True),
        (lambda at: 100 + at * 5, True),
        (lambda at: min(at, 20), False),
        (lambda at: at % 10, False),
        (lambda at: at % (3, 4, 6, 12)[at // 12], False),  # The cycles happen to get longer.
        (lambda at: at % 10 + at, True),
    ],
)
def test_only_a_steady_rise_is_a_finding(shape: Callable[[int], int], rises: bool) -> None:
    assert bool(list(checks.rising([{"records": 10 * shape(at)} for at in range(48)]))) is rises


def test_the_load_makes_every_public_call(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("Stemmer")
    missing: set[str] = set()

    def recorded(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def call(*args: Any, **named: Any) -> Any:
            missing.discard(name)
            return function(*args, **named)

        return call

    exported = [getattr(client, name) for name in client.__all__ if not name.startswith("Sync")]
    for owner in filter(inspect.isclass, exported):
        for name in dir(owner):
            method = inspect.getattr_static(owner, name)
            if inspect.iscoroutinefunction(method) and not name.startswith("_"):
                missing.add(f"{owner.__name__}.{name}")
                monkeypatch.setattr(owner, name, recorded(f"{owner.__name__}.{name}", method))
    assert {"DHTClient.put", "Queue.work", "Collection.search"} <= missing
    age(dataclasses.replace(BRIEF, hours=4, rest=0), list(features.FEATURES))
    exempt = {f"{owner}.{name}" for owner, names in LEAVE_NOTHING.items() for name in names.split()}
    assert not missing - exempt, f"add {sorted(missing - exempt)} to a feature in lab/aging/features.py"


@pytest.mark.long
def test_real_nodes_report_their_measures(capsys: pytest.CaptureFixture[str]) -> None:
    """Seconds are too few to level off, so only the other findings count."""
    code = main(["real", "--nodes", "1", "--minutes", "0.1"])
    titles, *lines = capsys.readouterr().out.splitlines()
    records = [int(line.split()[3].replace(",", "")) for line in lines[: checks.SAMPLES]]
    findings = lines[checks.SAMPLES : -1]
    assert "records" in titles
    assert records[-1] > records[0] + 100
    assert code == bool(findings)
    assert all(finding.startswith("level: ") for finding in findings)

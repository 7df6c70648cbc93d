"""Generated programs on a real job queue and on its specification. Mutants show that each of its rules is checked."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest
from mutants_queues import requiring_polls

from agi.core.dht.client.jobs import periodic
from agi.core.dht.client.jobs.dependencies import Resolver
from agi.core.dht.client.jobs.follower import JobFollower
from agi.core.dht.client.queue_api.map_outcomes import MapOutcomes
from agi.core.dht.client.queues import consumer, view
from agi.core.dht.client.queues.admission import Admission, _Retry
from agi.core.dht.client.queues.manager import QueueManager
from agi.core.dht.client.queues.upkeep import WorkerMaintenance
from agi.core.dht.jobs.lane_steps import LaneSteps
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.protocol.registers import queue_groups
from agi.core.dht.queues.tickets import Tickets
from lab.workloads.queue_programs import run_program

pytestmark = pytest.mark.heavy


@pytest.mark.parametrize("seed", [pytest.param(1, marks=pytest.mark.smoke), *range(2, 13), 910042, 910047])
def test_the_queue_follows_its_specification(seed: int) -> None:
    report = run_program(seed)
    assert not report.findings, f"{report}\n{report.plan}"
    assert report.counts["acknowledged"]


@pytest.mark.parametrize(("seed", "features"), [(203, "add,cancel,pause,poll,time limit,many schedules"), (4, "burst")])
def test_it_does_so_at_size(seed: int, features: str) -> None:
    report = run_program(seed, features.split(","))
    assert not report.findings, f"{report}\n{report.plan}"
    assert report.counts["starts"] > 100


@pytest.mark.parametrize("seed", range(1, 5))
def test_it_does_so_in_a_crowd(seed, monkeypatch):
    monkeypatch.setattr(view, "CROWD", 0)
    report = run_program(seed, ["add", "priorities", "delays", "pause", "kill"])
    assert not report.findings, f"{report}\n{report.plan}"


@pytest.mark.parametrize("seed", range(1, 4))
def test_it_does_so_with_a_busy_map(seed):
    with requiring_polls():
        report = run_program(seed, ["map", "add", "priorities", "cancel", "failures"])
    assert not report.findings, f"{report}\n{report.plan}"


@pytest.mark.parametrize("seed", range(1, 4))
def test_it_does_so_with_graphs_of_jobs(seed):
    report = run_program(seed, ["graph", "add", "priorities", "failures", "running"])
    assert not report.findings, f"{report}\n{report.plan}"
    assert report.counts["graphs"]


@pytest.mark.parametrize("seed", range(1, 4))
def test_it_does_so_with_groups(seed):
    report = run_program(seed, ["groups", "group limit", "add", "priorities", "failures", "delays", "cancel"])
    assert not report.findings, f"{report}\n{report.plan}"


def first_list(head, crash_limit):
    return next(((key, key) for key in queue_groups.open_lists(head, crash_limit)), None)


def any_list(head, crash_limit):
    return [key for key, jobs in head.lists.items() if jobs.runs or jobs.again]


async def first_lane(ready, crash_limit):
    return min(ready, key=consumer.rank_of), None


MUTANTS = {
    "ticks-need-a-timer": ("poll,schedules", "poll", WorkerMaintenance, "handle_ticks", mock.AsyncMock()),
    "lanes-are-not-merged": ("add", "order", consumer, "next_lane", first_lane),
    "backlog-goes-singly": ("backlog", "stalled", LaneSteps, "discard_cancelled", mock.AsyncMock(return_value=False)),
    "threads-do-not-count": (
        "running,time limit",
        "running",
        consumer.Consumer,
        "counts_stray_thread",
        lambda *_: False,
    ),
    "earlier-jobs-do-not-count": ("late limit", "running", Admission, "_taken", lambda _: {}),
    "rate-is-ignored": ("rate", "rate", Tickets, "next_start_ms", lambda _, limits, now_ms: now_ms),
    "changes-are-not-watched": ("rate,pause", "stalled", _Retry, "when_changed", lambda *_: None),
    "one-worker-is-woken": ("block,sparse", "stalled", QueueManager, "_check_wake_later", lambda *_: None),
    "ticks-go-singly": ("many schedules", "stalled", periodic, "BATCH_JOBS", 1),
    "map-keeps-results": ("add", "remains", JobRecords, "delete", mock.AsyncMock()),
    "polls-never-end": ("map,failures", "result", MapOutcomes, "_poll", lambda _: asyncio.Event().wait()),
    "dependents-are-not-woken": ("graph", "stalled", Resolver, "_wake_dependents", mock.AsyncMock()),
    "groups-have-no-shares": ("groups", "share", queue_groups, "next_list", first_list),
    "groups-have-no-limit": ("groups,group limit", "group limit", queue_groups, "open_lists", any_list),
    "results-are-polled": ("priorities", "result", JobFollower, "_subscribe", lambda *_: None),
}


@pytest.mark.mutation
@pytest.mark.parametrize("name", MUTANTS)
def test_a_queue_that_breaks_a_rule_is_caught(name: str) -> None:
    features, kind, owner, attribute, mutant = MUTANTS[name]
    with mock.patch.object(owner, attribute, mutant):
        reports = (run_program(seed, features.split(",")) for seed in range(1, 50))
        assert any(finding.check == kind for report in reports for finding in report.findings)

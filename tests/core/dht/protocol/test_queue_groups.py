"""The turns of groups in a head record (J25 to J27), and mutants that break them."""

from __future__ import annotations

from unittest import mock

import msgspec
import pytest
from group_model import GroupedHead, group_of, share_all_jobs

from agi.core.dht.parts.journals import RUN_MARK
from agi.core.dht.protocol.registers import queue_groups, queue_transitions
from agi.core.dht.protocol.registers.queues import (
    GROUPS_MARK,
    AddJobs,
    NextJobs,
    QueueHead,
    StoredJob,
    answer_of,
    head_of,
    pack,
)


@pytest.mark.parametrize("seed", range(6))
def test_a_head_record_shares_its_jobs_like_the_model(seed):
    share_all_jobs(seed, [2, 10, 150][seed % 3])


def run_one(store, number):
    [taken] = store.take("w", number).taken
    job = store.job(taken)
    store.do(NextJobs("w", ends=[taken.claim]))
    return group_of(job)


def test_groups_take_turns_and_a_new_one_goes_first():
    store = GroupedHead(0, faults=False)
    groups = [f"g{number}" for number in range(50)]
    store.add_to(*groups, count=3)
    assert [run_one(store, number) for number in range(60)] == groups + groups[:10]
    store.add_to("new", "newer")
    assert [run_one(store, number) for number in range(60, 63)] == ["new", "newer", "g10"]


def test_groups_that_are_always_new_starve_no_other():
    store = GroupedHead(0, faults=False)
    store.add_to("old", count=10)
    order = []
    for number in range(30):
        store.add_to(f"g{number}")
        order.append(run_one(store, number))
    assert order.count("old") >= 3


def test_a_head_record_stays_small_with_any_number_of_groups():
    store = GroupedHead(0, faults=False)
    for start in range(0, 4000, 40):
        store.add_to(*(f"tenant {number}" for number in range(start, start + 40)))
    assert head_of(store.value).ready == 4000
    assert len(store.value) < 32_000


def test_commands_of_one_round_count_the_jobs_of_other_workers():
    store = GroupedHead(0, faults=False)
    store.add_to("a", "b", count=3)
    commands = [pack(NextJobs(f"w{number}", [1], waits=True, running_per_group=2)) for number in range(6)]
    value, answers = queue_transitions.apply_all(store.value, commands, 1)
    taken = [job for answer in answers for job in answer_of(answer).taken]
    assert [group_of(store.job(job)) for job in taken] == ["a", "b", "a", "b"]
    _, [answer] = queue_transitions.apply_all(value, [pack(NextJobs("w0", ends=[taken[0].claim]))], 2)
    assert answer_of(answer).wake == ["w4"]


def test_the_fields_of_groups_are_encoded_only_where_they_are_used():
    parts = [QueueHead(), StoredJob(b"", b""), AddJobs(b""), NextJobs("")]
    assert [len(msgspec.msgpack.decode(pack(part))) for part in parts] == [19, 5, 9, 13]  # Those of 0.18.0.
    assert GROUPS_MARK == RUN_MARK


def first_list(head, crash_limit):
    return next(((key, key) for key in queue_groups.open_lists(head, crash_limit)), None)


def any_list(head, crash_limit):
    return [key for key, jobs in head.lists.items() if jobs.runs or jobs.again]


MUTANTS = {
    "J25-first-list-goes-first": (queue_groups, "next_list", first_list, 10),
    "J25-ends-are-not-counted": (QueueHead, "count_end", lambda *_: None, 10),
    "J26-limit-is-ignored": (queue_groups, "open_lists", any_list, 10),
    "J27-sharers-are-forgotten": (
        queue_groups,
        "key_of",
        lambda head, name: name if name in head.groups else None,
        150,
    ),
    "J27-a-load-splits-groups": (queue_groups, "rejoin_shared_lists", lambda _: None, 150),
}


@pytest.mark.mutation
@pytest.mark.parametrize("name", MUTANTS)
def test_a_head_record_that_breaks_a_rule_is_caught(name):
    owner, attribute, mutant, count = MUTANTS[name]
    with mock.patch.object(owner, attribute, mutant), pytest.raises(AssertionError):
        any(share_all_jobs(seed, count) for seed in range(30))


def test_unbounded_overtaking_is_caught():
    with mock.patch.object(queue_groups, "OVERTAKES_MAX", 1000), pytest.raises(AssertionError):
        test_groups_that_are_always_new_starve_no_other()

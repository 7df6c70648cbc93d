"""Breaks each rule of event streams, and requires the test that cites it to fail."""

from __future__ import annotations

from unittest import mock

import pytest
from msgspec.structs import replace
from streams import test_stream_attempts as attempts
from streams import test_stream_calls as calls
from streams import test_stream_followers as followers
from streams import test_stream_model as model
from streams import test_stream_writers as writers

from agi.core.dht import DHTError
from agi.core.dht.client.jobs.attempts import Attempt
from agi.core.dht.client.streams import store, stream, writer
from agi.core.dht.parts import stream_cursor as cursor
from agi.core.dht.protocol.formats import chunked_list
from agi.core.dht.protocol.registers import consensus, exactly_once
from agi.core.dht.protocol.registers import streams as commands

FAILURES = AssertionError, pytest.fail.Exception, DHTError


def repeats_are_applied(head, position, check=commands._check_writer):
    return check(head, position) if position.name not in head.writers else None


def first_batches_always_win(head, position, check=commands._check_writer):
    return check(head, position if position.first else replace(position, after=head.end))


async def ends_with_the_outcome(stream_, cursor_, changed, outcome, follow=stream._follow):
    async for page in follow(stream_, cursor_, changed, outcome):
        if outcome.done():
            return
        yield page


def skips_dropped_events(self, head, walk=cursor.Cursor._walk):
    self.after = max(self.after, head.dropped)
    return walk(self, head)


def replaces_what_is_left(segments, replacement):
    if commands._opens_index(replacement):
        return chunked_list.open_index(segments, replacement.old[0].id, replacement.new)
    return chunked_list.put_in_place(segments, replacement.old, replacement.new[0])


MUTANTS = {
    "E1": (
        (exactly_once, "IDEMPOTENT_KINDS", (*consensus.IDEMPOTENT_KINDS, consensus.STREAM)),
        lambda cluster, client, _: calls.test_an_append_survives_the_failure_of_any_node(cluster, client),
    ),
    "E2": (
        (commands, "_check_writer", repeats_are_applied),
        lambda cluster, client, _: writers.test_a_batch_whose_replies_are_lost_is_stored_once(cluster, client),
    ),
    "E3": (
        (commands, "_check_writer", first_batches_always_win),
        lambda cluster, client, _: writers.test_a_delayed_writer_does_not_take_its_name_back(cluster, client, False),
    ),
    "E4": (
        (commands, "_forget_writer", lambda head, name: head.writers.pop(name)),
        lambda _, client, __: writers.test_a_new_writer_fences_the_old_one_but_not_its_siblings(client, True),
    ),
    "E5": (
        (stream, "_follow", ends_with_the_outcome),
        lambda cluster, client, _: followers.test_following_ends_with_the_job_after_its_last_event(
            cluster, client, None
        ),
    ),
    "E6": (
        (cursor.Cursor, "_walk", skips_dropped_events),
        lambda _, client, __: calls.test_a_reader_whose_chunks_are_deleted_meanwhile_gets_an_error(client),
    ),
    "E7": (
        (commands, "_ms_until_offsets_are_past", lambda head, now_ms: 0),
        lambda _, client, __: calls.test_deleting_frees_all_keys_and_no_offset_recurs(client),
    ),
    "E8": (
        (commands, "replace_segments", replaces_what_is_left),
        lambda _, client, monkeypatch: calls.test_an_overtaken_compaction_changes_nothing(client, monkeypatch),
    ),
    "E9": (
        (store.StreamStore, "_deadline_ms", lambda self, stored_at: 0),
        calls.test_a_paused_client_does_not_reference_collected_chunks,
    ),
    "E10": (
        (writer, "is_superseded", mock.AsyncMock(return_value=False)),
        lambda cluster, client, _: attempts.test_an_old_attempt_cannot_take_the_name_of_a_later_one(
            cluster, client, "submit", False
        ),
    ),
    "E11": (
        (commands, "_jump_if_restored", lambda head, lineage, now_ms: None),
        lambda _, client, __: followers.test_a_restored_stream_reuses_no_offset(client, False),
    ),
    "E12": (
        (Attempt, "_is_overtaken", lambda self, record: False),
        lambda cluster, client, _: attempts.test_an_old_attempt_cannot_end_the_job_during_its_retry(
            cluster, client, "return"
        ),
    ),
}


@pytest.mark.heavy
@pytest.mark.parametrize("rule", MUTANTS)
async def test_streams_need_each_rule(rule, cluster, client, monkeypatch):
    mutant, test = MUTANTS[rule]
    with mock.patch.object(*mutant), pytest.raises(FAILURES):
        await test(cluster, client, monkeypatch)


@pytest.mark.heavy
@pytest.mark.parametrize("rule", ["E2", "E4"])
async def test_the_model_of_writers_notices_a_broken_rule(rule, cluster):
    with mock.patch.object(*MUTANTS[rule][0]), pytest.raises(pytest.fail.Exception):
        await model.test_competing_writers_are_stored_once_and_in_order(cluster, 0)

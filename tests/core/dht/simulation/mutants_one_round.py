"""Mutants of the one-round commit. Each breaks a rule in design/protocol.md, and a scenario or the model catches it."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

from msgspec.structs import replace
from mutants_transactions import together

from agi.core.dht.backup.merge import SnapshotMerge
from agi.core.dht.coordinator import linked as resolver
from agi.core.dht.coordinator.linked import LinkResolver
from agi.core.dht.coordinator.one_round import OneRoundCommits
from agi.core.dht.protocol.registers import linked
from agi.core.dht.protocol.registers.commit_all import DECLINED
from agi.core.dht.protocol.registers.consensus import State
from agi.core.dht.protocol.registers.rounds import Round
from agi.core.dht.replica import acceptor
from agi.core.dht.replica.replica import Replica
from lab.models import commit_model


def accepted_in_part() -> AbstractContextManager[Any]:
    """X12: a replica accepts all records of a transaction or none. Here it accepts those that it can."""
    users = (acceptor, commit_model)
    return together(
        *(mock.patch.object(user, "refuse_whole_transactions", lambda refusals, groups: refusals) for user in users)
    )


def reads_unlinked() -> AbstractContextManager[Any]:
    """X19: a key that was only read is linked too. Here only the coordinator checks it."""
    linked_states = OneRoundCommits._linked_states

    def only_written(self: OneRoundCommits, commit: Any, written: dict[bytes, State]) -> dict[bytes, State]:
        return {
            key: replace(state, link=state.link._replace(keys=[other for other in written if other != key]))
            for key, state in linked_states(self, commit, written).items()
            if key in written and state.link is not None
        }

    return mock.patch.object(OneRoundCommits, "_linked_states", only_written)


def never_in_doubt() -> AbstractContextManager[Any]:
    """X20: a link is not final until its outcome is known. Here a proposer adopts it like any other value."""
    return together(
        mock.patch.object(Round, "is_confirmed_by_quorum", True),
        mock.patch.object(commit_model, "is_confirmed_by_quorum", lambda copies: True),
    )


def no_commit_record() -> AbstractContextManager[Any]:
    """X21: the first link to go leaves a commit record. Here none does."""
    return mock.patch.object(linked, "confirm_link", lambda state, needs_record: replace(state, link=None))


def commit_record_dropped_early() -> AbstractContextManager[Any]:
    """X21: a commit record stays until no key has the link. Here the key's next round drops it."""
    simplified = linked.KnownCommits.prune_state
    return mock.patch.object(
        linked.KnownCommits, "prune_state", lambda self, state: simplified(self, replace(state, commit_records=()))
    )


def probed_once() -> AbstractContextManager[Any]:
    """X22: a rollback follows a second pass over the other keys. Here the first decides."""
    return together(*(mock.patch.object(user, "keys_to_probe_again", lambda traces: []) for user in (linked, resolver)))


def failed_probe_aborts() -> AbstractContextManager[Any]:
    """X22: a link stays until the other keys have answered. Here silence counts as no trace."""
    decide = LinkResolver._decide
    return mock.patch.object(
        LinkResolver, "_decide", lambda self, key, link, traces: decide(self, key, link, traces or {b"": 0})
    )


def copies_vouched_for() -> AbstractContextManager[Any]:
    """X23: a replica vouches only for what it has accepted whole. Here a copy counts too."""
    return together(
        mock.patch.object(Replica, "flag_unless_accepted_together", lambda self, key, record: record),
        mock.patch.object(
            commit_model, "is_confirmed_by_quorum", lambda copies: len({copy.ballot for copy in copies}) == 1
        ),
    )


def vouches_outlive_their_epoch() -> AbstractContextManager[Any]:
    """X23: a new topology voids all vouches. Here a replica keeps them."""

    class Kept(dict[bytes, bytes]):
        def clear(self) -> None:
            pass

    init = Replica.__init__
    moved = commit_model.moved

    def keeping(self: Replica, *given: Any, **named: Any) -> None:
        init(self, *given, **named)
        self.vouches = Kept()

    return together(
        mock.patch.object(Replica, "__init__", keeping),
        mock.patch.object(commit_model, "moved", lambda old, new: old if old.ballot >= new.ballot else moved(old, new)),
    )


def failure_means_undone() -> AbstractContextManager[Any]:
    """X24: only the anchor's history tells the outcome of a failed round. Here the commit is declined."""
    return mock.patch.object(OneRoundCommits, "give_up", lambda self, commit: self.end(commit, DECLINED))


def links_restored_as_they_are() -> AbstractContextManager[Any]:
    """B6: a restore resolves links. Here it keeps their values."""
    return mock.patch.object(SnapshotMerge, "_resolved", lambda self, key, record: record)

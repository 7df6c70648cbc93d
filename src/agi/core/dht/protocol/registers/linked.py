"""Linked records, with which a transaction commits in one round (X19 to X25).

The idea is that of CockroachDB's parallel commits. The transaction proposes a record for each of its keys at once. Each
has the key's new value and a *link*: the transaction's other keys, and the content to restore if it aborts. Nothing
else records the outcome at first. **The transaction has committed once every key has chosen its linked record.**

    a round on a key finds                               the key's next state
    a link of a transaction known to have committed      the new value, and a commit record unless another key has one
    any other link                                       the same link. The key is *in doubt*, and its operations wait

For a key in doubt, the coordinator probes the other keys for a *trace* of the transaction: its link or commit record.
A probe is a consensus round, so a linked record that it does not find can never be chosen later.

These rules concern only chosen states, so they hold however a record reaches a replica, and across membership changes.

Rule numbers such as X19 refer to design/protocol.md.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from agi.core.dht.errors import VersionConflict
from agi.core.dht.protocol.invariants import violated
from agi.core.dht.protocol.registers.consensus import (
    FORGET,
    PROBE,
    RESOLVE,
    CommitLink,
    CommitRecord,
    Done,
    State,
    Undo,
)

# The results of a PROBE.
NO_TRACE = 0
HAS_LINK = 1
HAS_COMMIT_RECORD = 2

KINDS_ALLOWED_IN_DOUBT = frozenset((PROBE, RESOLVE, FORGET))
"""The operations that run on a key in doubt. They neither reveal nor replace its value, and wait for nothing."""
FINISHED_COMMITS_MAX = 16_384
"""How many committed transactions a coordinator remembers after their last link is gone, so that later writes can drop
their commit records."""


class InDoubt:
    """The result of an operation that must wait, because its key belongs to a one-round commit of unknown outcome."""

    __slots__ = ("link",)

    def __init__(self, link: CommitLink) -> None:
        self.link = link


def with_link(before: State, after: State, name: bytes, other_keys: list[bytes]) -> State:
    """Returns the state that the transaction `name` proposes for a key: `after`, with a link. For a key that it only
    reads, pass `before` as `after`."""
    if before.link is not None or before.intent is not None:
        violated("X19", "a linked record must not replace another transaction's link or intent")
    undo = None
    if after is not before:
        undo = Undo(before.version, before.value, before.expires_ms, before.created_ms, before.abort_marker)
    return replace(after, link=CommitLink(name, other_keys, undo))


def confirm_link(state: State, *, needs_record: bool) -> State:
    """Returns the state without the link of a committed transaction. With `needs_record`, a commit record replaces the
    link, which is required unless another key of the transaction already has one (X21)."""
    link = state.link
    assert link is not None
    if not needs_record:
        return replace(state, link=None)
    return replace(state, link=None, commit_records=(*state.commit_records, CommitRecord(link.name, link.keys)))


def roll_back_link(state: State) -> State:
    """Removes the link of a transaction that cannot commit, and restores the key's content."""
    assert state.link is not None
    undo = state.link.undo
    if undo is None:
        return replace(state, link=None)
    *earlier, write = state.done
    if write.version != state.version:
        violated("X20", f"a key in doubt must stay at version {write.version}; got {state.version}")
    # The write stays in the history as a refusal, so that its version never recurs (R3) and no entry is lost (R4).
    history = (*earlier, Done(write.name, -write.version, VersionConflict.code))
    return replace(state, **undo._asdict(), done=history, link=None)


def trace_of(name: bytes, state: State) -> int:
    """Returns what a key's state shows of the transaction `name`: HAS_LINK, HAS_COMMIT_RECORD or NO_TRACE."""
    if state.link is not None and state.link.name == name:
        return HAS_LINK
    if any(record.name == name for record in state.commit_records):
        return HAS_COMMIT_RECORD
    return NO_TRACE


def keys_to_probe_again(traces: Mapping[bytes, int]) -> list[bytes]:
    """Returns the keys to probe a second time before calling `has_committed`, given the results of the first pass.

    One pass can miss a commit: key B is probed and has the link, B then gets the commit record, and so key C drops its
    link before it is probed. A second probe of B finds the record, which stays while any key has the link (X22).
    """
    if has_committed(traces.values()):
        return []
    return [key for key, trace in traces.items() if trace == HAS_LINK]


def has_committed(traces: Collection[int]) -> bool:
    """Whether a transaction has committed, given the latest PROBE results of its keys other than the one in doubt
    (X22). False proves no abort: it only permits a rollback of the key in doubt, which does nothing if the link has
    gone."""
    return HAS_COMMIT_RECORD in traces or NO_TRACE not in traces


class KnownCommits:
    """The committed transactions that one coordinator knows of, and which of their keys may still be linked.

    With this knowledge, a round removes a link or a commit record as a side effect. Losing it is always safe.
    """

    def __init__(self) -> None:
        self._linked: dict[bytes, tuple[int, list[bytes]]] = {}
        """For each transaction, how many keys it has, and those that may still have its link."""
        self._finished: dict[bytes, None] = {}
        """The transactions whose last link is gone, oldest first."""

    def __contains__(self, name: bytes) -> bool:
        return name in self._linked

    def add(self, name: bytes, keys: list[bytes]) -> None:
        """Notes that a transaction has committed, which means that its linked record was chosen at each of its keys."""
        self._linked.setdefault(name, (len(keys), [*keys]))

    def discard(self, name: bytes) -> None:
        self._linked.pop(name, None)

    def note_unlinked(self, name: bytes, key: bytes) -> None:
        """Notes that a key has chosen a state without this transaction's link."""
        _, linked = self._linked.get(name, (0, []))
        if key not in linked:
            return
        linked.remove(key)
        if not linked:
            del self._linked[name]
            self._finished[name] = None
            if len(self._finished) > FINISHED_COMMITS_MAX:  # Removing entries one by one takes quadratic time.
                newer_half = list(self._finished)[FINISHED_COMMITS_MAX // 2 + 1 :]
                self._finished = dict.fromkeys(newer_half)

    def next_to_unlink(self, name: bytes) -> list[bytes]:
        """Returns the keys whose links to remove next. At first that is a single key, which gets the commit record, so
        that the other keys need none."""
        count, linked = self._linked.get(name, (0, []))
        are_all_linked = len(linked) == count
        return linked[:1] if are_all_linked else list(linked)

    def prune_state(self, state: State) -> State:
        """Returns the state without the link and the commit records that are known to be unnecessary."""
        # No key can be in doubt about a finished transaction (X5).
        needed = tuple([record for record in state.commit_records if record.name not in self._finished])
        if len(needed) < len(state.commit_records):
            state = replace(state, commit_records=needed)
        if state.link is None:
            return state
        known = self._linked.get(state.link.name)
        if known is None:
            return state
        count, linked = known
        # The first link to go always leaves a commit record, so there is one if any link has gone.
        return confirm_link(state, needs_record=len(linked) == count)

"""Group commit: one sync for all pending writes, and no reply before that sync.

A reply that reveals a write is sent only after the sync that made the write durable (D1, D2). This applies to
acknowledgements and to reads that saw the write. After a failed sync, nothing is ever acknowledged again.

There are two groups: `syncing` is being synced, while `open` collects the next writes. If no sync is in flight, the
first write tells the driver to call `depart` at the end of the event loop iteration, which commits all writes that have
arrived by then. The driver performs the effects in order, reports each sync's result with `synced` or `failed`, and
calls `depart` again one iteration later.

    submit(w1) -> True            no sync in flight
    submit(w2) -> False           `depart` is already scheduled
    depart()   -> Commit(g1)      g1 contains w1 and w2
    submit(w3) -> False           w3 waits in the open group
    synced()   -> Release(replies to w1 and w2)
    depart()   -> Commit(g2)

After a slow sync, callers often write again just after the next sync has started, and would have to wait for two. A
group that is smaller than the recent ones therefore waits briefly for more writes (`Pause`), like PostgreSQL with
commit_delay and commit_siblings.

Rule numbers such as D1 refer to design/protocol.md.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Generic, NamedTuple, TypeVar

from agi.core.dht.errors import DHTError, Overloaded
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.protocol.invariants import violated

T = TypeVar("T")

EMPTY_WRITE_BYTES = 1024
"""What a reply that only waits for the sync counts as, so that their number is bounded too."""
GROUP_BYTES_MAX = 64 * 1024 * 1024
"""Maximum total size of the writes that wait for the next sync. Beyond it, callers get Overloaded until the disk
catches up."""


class Commit(NamedTuple):
    """Tells the caller to write these records and Paxos promises as one batch and fsync, then to report the result with
    `synced` or `failed`. `inserts` lists the keys that had no record before."""

    records: dict[bytes, bytes]
    inserts: list[bytes]
    promises: dict[bytes, bytes] = {}
    """The Paxos promises to store, by key. Do not modify it, because all commits without promises share one empty
    dict."""


class Release(NamedTuple, Generic[T]):
    """Tells the caller to send these held-back replies, because the writes that they acknowledge or read are now
    durable."""

    replies: list[T]


class Fail(NamedTuple, Generic[T]):
    """Tells the caller that a commit failed, so the waiting writers must get `error` instead of their `replies`."""

    replies: list[T]
    error: DHTError
    keys: Collection[bytes] = ()
    """The keys whose records were not stored."""


class Pause(NamedTuple):
    """Tells the caller to wait briefly for more writes, and then commit by calling `depart` with this group number."""

    group: int


_NO_PROMISES: dict[bytes, bytes] = {}
"""The empty dict shared by all commits that store no Paxos promises, which is nearly all, to save an allocation."""

Effect = Commit | Release[T] | Fail[T] | Pause


class _Group(Generic[T]):
    __slots__ = ("bytes", "inserts", "promises", "records", "replies")

    def __init__(self) -> None:
        self.records: dict[bytes, bytes] = {}
        self.inserts: list[bytes] = []
        self.promises = _NO_PROMISES
        self.replies: list[T] = []
        self.bytes = 0


class GroupCommit(Generic[T]):
    """A state machine that batches writes so that one fsync covers many, and holds back each reply until its write is
    durable. `T` is whatever the caller needs to send a reply later."""

    def __init__(self, bytes_max: int = GROUP_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._open: _Group[T] = _Group()
        self._syncing: _Group[T] | None = None
        self.error: DHTError | None = None
        self.groups = 0
        """How many commits have started. The open group will be number `groups + 1`."""
        self.last_durable_group = 0
        self.writes = 0
        self._previous_replies = 0
        self._expected_replies = 0
        """The size of the larger of the last two groups, or 0 if syncs are too fast to be worth waiting for writes."""
        self._paused_group = -1
        """The value of `groups` at the last pause. Each group pauses at most once."""

    @property
    def idle(self) -> bool:
        """Whether no write is queued or being synced, so that everything a reader can see is durable."""
        if self._syncing is not None:
            return False
        return not (self._open.replies or self._open.records or self._open.promises)

    def pending(self) -> tuple[str, int] | None:
        """For diagnosing stalled writes: returns a description of what they are waiting for, and the number of commits
        started so far (0 after a fatal error). Returns None if no write is waiting."""
        if self.error is not None:
            return f"the store rejects writes since a commit failed ({self.error.message}); restart the node", 0
        if self._syncing is not None:
            return "a sync has not returned; check the disk", self.groups
        if self.idle:
            return None
        return "a commit group was never sent to the store; restart the node", self.groups

    def overlay(self, key: bytes) -> bytes | None:
        """Returns a key's record if it was written but is not durable yet, or None. A read that uses this record must
        hold back its reply with `park` until the record is synced."""
        found = self._open.records.get(key)
        if found is None and self._syncing is not None:
            found = self._syncing.records.get(key)
        return found

    @property
    def queued_bytes(self) -> int:
        """The size of the writes that are queued for the next commit."""
        return self._open.bytes

    @property
    def unsynced(self) -> Mapping[bytes, bytes]:
        """All records that are not durable yet, whether queued or being synced. Some stores expose them only after the
        sync."""
        return self._open.records if self._syncing is None else self._syncing.records | self._open.records

    def submit(
        self,
        records: dict[bytes, bytes],
        inserts: Sequence[bytes],
        reply: T,
        promises: dict[bytes, bytes] | None = None,
    ) -> bool:
        """Queues records and Paxos promises for the next commit, and holds back `reply` until they are synced.

        Each record must be newer than the one that it replaces, and the last one for a key wins. An empty promise
        removes the stored one. Returns True if the caller must schedule `depart`, which starts the commit. Raises
        Overloaded or the store's error, in which case nothing was queued.
        """
        if self.error is not None:
            raise self.error

        group = self._open
        size = sum(map(len, records.values())) + HEADER * len(records)
        if promises:
            size += sum(len(key) + len(promise) for key, promise in promises.items()) + HEADER * len(promises)
        if not size:
            size = EMPTY_WRITE_BYTES
        if group.bytes and group.bytes + size > self._bytes_max:  # An empty group takes a write of any size.
            raise Overloaded(f"{group.bytes} bytes are already waiting to be written to disk")

        if group.records:
            group.records.update(records)
        else:
            group.records = records  # This saves a copy, so the caller must not use the dict again.
        group.inserts += inserts
        if promises:
            if group.promises:
                group.promises.update(promises)
            else:
                group.promises = dict(promises)
        group.bytes += size
        group.replies.append(reply)
        self.writes += len(records)

        if self._syncing is not None:
            return False  # The driver calls `depart` after that sync.
        # The first write schedules the commit, and the last expected one ends a pause early.
        return len(group.replies) in (1, self._expected_replies)

    def depart(self, paused: int | None = None) -> Commit | Pause | None:
        """Starts committing the queued writes (returns `Commit`), or asks to wait briefly for more (`Pause`). Returns
        None if there is nothing to do now. Call it at the end of an event loop iteration, or with `paused` when a pause
        ends."""
        if self._syncing is not None or not self._open.replies:
            return None
        if paused is not None:
            # If the group has filled up and left during its pause, the timer must not cut the next group's short.
            return self._start_commit() if paused == self.groups else None
        if len(self._open.replies) >= self._expected_replies:
            return self._start_commit()
        if self._paused_group == self.groups:
            return None  # It is already waiting.
        self._paused_group = self.groups
        return Pause(self.groups)

    def park(self, reply: T) -> None:
        """Holds back a reply until everything that is unsynced now is synced."""
        if self.error is not None:
            raise self.error
        if self.idle:  # No group would depart for this reply, and all later writes would queue behind it.
            violated("D2", "a reply may wait for a sync only while a write is unsynced; got none")
        if self._syncing is not None and not self._open.records and not self._open.promises:
            self._syncing.replies.append(reply)  # The running sync covers all that the reply can reveal.
        else:
            self._open.replies.append(reply)

    def synced(self, *, patient: bool = False) -> Release[T]:
        """Reports that the running commit is durable, and returns the replies that may now be sent. `patient` means
        that syncs are so slow that the next commit should wait briefly for more writes."""
        group = self._syncing
        if group is None:  # A failed commit has no group any more, so this also catches a sync that was retried.
            violated("D1", f"only a running commit can become durable; got a sync after commit {self.groups} had ended")
        self._syncing = None
        self.last_durable_group = self.groups
        count = len(group.replies)
        self._expected_replies = max(count, self._previous_replies) if patient else 0
        self._previous_replies = count
        return Release(group.replies)

    def failed(self, error: DHTError, *, fatal: bool) -> Fail[T]:
        """Reports that the running commit failed, and returns the replies that must fail with it. The queued writes
        fail too, because they were checked against the records that were not stored.

        A failed sync is `fatal`: the disk's state is unknown, so the store is never written again. If the store refused
        the write without storing anything, because the disk is full, later writes may succeed.
        """
        if fatal:
            self.error = error
        syncing_replies = [] if self._syncing is None else self._syncing.replies
        replies = syncing_replies + self._open.replies
        keys = tuple(self.unsynced)
        self._syncing = None
        self._open = _Group()
        return Fail(replies, error, keys)

    def _start_commit(self) -> Commit:
        self._syncing = self._open
        self._open = _Group()
        self.groups += 1
        return Commit(self._syncing.records, self._syncing.inserts, self._syncing.promises)

"""Conversation history: sessions and their ordered turns.

A session's key holds its head record, with the session's fields and newest turns. One `get` therefore reads them, and
one conditional write appends any number of turns. Older turns spill to chunks under separate keys (parts/sessions.py).

Turns are immutable, so a chunk's key determines its contents, and several writers can safely store the same chunk
concurrently. The head references a chunk only after the chunk is stored.

Only the head has a TTL, so a session expires as a whole. The nodes then delete its orphaned chunks.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Any

from google.protobuf.struct_pb2 import Struct

from agi.core.dht.client import DHTClient, Transaction
from agi.core.dht.cognitive.atomic import transact_with_retries
from agi.core.dht.cognitive.codec import Proto, check_changed_data, serialized
from agi.core.dht.cognitive.common import (
    apply,
    boottime,
    checked_client,
    checked_id,
    now_ms,
    read_all,
    unbatched_errors,
)
from agi.core.dht.cognitive.turns import (
    HASH_BYTES,
    KNOWN_TURNS,
    SESSION,
    NeedsOlderTurns,
    SessionHead,
    SpilledTurns,
    checked_turns,
    hashes_of,
    moved,
    opened,
    unknown,
)
from agi.core.dht.errors import AlreadyExists, DHTError, InvalidRequest, NotFound, TimedOut, VersionConflict
from agi.core.dht.parts.sessions import HEAD_PREFIX, chunk_key, chunk_names, index, indexes, named
from agi.core.dht.proto.dht_cognitive_pb2 import Session, Turn, TurnIds, Turns
from agi.core.dht.protocol.registers.transaction_terms import KEYS_MAX
from agi.core.dht.runtime.retry import TIMEOUT_S, retry_until_known
from agi.core.dht.types import check_value, whole_number

NEWEST = 20
NEWEST_BYTES = 64 * 1024
"""A session's main record keeps this many of the newest turns, so reading them costs one `get`. Every append rewrites
the record, so it keeps fewer if they take more than this many bytes, but always the last one."""
SPARE_TURNS = 40
SPARE_BYTES = 64 * 1024
"""Older turns move from a session's main record to a separate chunk once there are this many of them, or they take this
many bytes."""
BUSY = 4
"""SPARE_TURNS is multiplied by the number of concurrent appends to a session, up to this factor. Otherwise almost every
combined write would move turns to a new chunk."""
HEAD_BYTES = 1024 * 1024
"""If a session's main record is larger than this, its older turns must move to a chunk before the next append."""
HEADS_MAX = 64
"""How many sessions' decoded main records are cached for reuse by the next append."""
REFERENCE_WITHIN_S = 60.0
"""After a chunk of older turns is written, the session's main record must reference it within this time, because nodes
garbage-collect chunks that stay unreferenced for much longer."""
ATOMIC_END_RUNS = 2
"""How many times `end` tries to delete a session's main record and its chunks in one transaction, before it deletes
them separately."""
READ_CHUNKS = 32
"""How many chunks are read per batch when collecting turn ids."""
KNOWN_TURNS_ALL = 500_000
"""How many id hashes of older turns a process caches, across all sessions."""

_TURNS = Proto(Turns)
_IDS = Proto(TurnIds)


class Sessions:
    """Stores conversations as sessions with ordered turns.

    Besides its turns, an append rewrites the session's fields and usually at most 128 KiB of earlier turns, however
    long the session is. Concurrent appends through one client are combined into one write.

    Args:
        client: a connected client. `SyncSessions` takes a `SyncDHTClient`.
        ttl_seconds: a session expires this long after its last change, with all of its turns. None keeps it
            until `end`. All processes should use the same value.

    >>> async def example(client: DHTClient) -> None:
    ...     sessions = Sessions(client)
    ...     await sessions.create("s1", user_id="ada")
    ...     await sessions.append("s1", [{"turn_id": "t1", "speaker": "user", "text": "hello"}])
    ...     for turn in await sessions.turns("s1", 20):
    ...         print(turn.speaker, turn.text)
    """

    def __init__(self, client: DHTClient, *, ttl_seconds: float | timedelta | None = None) -> None:
        self._client = checked_client(client, self)
        self._ttl = ttl_seconds
        self._heads: OrderedDict[str, SessionHead] = OrderedDict()
        self._older: OrderedDict[str, SpilledTurns] = OrderedDict()
        self._appending: Counter[str] = Counter()
        self._moving: set[str] = set()

    async def create(
        self, session_id: str, *, user_id: str = "", data: Mapping[str, Any] | None = None, exist_ok: bool = False
    ) -> Session:
        """Creates and returns a session. With `exist_ok`, returns the existing session if there is one.

        Raises AlreadyExists, InvalidKey, InvalidValue.
        """
        key = _key(session_id)
        session = SESSION.message({"session_id": session_id, "user_id": user_id, "data": data or {}})
        session.created_ms = now_ms()
        session.incarnation = secrets.randbits(63) + 1
        if isinstance(data, Struct):  # Unlike a dict, it has already rounded its integers.
            check_changed_data(session, Struct())
        value = check_value(serialized(session))

        async def attempt(timeout: float) -> Session:
            try:
                await self._client.put(key, value, if_absent=True, ttl_seconds=self._ttl, timeout=timeout)
            except VersionConflict:
                stored = await self.get(session_id)
                if stored is None:  # Deleted concurrently; retry.
                    raise
                if stored.incarnation != session.incarnation and not exist_ok:
                    raise AlreadyExists(f"the session {session_id!r:.80} already exists") from None
                return stored
            return session

        return await retry_until_known(attempt)

    async def get(self, session_id: str) -> Session | None:
        """Returns the session with its newest turns in `recent`, or None."""
        while (session := await self._head(session_id)) is not None:
            with contextlib.suppress(_SessionDeleted):
                return await self._with_newest_turns(session)
        return None

    async def _head(self, session_id: str) -> Session | None:
        data = await self._client.get(_key(session_id))
        return None if data is None else SESSION.decode(data)

    async def update(self, session_id: str, change: Callable[[Session], object]) -> Session:
        """Atomically applies `change` to the session's fields, and returns the result. Concurrent changes are never
        lost: `change` is re-run after a conflict, so it must have no side effects. It may modify its argument, or
        return a changed copy.

        Raises NotFound, InvalidRequest if `change` modifies the turns, InvalidValue as `AgentStates.update`
        does, and the errors of `DHTClient.update`.
        """

        def changed(value: bytes | None) -> bytes:
            session = opened(value, session_id)
            apply(change, session)
            kept = SESSION.decode(value or b"")
            check_changed_data(session, kept.data)
            for field in ("session_id", "incarnation", "turns", "parts", "indexed", "recent"):
                if getattr(session, field) != getattr(kept, field):
                    raise InvalidRequest(
                        f"`change` must not modify {field}: return a copy of its argument, and add turns by `append`"
                    )
            return check_value(session.SerializeToString())

        stored = await self._client.update(_key(session_id), changed, ttl_seconds=self._ttl)
        session = SESSION.decode(stored or b"")
        with contextlib.suppress(_SessionDeleted, DHTError):  # The change is stored, so the call must not fail.
            return await self._with_newest_turns(session)
        return session

    async def append(
        self, session_id: str, turns: Sequence[Turn | Mapping[str, Any]], *, timeout: float = TIMEOUT_S
    ) -> int:
        """Appends turns atomically, and returns the session's total number of turns.

        A call has at most 10,000 turns. They are deduplicated by `turn_id`, so a failed call is safe to retry. A
        missing id is generated, and `at_ms` defaults to the current time.

        Raises NotFound, AlreadyExists if the session has a different turn with the same id, InvalidValue, and
        OutcomeUnknown or Unavailable if the cluster does not respond within `timeout` seconds.
        """
        new = checked_turns(turns)
        key = _key(session_id)
        count = 0
        spare = verified = False
        older = self._older.get(session_id)

        def added(value: bytes | None) -> bytes:
            nonlocal count, spare
            head = self._take_head(session_id, value)
            if older is not None and not verified and older.contradicts(head.session):
                raise _StaleCache
            fresh = head.new_turns(new, older)
            count = head.session.turns + len(fresh)
            if not fresh:
                raise _NothingNew
            if len(head.value) > HEAD_BYTES and _count_movable_turns(head.session):
                raise _HeadFull
            head.add(fresh)
            check_value(head.value)  # Nodes find a session's chunks only in a record that is not chunked itself.
            spare = _spare(head.session, len(head.value), SPARE_TURNS * min(BUSY, self._appending[session_id]))
            self._cache_head(session_id, head)
            return head.value

        async def attempt(timeout: float) -> bytes | None:
            nonlocal older, verified
            until = asyncio.get_running_loop().time() + timeout
            while asyncio.get_running_loop().time() < until:
                try:
                    return await self._client.update(key, added, ttl_seconds=self._ttl, timeout=timeout)
                except _NothingNew:
                    return None
                except _StaleCache:
                    current = await self._head(session_id)
                    verified = True
                    if current is None or (older is not None and older.contradicts(current)):
                        older = None
                        self._older.pop(session_id, None)
                except NeedsOlderTurns as behind:
                    older = await self._load_older(behind, older)
                except _HeadFull:  # Re-read, because `added` may have seen turns that are not stored yet.
                    current = await self._head(session_id)
                    if current is not None and _count_movable_turns(current):
                        await self._move(current)
            raise TimedOut("timed out reading or moving the session's older turns; nothing was appended")

        with self._track_append(session_id):
            stored = await retry_until_known(attempt, timeout)
        if stored is not None and spare and session_id not in self._moving:
            with contextlib.suppress(DHTError):  # The turns are stored; a later append retries the spill.
                await self._move(SESSION.decode(stored))
        return count

    def _take_head(self, session_id: str, value: bytes | None) -> SessionHead:
        """Decodes a session's main record, or takes the decoded form that the last append has cached. The caller may
        change the result."""
        head = self._heads.pop(session_id, None)
        return SessionHead(value, session_id) if value is None or head is None or head.value is not value else head

    def _cache_head(self, session_id: str, head: SessionHead) -> None:
        self._heads[session_id] = head
        if len(self._heads) > HEADS_MAX:
            self._heads.popitem(last=False)

    @contextlib.contextmanager
    def _track_append(self, session_id: str) -> Iterator[None]:
        self._appending[session_id] += 1
        try:
            yield
        finally:
            self._appending[session_id] -= 1
            if not self._appending[session_id]:
                del self._appending[session_id]
                if session_id in self._older:
                    self._older[session_id].trim()

    async def turns(self, session_id: str, limit: int | None = None) -> list[Turn]:
        """Returns the newest `limit` turns of a conversation (default: all), oldest first. The newest 20 turns,
        up to 64 KiB, are stored with the session itself, so reading them takes a single request. Raises NotFound if
        the session does not exist."""
        if limit is not None and (whole_number(limit) or 0) < 1:
            raise InvalidRequest(f"limit must be a positive integer; got {limit!r:.40}")
        while True:
            session = await self._head(session_id)
            if session is None:
                raise unknown(session_id)
            recent = list(session.recent)
            if limit is not None and limit <= len(recent):
                return recent[-limit:]
            missing = session.turns if limit is None else limit
            with contextlib.suppress(_SessionDeleted):
                older = await self._read(session, max(0, session.turns - missing))
                return (older + recent)[-missing:]

    async def end(self, session_id: str) -> bool:
        """Deletes a session and all of its turns. Returns whether it existed.

        If the call is interrupted, the nodes delete what is left within a day. A new session with the same id starts
        empty.
        """
        key = _key(session_id)
        last: Session | None = None
        runs = 0
        atomic = True

        async def gone(tx: Transaction) -> None:
            nonlocal last, runs, atomic
            if (value := await tx.get(key)) is None:
                return
            last = SESSION.decode(value)
            runs += 1
            chunks = named(last)
            # A busy writer can starve a large transaction, so fall back to deleting the head first.
            atomic = len(chunks) < KEYS_MAX and runs <= ATOMIC_END_RUNS
            for name in [key, *chunks] if atomic else [key]:
                tx.delete(name)

        await transact_with_retries(self._client, gone)
        if last is None:
            return False
        self._older.pop(session_id, None)
        rest = [] if atomic else named(last)
        if rest:  # If this call is interrupted, nodes delete them within a day.
            with unbatched_errors():
                await retry_until_known(lambda timeout: self._client.delete_many(rest, timeout=timeout))
        return True

    # --- older turns

    async def _with_newest_turns(self, session: Session) -> Session:
        """Completes `session.recent` with any of the newest turns that were too large to stay in the main record, and
        returns the session."""
        if len(session.recent) < min(NEWEST, session.turns):
            newest = [*await self._read(session, max(0, session.turns - NEWEST)), *session.recent]
            session.MergeFrom(Session(recent=newest))
            del session.recent[: -len(newest)]
        return session

    async def _load_older(self, behind: NeedsOlderTurns, older: SpilledTurns | None) -> SpilledTurns:
        """Loads what an append needs to detect duplicate turn ids: the id hashes of the session's older turns, or the
        chunks that hold turns whose hashes match."""
        session = behind.session
        if older is None or older.incarnation != session.incarnation:
            older = await self._load_index(session)
        start = max(older.end, moved(session) - KNOWN_TURNS)
        lacking = [
            (first, end, name)
            for first, end, name in chunk_names(session)
            if end > start or (behind.places and not behind.places.isdisjoint(range(first, end)))
        ]
        for number in range(0, len(lacking), READ_CHUNKS):
            some = lacking[number : number + READ_CHUNKS]
            values = await read_all(self._client, [name for _, _, name in some])
            for first, end, name in some:
                value = values[name]
                turns = [] if value is None else _TURNS.decode(value).turns
                if behind.places:
                    older.see(first, turns, end - first)
                older.add(hashes_of(turns).ljust(HASH_BYTES * (end - first), b"\0"), end)
        self._remember(session.session_id, older)
        return older

    async def _load_index(self, session: Session) -> SpilledTurns:
        """Loads the session's stored index of older turn ids. Sessions written by earlier versions have none."""
        latest: Session | None = session
        while latest is not None and latest.incarnation == session.incarnation and latest.indexed:
            number = latest.indexed
            [name] = indexes(latest)
            value = await self._client.get(name)
            if value is not None:
                return SpilledTurns(session.incarnation, sum(latest.parts[:number]), _IDS.decode(value).hashes)
            latest = await self._head(session.session_id)  # Another writer may have just replaced the index.
            if latest is not None and latest.indexed == number:
                break
        return SpilledTurns(session.incarnation)

    def _remember(self, session_id: str, older: SpilledTurns) -> None:
        self._older[session_id] = older
        self._older.move_to_end(session_id)
        while len(self._older) > 1 and sum(len(each) for each in self._older.values()) > KNOWN_TURNS_ALL:
            self._older.popitem(last=False)

    async def _read(self, session: Session, first: int) -> list[Turn]:
        """Returns a session's older turns, which are stored in separate chunks, from index `first` on.

        If a chunk is missing, raises _SessionDeleted if the session is gone, and otherwise NotFound. With a TTL, the
        chunk is skipped instead, because versions up to 0.8.0 let chunks expire before their session.
        """
        wanted = [(begin, name) for begin, end, name in chunk_names(session) if end > first]
        values = await read_all(self._client, [name for _, name in wanted])
        if missing := [name for name, value in values.items() if value is None]:
            reread = await self._head(session.session_id)
            if reread is None or reread.incarnation != session.incarnation:
                raise _SessionDeleted
            if not self._ttl:
                raise NotFound(f"the session {session.session_id!r:.80} is missing the chunk {missing[0]!r}")
        turns: list[Turn] = []
        for begin, name in wanted:
            turns += _TURNS.decode(values[name] or b"").turns[max(0, first - begin) :]
        return turns

    async def _move(self, session: Session) -> None:
        """Moves older turns out of the session's main record into a separate chunk, to keep the record small. `session`
        must be a version that was actually stored."""
        first = moved(session)
        count = _count_movable_turns(session)
        spare = session.recent[:count]
        name = chunk_key(session, first, first + count)
        items = {name: Turns(turns=spare).SerializeToString()}
        older = self._older.get(session.session_id)
        if older is None or older.incarnation != session.incarnation:
            older = SpilledTurns(session.incarnation)
        if older.end >= first:  # Otherwise this process has evicted the earlier ids.
            older.add(hashes_of(spare[older.end - first :]), first + count)
            self._remember(session.session_id, older)
            items[index(name)] = TurnIds(hashes=older.until(first + count)).SerializeToString()
        needed = False
        until = boottime() + REFERENCE_WITHIN_S
        replaced = list[str]()

        def shortened(value: bytes | None) -> bytes:
            nonlocal needed, replaced
            needed = False
            replaced = []
            head = opened(value, session.session_id)
            if head.incarnation != session.incarnation or moved(head) != first:
                needed = name in named(head)
                raise _NothingNew  # Another writer has already spilled them.
            if boottime() > until:  # This process was suspended, and nodes may have deleted the chunk.
                needed = True  # Another writer may be about to reference it.
                raise _NothingNew
            before = indexes(head)
            del head.recent[:count]
            head.parts.append(count)
            if len(items) > 1:
                head.indexed = len(head.parts)
                replaced = before
            return head.SerializeToString()

        self._moving.add(session.session_id)
        try:
            with unbatched_errors():
                await self._client.put_many(items)
            try:
                await self._client.update(_key(session.session_id), shortened, ttl_seconds=self._ttl)
            except (_NothingNew, NotFound):
                replaced = [] if needed else list(items)  # Safe to delete: no later head can reference them.
            with unbatched_errors():
                await self._client.delete_many(replaced)
        finally:
            self._moving.discard(session.session_id)


class _NothingNew(Exception):
    """Aborts an update of a session that would not change it."""


class _SessionDeleted(Exception):
    """Signals that the session was deleted while its older turns were being read, so the read must start over."""


class _StaleCache(Exception):
    """Signals that the cached ids of older turns contradict the session's main record, which must be read again."""


class _HeadFull(Exception):
    """Signals that the session's main record is full, so older turns must move to a chunk before more are appended."""


def _key(session_id: str) -> str:
    return HEAD_PREFIX + checked_id("session_id", session_id)


def _count_movable_turns(session: Session) -> int:
    """Returns how many of the oldest turns may move out of a session's main record. The newest turns must stay in
    it."""
    kept = size = 0
    for turn in reversed(session.recent[-NEWEST:]):
        size += turn.ByteSize()
        if kept and size > NEWEST_BYTES:
            break
        kept += 1
    return len(session.recent) - kept


def _spare(session: Session, size: int, least: int) -> bool:
    """Returns whether a session record of `size` bytes holds enough older turns, by count or by bytes, to move them to
    a separate chunk."""
    if size < min(NEWEST_BYTES, SPARE_BYTES):
        return len(session.recent) - NEWEST >= least
    spare = _count_movable_turns(session)
    return spare >= least or sum(turn.ByteSize() for turn in session.recent[:spare]) >= SPARE_BYTES

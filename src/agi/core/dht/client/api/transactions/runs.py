"""The runs of a transaction's function, and the retry state that leads from one run to the next.

The function sees its run only through a `Transaction` (client/api/transactions/__init__.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import math
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence

from agi.core.dht.client.api.base import CallGroup, core_of
from agi.core.dht.client.api.transactions.steps import ClientSteps
from agi.core.dht.errors import ClockSkew, DHTError, InvalidRequest, OutcomeUnknown, TimedOut, VersionConflict
from agi.core.dht.parts.large import MARK as LARGE
from agi.core.dht.parts.reassembly import MANIFESTS, reassemble
from agi.core.dht.protocol.registers.transaction_terms import BYTES_MAX, KEYS_MAX, UNCOMMITTED, NewValue, ReadValue
from agi.core.dht.runtime.backoff import Backoff
from agi.core.dht.runtime.call_clock import CallClock, PausingTimeout
from agi.core.dht.transactions.attempt import OUTCOME_TIMEOUT_MIN_S, Attempt
from agi.core.dht.transactions.groups import FUNCTION_S, GroupMember, RunAlone, RunAloneWithoutLocks, Writes
from agi.core.dht.transactions.heartbeats import HEARTBEAT_S
from agi.core.dht.transactions.steps import Conflict
from agi.core.dht.types import LOCK_PREFIX, encode_key

BACKOFF_MIN_S = 0.001
BACKOFF_MAX_S = 0.02
FIRST_WAIT_S = 0.5
"""How long a first run waits for a group. The group may be queued behind a slow function's locks, which a transaction
that only reads can pass. The Redis port, which reads ahead and nearly always writes, waits for half of its timeout."""
YIELD_EVERY = 64
"""A function yields to the event loop after this many reads, even if all of them were repeated."""


class ConflictTimeout(TimedOut, VersionConflict):
    """The transaction timed out because of other writers. It is also a VersionConflict, which tells the cause."""


def _conflict_timeout() -> ConflictTimeout:
    return ConflictTimeout("timed out retrying after write conflicts; nothing was written")


class RunState(enum.Enum):
    """How far a run has come. A run that fails before its function starts goes straight to ABANDONED.

    RUNNING -> ENDED -> COMMITTED
                 |
                 +----> ABANDONED
    """

    RUNNING = enum.auto()
    """The function may read and write."""
    ENDED = enum.auto()
    """The function has returned or raised, and the outcome is not decided yet."""
    COMMITTED = enum.auto()
    ABANDONED = enum.auto()
    """The run is over, and is not known to have committed."""


class Run:
    """One run of a transaction's function: what it has read and written, and its place in a group.

    Attributes:
        retries: the state of the `transact` call.
        attempt: its own attempt, or that of its group.
        member: its membership of a group, if it has joined one.
        read_keys: the keys that the function has read.
        written: the function's buffered writes.
        before_commit: the checks to call once the function has returned.
        after_commit: the actions to await if the run commits.
        conflict: why the run cannot commit, even if the function catches the exception.
        read_error: the latest other error of a read.
        slack_s: the time that would be left if the function had taken none of its own.
    """

    def __init__(self, retries: TransactionRetries, attempt: Attempt) -> None:
        self.retries = retries
        self.attempt = attempt
        self.state = RunState.RUNNING
        self.member: GroupMember | None = None
        self.read_keys: set[bytes] = set()
        self.written: Writes = {}
        self.before_commit: list[Callable[[], None]] = []
        self.after_commit: list[Callable[[], Awaitable[object]]] = []
        self.conflict: Conflict | ClockSkew | None = None
        self.read_error: DHTError | None = None
        self.slack_s = 0.0
        self._reads = 0
        self._has_read_ahead = False
        self._is_widened = False
        self._earlier: Writes = {}
        """The writes of the earlier members of its group."""

    def end_function(self) -> None:
        """Refuses all further reads and writes."""
        if self.state is RunState.RUNNING:
            self.state = RunState.ENDED

    def abandon(self) -> None:
        """Releases whatever the run still has: its locks, or its place in a group."""
        if self.state is not RunState.COMMITTED:
            self.state = RunState.ABANDONED
        if (member := self.group_member()) is None:
            self.attempt.release()
        else:
            member.leave()

    async def get(self, names: dict[str, bytes]) -> dict[str, bytes | None]:
        keys = [*names.values()]
        own = {raw: self.written[raw] for raw in keys if raw in self.written} if self.written else {}
        await self.load([raw for raw in keys if raw not in own] if own else keys)
        values = {}
        for key, raw in names.items():
            value = values[key] = (own.get(raw) or self._earlier.get(raw) or self.attempt.seen[raw]).value
            if value is not None and value.startswith(MANIFESTS) and raw not in own:
                values[key] = await self._reassemble(key, value)
        return values

    async def _reassemble(self, key: str, manifest: bytes) -> bytes:
        if manifest.startswith(LARGE):
            raise InvalidRequest(f"a transaction cannot read {key!r:.80}: it is a large value, stored in chunks")
        read = self.retries.core.parts_reader(max(self.retries.left_s, OUTCOME_TIMEOUT_MIN_S))
        if read is None:
            return manifest
        clock = self.retries.clock

        async def read_parts(keys: list[bytes]) -> Sequence[bytes | None]:
            clock.keys.update(keys)
            return await read(keys)

        clock.reads += 1
        try:
            header, value = await reassemble(read_parts, key, manifest)
        finally:
            clock.reads -= 1
        if header or value is None:  # The key has changed since it was read.
            self.conflict = Conflict()
            raise self.conflict
        return value

    async def expect(self, key: str, version: int) -> None:
        raw = encode_key(key)
        await self.load([raw])
        found = self.found(raw).version
        if found == UNCOMMITTED:  # The error must report a real version.
            self.retries.alone = True
            self.conflict = Conflict()
            raise self.conflict
        if found != version:
            raise VersionConflict(f"{key!r:.80} is at version {found}, not at {version}", version=found)

    def write(self, key: str, new: NewValue) -> None:
        if self.state is not RunState.RUNNING:
            raise InvalidRequest("the transaction has ended: write only inside its function")
        raw = _writable(key)
        self.written[raw] = new.after(self.written.get(raw)) if new.keep_ttl else new

    async def load(self, keys: list[bytes], *, snapshot: bool = True, ahead: bool = False) -> None:
        """Adds keys to the read set. The first read joins a group if this client is writing one of them."""
        if self.state is not RunState.RUNNING:
            raise InvalidRequest("the transaction has ended: read only inside its function")
        left_s = self.retries.left_s
        self.retries.clock.keys.update(keys)
        self.retries.clock.reads += 1
        self._reads += 1
        try:
            if not self._reads % YIELD_EVERY:
                await asyncio.sleep(0)
            if left_s <= 0:
                raise self.retries.timed_out(self)
            if self.conflict is not None:
                raise self.conflict.with_traceback(None)
            is_first = not self.read_keys and not self._has_read_ahead and self.member is None
            if ahead:
                self._has_read_ahead = True
            else:
                self.read_keys.update(keys)
            if is_first:
                self.member = self.retries.join_if_busy(keys)
                if self.member is not None:
                    await self._wait_or_leave(self.member, math.inf if ahead else FIRST_WAIT_S)
            if self.member is not None:
                await self.await_turn()
            try:
                await self._fetch(keys, snapshot=snapshot, ahead=ahead)
            except TimedOut as error:
                self.retries.raise_if_contended(error)
                raise
            if self.member is not None:
                await self.await_turn()  # The group may have gone on without this member.
        except (Conflict, ClockSkew) as conflict:
            self.conflict = conflict
            raise
        except DHTError as error:
            self.read_error = error
            raise
        finally:
            self.retries.clock.reads -= 1
            self.slack_s -= left_s - self.retries.left_s

    async def _wait_or_leave(self, member: GroupMember, wait_s: float) -> None:
        if not await self.retries.wait(member.called, min(wait_s, self.retries.left_s / 2)):
            self.member = None
            member.leave()
            member.called.set()  # Wakes the function's concurrent reads.

    async def _fetch(self, keys: list[bytes], *, snapshot: bool, ahead: bool) -> None:
        if self._earlier:
            keys = [key for key in keys if key not in self._earlier or self._earlier[key].keep_ttl]
        attempt = self.attempt
        member = self.member
        if member is not None:
            left_s = self.retries.left_s
            member.reads += 1
        try:
            if ahead:
                await attempt.prefetch(keys)
            else:
                await (attempt.load_snapshot(keys, self.read_keys) if snapshot else attempt.load(keys))
            # Stop a function that loops on a contradiction which the rechecks did not cover.
            if self._reads > KEYS_MAX and self._reads.bit_count() == 1 and not await attempt.validate():
                raise Conflict
        finally:
            if member is not None:
                member.reads -= 1
                member.read_s += left_s - self.retries.left_s

    async def await_turn(self) -> None:
        """Waits until the function may run in its group, if it has one. Raises Conflict if it no longer may."""
        member = self.member
        if member is None:
            return
        if not await self.retries.wait(member.called, self.retries.left_s):
            raise _conflict_timeout()
        if self.member is not member:
            return
        if member.attempt is None or member.ended.is_set():
            raise Conflict
        self.attempt = member.attempt
        self._earlier = member.earlier

    def found(self, key: bytes) -> ReadValue:
        """Returns a loaded key's state from before this transaction."""
        new = self._earlier.get(key)
        if new is None:
            return self.attempt.seen[key]
        if new.value is None:
            return ReadValue(0, None)
        if new.keep_ttl:
            return ReadValue(UNCOMMITTED, new.value, self.attempt.seen[key].expires_ms)
        return ReadValue(UNCOMMITTED, new.value, new.expires_ms or (new.ttl_ms and self.retries.now_ms() + new.ttl_ms))

    def group_member(self) -> GroupMember | None:
        """Returns the transaction's membership of a group, or None if it owns its attempt."""
        if self.member is not None and self.member.detached and self.member.attempt is not None:
            self.attempt = self.member.attempt
            self.member = None
        return self.member

    def compute_time_s(self) -> float:
        """Returns the seconds that the transaction's function has spent computing, without the time of its reads."""
        return self.slack_s - self.retries.left_s

    async def begin_bulk(self, contended: list[bytes], *, at_once: bool) -> None:
        self.retries.alone = self.retries.is_bulk = True
        self.attempt.make_bulk()
        try:
            await self.attempt.lock_keys(contended, first_retry=at_once)
        except (Conflict, ClockSkew) as conflict:
            self.conflict = conflict
            raise

    def widen(self, more_keys: int) -> None:
        """Makes this a bulk transaction if its writes, or `more_keys` further keys, exceed the ordinary limits. Raises
        Conflict if the function must start again for that, because it may have locks."""
        if self._is_widened:
            return
        size = sum(len(new.value or b"") for new in self.written.values())
        if len(self.read_keys.union(self.written)) + more_keys <= KEYS_MAX and size <= BYTES_MAX:
            return
        may_have_locks = self.member is not None or self.retries.locks_first
        self.retries.alone = self.retries.is_bulk = True
        if may_have_locks:
            self.conflict = Conflict()
            raise self.conflict
        self.attempt.make_bulk()
        self._is_widened = True

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        member = self.member
        left_s = self.retries.left_s
        if member is not None:
            member.reads += 1
        try:
            yield
        finally:
            taken_s = left_s - self.retries.left_s
            self.slack_s -= taken_s
            if member is not None:
                member.reads -= 1
                member.read_s += taken_s
                member.script_s += taken_s

    def recheck_at_commit(self, recheck: Callable[[], Awaitable[bool]]) -> None:
        self.retries.alone = True
        if self.group_member() is not None:
            self.conflict = Conflict()
            raise self.conflict
        self.attempt.validate_ranges_with(recheck)


def _writable(key: str) -> bytes:
    raw = encode_key(key)
    if raw.startswith(LOCK_PREFIX):
        raise InvalidRequest("a transaction cannot write a lock's key, because that would block the holder's renewals")
    return raw


class TransactionRetries:
    """The retry state of one `transact` call, shared by the asyncio and blocking clients.

    Its `with` block is recorded as one call in the client's statistics, however many runs and requests it takes. The
    block may run in any thread.

    Attributes:
        clock: the clock of its timeout.
        alone: whether the transaction stays out of groups, because it is fenced or slow, or its group failed.
    """

    def __init__(
        self, client: CallGroup, steps: ClientSteps, timeout_s: float, fence: tuple[bytes, int] | None
    ) -> None:
        self.client = client
        self.core = core_of(client)
        self._steps = steps
        self._groups = steps.groups
        self.clock = CallClock(self.core.clock.monotonic)
        self._call_clocks = self.core.live().call_clocks
        self._until = self.clock.now() + timeout_s
        self._fence = fence
        self.alone = fence is not None
        self.is_bulk = False
        self._keys: Collection[bytes] = ()
        """The keys that earlier runs used. The next run locks them first, or waits for them in a group."""
        self._min_since = 0
        self._losses = 0
        self._contended = False
        self._silent_s = 0.0
        """The longest that the function has kept heartbeats from being sent, by holding the GIL or the event loop."""
        self._pauses = 0
        self._operation = "update"
        self._key_count = 0

    @property
    def locks_first(self) -> bool:
        """Whether a run that is in no group locks keys before its function starts."""
        return bool(self._keys) and not self.is_bulk

    def lock_first(self, key: bytes) -> None:
        """Makes the first run lock a key. It counts as a retry, so that any later run locks its keys in order (X8)."""
        self._keys = {key}
        self._losses = 1
        self.alone = True

    def __enter__(self) -> None:
        self._began = self._steps.monotonic()
        self._call_clocks[self.clock] = None

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: object) -> None:
        del self._call_clocks[self.clock]
        if isinstance(error, DHTError):
            self.core.calls.failed(self._operation, error)
        self.core.calls.ended(self._operation, self._steps.monotonic() - self._began, keys=self._key_count)

    @property
    def left_s(self) -> float:
        return self._until + self.clock.paused_s - self._steps.monotonic()

    def function_timeout(self) -> PausingTimeout:
        """Returns the timeout that cancels a coroutine function at the deadline."""
        return PausingTimeout(self.clock, self._until, self._steps.late_timers)

    async def wait(self, event: asyncio.Event, seconds: float) -> bool:
        """Returns whether the event is set within this time."""
        if not event.is_set():
            with contextlib.suppress(TimeoutError), self.clock.timeout(seconds):
                await event.wait()
        return event.is_set()

    def now_ms(self) -> int:
        return self.core.time.expiry_ms()

    def timed_out(self, run: Run) -> TimedOut:
        """Returns the error for a function that was still running at the deadline."""
        if self._keys or (run.member is not None and not run.member.detached):
            return _conflict_timeout()
        return TimedOut("the transaction's function timed out; nothing was written")

    def raise_if_contended(self, error: BaseException) -> None:
        """Raises ConflictTimeout if `error` is a timeout and conflicts had used up the transaction's time."""
        if type(error) is TimedOut and self._contended:
            raise _conflict_timeout() from error

    async def begin(self) -> Run:
        """Starts a run. Raises TimedOut, or another DHTError."""
        while (left_s := self.left_s) > 0:
            run = Run(self, self._steps.new_attempt(self._min_since, self._until, self.clock, self._fence))
            try:
                if self._keys:
                    await self._reserve_keys(run)
                    left_s = self.left_s
            except (Conflict, ClockSkew) as conflict:
                await self._prepare_rerun(run, conflict if run.member is None else run.member.failure)
            except BaseException as error:
                run.abandon()
                self.raise_if_contended(error)
                raise
            else:
                run.slack_s = left_s
                self.clock.is_in_function = True
                return run
        raise _conflict_timeout()

    async def _reserve_keys(self, run: Run) -> None:
        """Waits for the keys that earlier runs used, in a group or by locking them."""
        self.clock.keys.update(self._keys)
        if not self.alone:
            run.member = self._join(self._keys)
            await run.await_turn()
        elif self.locks_first:
            await run.attempt.lock_keys(self._keys, first_retry=self._losses == 1)
            if self._silent_s > 2 * HEARTBEAT_S:
                await run.attempt.locks.extend_heartbeat_timeout(min(2 * self._silent_s, self.left_s))

    def join_if_busy(self, keys: Collection[bytes]) -> GroupMember | None:
        """Queues for a group if this client is writing one of these keys."""
        return None if self.alone or len(keys) > KEYS_MAX or not self._groups.is_busy(keys) else self._join(keys)

    def _join(self, keys: Collection[bytes]) -> GroupMember:
        self.clock.is_contended = True
        member = GroupMember(keys, self.clock, self._until, self._min_since, self._losses)
        self._groups.join(member)
        return member

    async def finish(self, run: Run) -> bool:
        """Commits the function's writes. Returns False if there was a conflict and the function must run again."""
        self._note_duration(run)
        self.clock.keys.update(run.written)
        self._operation = "update" if run.written else "get_many"
        self._key_count = len(run.written or run.read_keys)
        try:
            if self.left_s <= 0:
                raise self.timed_out(run)
            if run.member is None and not run.read_keys:  # Writes that depend on no read can join a group as they are.
                run.member = self.join_if_busy(run.written)
            if run.conflict is None and run.member is not None and not run.member.called.is_set():
                with contextlib.suppress(Conflict):
                    await run.await_turn()
            for check in run.before_commit:
                check()
            if not await self._conclude(run, run.written):
                return False
            run.state = RunState.COMMITTED
        finally:
            run.abandon()
        for action in run.after_commit:
            await action()
        return True

    async def failed(self, run: Run, error: Exception) -> bool:
        """Returns whether the caller gets the function's error. Otherwise the error may come from reads that were not
        true together, and the function must run again."""
        self._note_duration(run)
        try:
            return error is run.read_error or await self._conclude(run, None)
        finally:
            run.abandon()

    def _note_duration(self, run: Run) -> None:
        """Called when the function has ended."""
        self.clock.is_in_function = False
        self.clock.is_contended = False
        if (own_s := run.compute_time_s()) > FUNCTION_S:
            self.alone = True
            self._silent_s = max(self._silent_s, min(own_s, run.attempt.locks.silent_s))

    async def give_up(self, run: Run) -> None:
        """Abandons a run in the client's event loop."""
        run.abandon()

    async def _conclude(self, run: Run, written: Writes | None) -> bool:
        """Commits the writes, or for None only validates the reads. Returns False if the function must run again."""
        member = run.group_member()
        attempt = run.attempt
        failure: Exception | None = run.conflict
        may_join_group = written and not self.alone
        if member is not None:
            failure = await self._conclude_in_group(run, member, written or {})
        elif failure is None and may_join_group and self._groups.is_busy(run.read_keys):
            self._remember(run)  # It would lose against this client's own write, so it runs again in a group.
            self._contended = True
            return False
        elif failure is None:
            self._groups.use(written or ())
            try:
                # A failure to fence must not hide the function's own error.
                await (attempt.confirm_reads(DHTError) if written is None else attempt.finish(written))
            except (Conflict, ClockSkew) as conflict:
                failure = conflict
            except TimedOut as error:
                self.raise_if_contended(error)
                raise
            finally:
                self._groups.free(written or (), attempt.resolving)
        if failure is not None:
            await self._prepare_rerun(run, failure)
        return failure is None

    async def _conclude_in_group(self, run: Run, member: GroupMember, written: Writes) -> Exception | None:
        """Hands the writes to the group and waits for its outcome (X10). Returns why the function must run again."""
        if member.ended.is_set():  # The group ended without these writes.
            return member.failure
        if run.conflict is not None or member.attempt is None:
            return run.conflict or RunAlone()
        member.writes.set_result(written)
        if not await self.wait(member.ended, self.left_s + (OUTCOME_TIMEOUT_MIN_S if written else 0)):
            if not written:
                raise _conflict_timeout()
            raise OutcomeUnknown("the transaction may or may not have committed: no answer by the deadline")
        failure = member.failure
        if written and isinstance(failure, OutcomeUnknown):
            raise OutcomeUnknown(failure.message, needed=failure.needed, answered=failure.answered)
        return failure

    def _remember(self, run: Run) -> None:
        used = {*run.read_keys, *run.written}
        # The latest keys take priority, so that the locks stay bounded when every run uses different keys.
        self._keys = set([*sorted(used), *sorted(set(self._keys) - used)][:KEYS_MAX])

    async def _prepare_rerun(self, run: Run, failure: Exception | None) -> None:
        run.abandon()
        self._remember(run)
        if isinstance(failure, RunAloneWithoutLocks):
            self._keys = ()
        self._min_since = failure.min_since if isinstance(failure, Conflict) else 0
        self._losses += 1
        self.clock.is_contended = True
        self._contended = self._contended or isinstance(failure, Conflict)
        self.alone = self.alone or isinstance(failure, RunAlone)
        if self.alone or self._losses > 1:  # Otherwise the members of a group that lost would not meet again.
            pause_s = Backoff(BACKOFF_MIN_S, BACKOFF_MAX_S).after(self._pauses)
            self._pauses += 1
            await asyncio.sleep(self.core.rng.random() * pause_s)

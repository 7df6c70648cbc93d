"""Group commit: one client's transactions on the same keys share an attempt, instead of conflicting with each other.

A transaction that needs a key which its own client is writing waits in a queue. Once their keys are free, queued
transactions with overlapping keys form a group. Their functions run in order, each in its caller's task or thread, and
each sees the writes of those before it. One attempt then commits them all, so the nodes see a single transaction.

No member returns or raises before that attempt has succeeded (X10).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection
from typing import NamedTuple, TypeAlias

from agi.core.dht.errors import ClockSkew, DHTError, OutcomeUnknown, StorageFull
from agi.core.dht.protocol.registers.transaction_terms import KEYS_MAX, NewValue
from agi.core.dht.runtime.call_clock import CallClock
from agi.core.dht.transactions.attempt import Attempt
from agi.core.dht.transactions.steps import Conflict, StepRunner

Writes: TypeAlias = dict[bytes, NewValue]

GROUP_KEYS_MAX = KEYS_MAX * 3 // 4
"""The most keys with which a group starts. It leaves room for those that its functions have not named yet."""
GROUP_CALLS_MAX = 256
"""The most members of a group."""
FUNCTION_S = 0.05
"""How long a function may take in a group, not counting its reads. Once the first function has returned, the others
must start within this time."""
TURN_MAX_S = 2.0
"""How long a function may take in a group, including its reads."""
SCRIPTS_S = 0.5
"""How much later a group's functions may start because earlier ones have waited for Redis scripts."""


class RunAlone(Exception):
    """None of the member's writes were committed, and it must run again outside any group."""


class RunAloneWithoutLocks(RunAlone):
    """Tells a member to run alone and without locks, because the store had no space for its group. Locks would take
    space too, for a transaction that may then be refused (S3)."""


class GroupMember:
    """A transaction's place in a group commit, from joining the queue until the group's outcome. The transaction and
    the group communicate through it.

    Attributes:
        until: its deadline by `clock`.
        losses: how many conflicts the transaction has lost. If any member has lost one, the group locks its keys.
        min_since: the lowest starting version (`Attempt`'s `since`) that the group's attempt may use (X3).
        called: set when its function may run, or when the group has failed before that.
        attempt, earlier: once its function may run, the group's attempt and the writes of the earlier members.
        writes: receives its function's writes.
        ended, failure: `ended` is set once the outcome is known. `failure` is then the error, or None on success.
        detached: whether its function ran first and was too slow for a group, so it continues the attempt alone.
        present: during the commit, the members of its group that are still waiting.
        reads, read_s: how many of its reads are in flight, and how long the finished ones took.
        script_s: the part of `read_s` that the Redis port spent on running commands and scripts.
    """

    __slots__ = (
        "attempt", "called", "clock", "detached", "earlier", "ended", "failure", "has_left", "keys", "losses",
        "min_since", "present", "read_s", "reads", "script_s", "until", "writes",
    )  # fmt: skip

    def __init__(self, keys: Collection[bytes], clock: CallClock, until: float, min_since: int, losses: int) -> None:
        self.keys = [*keys]
        self.clock = clock
        self.until = until
        self.min_since = min_since
        self.losses = losses
        self.called = asyncio.Event()
        self.ended = asyncio.Event()
        self.attempt: Attempt | None = None
        self.earlier: Writes = {}
        self.writes: asyncio.Future[Writes] = asyncio.get_running_loop().create_future()
        self.failure: Exception | None = None
        self.detached = False
        self.has_left = False
        self.present: set[GroupMember] = set()
        self.reads = 0
        self.read_s = 0.0
        self.script_s = 0.0

    def leave(self) -> None:
        """Withdraws, unless the group already has the member's writes. It then commits them as long as any member
        waits, because aborting for each that leaves would starve the others. They overwrite no later write (X3)."""
        if not self.writes.done():
            self.writes.set_result({})
        self.has_left = True
        if self in self.present:
            self.present.remove(self)
            if not self.present and self.attempt is not None:
                self.attempt.withdraw()

    def end(self, failure: Exception | None) -> None:
        self.failure = failure
        self.called.set()
        self.ended.set()


class _FormingGroup(NamedTuple):
    """Members that will share an attempt, and all of their keys."""

    keys: set[bytes]
    members: list[GroupMember]


class GroupQueue:
    """Tracks the keys that one client's transactions are writing, and forms groups of those that wait for them.

    Args:
        new_attempt: creates an attempt, given its lowest starting version, its deadline and the deadline's clock.

    Attributes:
        combined: the number of transactions that needed no attempt of their own.
        locks_at_once: whether a group, like a single transaction, requests all locks at once after its first conflict.
    """

    def __init__(
        self, steps: StepRunner, new_attempt: Callable[[int, float, CallClock], Attempt], *, locks_at_once: bool = False
    ) -> None:
        self._steps = steps
        self._new_attempt = new_attempt
        self._waiting: list[GroupMember] = []
        self._wanted: set[bytes] = set()
        self._in_use: dict[bytes, int] = {}
        """How many attempts use each key. An attempt counts until its intents are resolved."""
        self._forming = False
        self.combined = 0
        self.locks_at_once = locks_at_once

    def is_busy(self, keys: Collection[bytes]) -> bool:
        """Whether an attempt uses any of these keys, or a queued member waits for one."""
        return not self._in_use.keys().isdisjoint(keys) or not self._wanted.isdisjoint(keys)

    def join(self, member: GroupMember) -> None:
        self._enqueue(member)
        self._form_soon()

    def use(self, keys: Collection[bytes]) -> None:
        for key in keys:
            self._in_use[key] = self._in_use.get(key, 0) + 1

    def free(self, keys: Collection[bytes], resolving: asyncio.Future[None] | None) -> None:
        """Releases keys that `use` has marked as in use, once the task `resolving` has resolved their intents."""
        if resolving is not None and not resolving.done():
            resolving.add_done_callback(lambda _: self.free(keys, None))
            return
        for key in keys:
            users = self._in_use.pop(key) - 1
            if users:
                self._in_use[key] = users
        self._form_soon()

    def _form_soon(self) -> None:
        if self._waiting and not self._forming:
            self._forming = True
            asyncio.get_running_loop().call_soon(self._form)

    def _form(self) -> None:
        """Starts a group for each set of overlapping members whose keys are free. Each key is served in FIFO order."""
        self._forming = False
        waiting = self._waiting
        self._waiting = []
        self._wanted = set()
        groups: list[_FormingGroup] = []
        for member in waiting:
            if member.writes.done():  # It has left.
                continue
            # Keys that an earlier member still waits for count as busy, so that no member overtakes it.
            if self.is_busy(member.keys):
                self._enqueue(member)
                continue
            # The member connects all groups that it overlaps, so they merge into one.
            overlapping = [group for group in groups if not group.keys.isdisjoint(member.keys)]
            merged = _FormingGroup(set(member.keys), [])
            for group in overlapping:
                merged.keys.update(group.keys)
                merged.members.extend(group.members)
            merged.members.append(member)
            is_too_large = len(merged.keys) > GROUP_KEYS_MAX or len(merged.members) > GROUP_CALLS_MAX
            if overlapping and is_too_large:  # A member on its own may exceed the limit.
                self._enqueue(member)
                continue
            groups = [group for group in groups if group.keys.isdisjoint(merged.keys)]
            groups.append(merged)
        for group in groups:
            self.use(group.keys)
            self._steps.later(self._run(sorted(group.keys), group.members))

    def _enqueue(self, member: GroupMember) -> None:
        self._waiting.append(member)
        self._wanted.update(member.keys)

    async def _run(self, keys: list[bytes], members: list[GroupMember]) -> None:
        """Runs a group's attempt, and gives every member the outcome."""
        # Only a cancellation leaves this in place.
        failure: Exception | None = OutcomeUnknown("the transaction may or may not have committed: the client closed")
        attempt = None
        first = members[0]
        try:
            for member in members:
                member.clock.keys.update(keys)
            last = max(members, key=lambda each: each.until + each.clock.paused_s)
            attempt = self._new_attempt(max(each.min_since for each in members), last.until, last.clock)
            attempt.is_shared = True
            most_losses = max(each.losses for each in members)
            takes_locks = most_losses > 0
            if takes_locks:
                first_retry = most_losses == 1 and (self.locks_at_once or len(members) == 1)
                await attempt.lock_keys(keys, first_retry=first_retry)
            await attempt.prefetch(keys)
            # A slow function must not take over the locks on other members' keys.
            may_detach = not takes_locks or set(first.keys).issuperset(keys)
            written = await self._run_functions(attempt, members, may_detach=may_detach)
            if first.detached:
                # The slow function owns the attempt now, so it must not be released below.
                attempt.hand_over(first.until, first.clock)
                attempt = None
                return
            undeclared = [*written.keys() - keys]
            self.use(undeclared)
            keys += undeclared
            for member in members:
                member.clock.keys.update(undeclared)
            present = {each for each in members if each.attempt is attempt and not each.has_left}
            for member in present:
                member.present = present
            if not present:
                attempt.withdraw()
            await attempt.finish(written)
            failure = None
            self.combined += max(0, len(members) - 1)
        except (Conflict, ClockSkew, OutcomeUnknown) as error:
            failure = error
        except StorageFull:
            failure = RunAloneWithoutLocks()
        except DHTError:  # A limit or a permission may concern only one member. Each finds out by itself.
            failure = RunAlone()
        finally:
            if attempt is not None:
                attempt.release()
            self.free(keys, None if attempt is None else attempt.resolving)
            for member in members:
                member.end(failure)

    async def _run_functions(self, attempt: Attempt, members: list[GroupMember], *, may_detach: bool) -> Writes:
        """Runs the members' functions in turn, and returns their combined writes. Members that were too slow or got no
        turn are removed from `members`."""
        written: Writes = {}
        index = 0
        last_start = math.inf  # The first function always runs.
        scripts_s = 0.0
        while index < len(members) and self._steps.monotonic() < last_start + min(scripts_s, SCRIPTS_S):
            member = members[index]
            if not member.writes.done():
                member.attempt = attempt
                member.earlier = written
                await self._give_turn(member)
                last_start = min(last_start, self._steps.monotonic() + FUNCTION_S)
                scripts_s += member.script_s
            if not member.writes.done():
                # It is too slow for a group. Only the first member has seen no uncommitted writes, and can go on alone.
                del members[index]
                if may_detach and index == 0:
                    member.detached = True
                else:
                    member.end(RunAlone())
                break
            for key, new in member.writes.result().items():
                written[key] = new.after(written.get(key))
            index += 1
            if len(written.keys() | attempt.used) > GROUP_KEYS_MAX:  # Each may add keys, such as outbox entries.
                break
        # Members that had no turn keep their place at the front of the queue.
        self._waiting[:0] = members[index:]
        self._wanted.update(key for member in members[index:] for key in member.keys)
        del members[index:]
        return written

    async def _give_turn(self, member: GroupMember) -> None:
        """Waits until a member's function has returned, or has turned out to be slow. On a slow network its reads alone
        take longer than FUNCTION_S, and that is where a shared commit saves the most."""
        began = self._steps.monotonic()
        left_s = FUNCTION_S
        member.called.set()
        while left_s > 0.001 and not member.writes.done():  # Timers are no finer than that.
            await asyncio.wait((member.writes,), timeout=left_s)
            taken_s = self._steps.monotonic() - began
            own_s = 0.0 if member.reads else taken_s - member.read_s  # A read in flight earns another full wait.
            left_s = min(TURN_MAX_S - taken_s, FUNCTION_S - own_s)

"""A queue as its users see it: the jobs from `add`, and a lane of submitted jobs for each priority that is in use.

Each lane is a queue of its own, with its own head record.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple, TypeAlias

from agi.core.dht.jobs.blocked import count_blocked, vouch_for_marks
from agi.core.dht.jobs.cancelled import without_cancelled
from agi.core.dht.jobs.gates import count_failed, gate_pages, has_open_gates, records_of
from agi.core.dht.jobs.lane_steps import LaneSteps
from agi.core.dht.protocol.registers.queues import JobsDue, QueueHead, UseGroups, head_of, pack
from agi.core.dht.queues import admin
from agi.core.dht.queues.commands import REFRESH_WAKE_PREFIX
from agi.core.dht.queues.entries import EntryReader, preview_of
from agi.core.dht.queues.keys import PRIORITIES
from agi.core.dht.queues.operations import QueueSteps
from agi.core.dht.queues.settings import settings_of
from agi.core.dht.queues.state import STATE_VALID_S, QueueState, has_gates

NEW_GATES_S = 120.0
"""For this long after a producer has announced gates, the node that reports the queue counts its blocked jobs."""
RETRY_HORIZON_MS = 3_660_000
"""A retry that is due later than the longest backoff counts as a scheduled job."""
_EMPTY_HEAD = pack(QueueHead())


class Survey(NamedTuple):
    """A queue's status. `has_entries` is whether any lane has waiting or delayed entries, even of cancelled jobs, and
    `obstructed` has the lanes that begin with a cancelled one."""

    status: admin.QueueStatus
    has_entries: bool = False
    obstructed: Sequence[LaneSteps] = ()


class _Identity(NamedTuple):
    """What a status shows of a running job's stored form."""

    id: str
    preview: str
    tries: int
    key: str
    group: str
    entry: bytes
    """That of a submitted job, whose record has the key."""


def _sum_of_groups(lanes: list[admin.QueueStatus]) -> dict[str, admin.GroupStatus]:
    groups = {}
    for name in sorted({name for lane in lanes for name in lane.groups}):
        parts = [lane.groups[name] for lane in lanes if name in lane.groups]
        groups[name] = admin.GroupStatus(sum(each.waiting for each in parts), sum(each.running for each in parts))
    return groups


CountBlocked: TypeAlias = Callable[[QueueSteps], Awaitable[int]]


async def blocked_jobs(steps: QueueSteps) -> int:
    return await count_blocked(steps.store, steps.keys, admin.COUNT_MAX)


async def expects_jobs(steps: QueueSteps, now_ms: int) -> bool:
    """Returns whether a job is about to enter the queue: one that a transaction has committed, that is due, or that
    awaits a retry or its dependencies."""
    keys = steps.keys
    store = steps.store
    # A job moves from its gate to the outbox of a lane, which the caller reads after the plain queue's.
    first = await store.first_key(keys.outbox, f"{keys.outbox if keys.priority else keys.gates}~")
    return bool(
        (first is not None and (first.startswith(keys.outbox) or await has_open_gates(store, keys)))
        or await steps.has_retries(f"{keys.retry}{now_ms + 1:013d}", f"{keys.retry}{now_ms + RETRY_HORIZON_MS:013d}")
        or await store.count(keys.later, f"{keys.later}{now_ms + 1:013d}", 1)
    )


class Lanes:
    """The operations on a whole queue.

    Args:
        plain: the operations on the jobs from `add`.
        prepare: is called with the operations of each lane before their first use.
    """

    def __init__(self, plain: QueueSteps, prepare: Callable[[QueueSteps], object] = id) -> None:
        self.plain = plain
        self._prepare = prepare
        self._lanes: dict[str, LaneSteps] = {}
        self._identities: dict[tuple[bytes, int], _Identity] = {}
        """The running jobs that the last status found in chunks, by chunk and position. Chunks never change."""

    def lane(self, priority: str) -> LaneSteps:
        if priority not in self._lanes:
            plain = self.plain
            self._lanes[priority] = lane = LaneSteps(plain.store, plain.keys.of_lane(priority), plain.attempts)
            self._prepare(lane)
        return self._lanes[priority]

    async def read(self, unread: QueueSteps | None = None) -> QueueState:
        """Reads the queue's state in one request, except for the head record of `unread`, which appears empty. Raises
        InvalidRequest if it cannot be decoded."""
        keys = self.plain.keys
        lanes = {priority: keys.head_of_lane(priority) for priority in PRIORITIES}
        wanted = [keys.head, keys.settings, keys.paused, keys.tickets, *lanes.values()]
        assumed = {} if unread is None else {unread.keys.head: _EMPTY_HEAD}
        found = await self.plain.store.get([key for key in wanted if key not in assumed]) | assumed
        heads: dict[QueueSteps, QueueHead] = {self.plain: head_of(found[keys.head])}
        heads |= {self.lane(priority): head_of(found[key]) for priority, key in lanes.items() if found[key] is not None}
        is_paused = found[keys.paused] is not None
        has_head = found[keys.head] is not None
        settings = settings_of(found[keys.settings])
        cap = settings.limits.running_per_group or 0
        outdated = [steps for steps, head in heads.items() if head.groups and head.running_per_group != cap]
        for steps in outdated:  # A record learns of a new limit only from the next worker that asks for a job.
            heads[steps].running_per_group = cap
        return QueueState(heads, settings, is_paused, found[keys.tickets], has_head, unread, outdated)

    async def existing_lanes(self) -> list[QueueSteps]:
        return list((await self.read()).heads)

    async def open(self, priority: str, *, is_for_gates: bool = False, is_for_groups: bool = False) -> None:
        """Creates a lane unless it exists, and tells the workers. A gate changes no head record, so with `is_for_gates`
        it also tells the node that reports the queue. `is_for_groups` shuts out older workers (J28)."""
        lane = self.lane(priority)
        lane.keys.check_length()
        value = (await lane.store.get([lane.keys.head]))[lane.keys.head]
        if is_for_gates:
            await lane.store.put({lane.keys.new_gates: b""}, NEW_GATES_S)
            if not await has_gates(lane.store, lane.keys):
                await vouch_for_marks(lane.store, lane.keys)
            if value is not None and head_of(value).finished_ms:
                await lane.change(JobsDue(0))
        if is_for_groups and not head_of(value).groups:
            await lane.change(UseGroups())
        elif value is None:
            await lane.change(JobsDue(0))
        if value is None:
            heads = [self.plain.keys.head]  # It lists every idle worker.
            if (notified := await self._notify(heads)) is not None:
                await self._notify_latecomers(heads, notified)

    async def is_paused(self) -> bool:
        key = self.plain.keys.paused
        return (await self.plain.store.get([key]))[key] is not None

    async def set_paused(self, is_paused: bool) -> None:
        """Pauses or resumes the queue."""
        keys = self.plain.keys
        store = self.plain.store
        keys.check_length()
        await (store.put({keys.paused: b""}) if is_paused else store.delete([keys.paused]))
        await self.publish()

    async def publish(self) -> None:
        """Tells the workers of a change of the queue's state, and waits until none can take a job by the old state."""
        heads = self._head_keys()
        await self._notify_latecomers(heads, await self._notify(heads) or ())

    async def announce(self) -> None:
        """Like `publish`, but does not wait, for a change that forbids no job to start."""
        heads = self._head_keys()
        notified = await self._notify(heads)
        if notified is not None:
            self.plain.store.later(self._notify_latecomers(heads, notified))

    def _head_keys(self) -> list[str]:
        return [self.plain.keys.head, *map(self.plain.keys.head_of_lane, PRIORITIES)]

    async def _notify(self, heads: list[str], skipped: Collection[str] = ()) -> set[str] | None:
        """Makes the workers that these head records list read the queue's state (J8). Returns those workers, or None
        if none of the records exists."""
        plain = self.plain
        found = [head_of(value) for value in (await plain.store.get(heads)).values() if value is not None]
        if workers := {each for head in found for each in head.workers}.difference(skipped):
            await plain.follow_up(partial(plain.wake, sorted(workers), REFRESH_WAKE_PREFIX)).wait()
        return workers if found else None

    async def _notify_latecomers(self, heads: list[str], notified: Collection[str]) -> None:
        await asyncio.sleep(STATE_VALID_S)  # Until then, workers may register by the old state.
        await self._notify(heads, notified)

    async def _notify_by_scan(self) -> None:
        """Makes all workers read the queue's state, after the head records that listed them were deleted."""
        keys = self.plain.keys
        store = self.plain.store
        if workers := [key.removeprefix(keys.worker("")) for key in await store.list_keys(keys.worker(""))]:
            await self.plain.wake(workers, REFRESH_WAKE_PREFIX)

    # --- the tools of queues/admin.py, for all lanes together

    async def status(self, *, is_final: bool = False) -> admin.QueueStatus:
        """Unlike `survey`, this counts the failed jobs. A final status reads as much as that takes."""
        status = (await self.survey(identifies=True)).status
        reads_max = math.inf if is_final else admin.COUNT_MAX
        failed = await count_failed(self.plain.store, self.plain.keys, admin.COUNT_MAX, reads_max)
        return replace(status, failed=failed)

    async def survey(
        self,
        count: admin.CountStored = admin.count_stored,
        count_gated: CountBlocked = blocked_jobs,
        *,
        identifies: bool = False,
    ) -> Survey:
        """Reads the queue's status. Only with `identifies` does it read the running jobs, for their ids."""
        heads = (await self.read()).heads
        lanes = [await admin.status(steps, head, count) for steps, head in heads.items()]
        has_entries = any(lane.waiting or lane.delayed for lane in lanes)
        obstructed = []
        for place, (steps, head) in enumerate(heads.items()):
            if isinstance(steps, LaneSteps):
                lanes[place], is_obstructed = await without_cancelled(steps, head, lanes[place])
                obstructed += [steps] if is_obstructed else []
        running = [job for lane in lanes for job in lane.running]
        blocked = await count_gated(self.plain) if len(heads) > 1 else 0
        status = admin.QueueStatus(
            waiting=sum(lane.waiting for lane in lanes),
            delayed=min(sum(lane.delayed for lane in lanes), admin.COUNT_MAX),
            dead=min(sum(lane.dead for lane in lanes), admin.COUNT_MAX),
            done=sum(lane.done for lane in lanes),
            oldest_s=max(lane.oldest_s for lane in lanes),
            idle=len({worker for head in heads.values() for worker in head.waiting}),
            running=tuple(await self._identified(heads, running) if identifies else running),
            blocked=blocked,
            unchecked=sum(lane.unchecked for lane in lanes),
            groups=_sum_of_groups(lanes),
        )
        return Survey(status, has_entries, obstructed)

    async def _identified(
        self, heads: dict[QueueSteps, QueueHead], running: list[admin.RunningJob]
    ) -> list[admin.RunningJob]:
        """Adds the ids, keys and previews to the jobs that these head records have in flight. It starts with those that
        have run longest, because large bodies may exhaust the reader."""
        reader = EntryReader()
        known = self._identities
        identities = {}
        in_flight = [(steps, taken) for steps, head in heads.items() for taken in head.taken]
        left = sorted(enumerate(in_flight), key=lambda pair: pair[1][1].since_ms)[::-1]
        found = list(running)
        entries = {}
        while left:
            place, (steps, taken) = left.pop()
            name = taken.run.id, taken.run.start
            if (identity := known.get(name)) is None:
                following = (each.run for _, (lane, each) in reversed(left) if lane is steps)
                unknown = (run for run in following if (run.id, run.start) not in known)
                if (job := await reader.taken(steps, taken, unknown)) is None:
                    continue
                entry = job.id if steps.keys.priority else b""
                identity = _Identity(steps.public_id(job), preview_of(job.body), job.tries, job.key, job.group, entry)
            if not taken.run.members:
                identities[name] = identity
            tries = taken.tries + identity.tries
            found[place] = replace(
                running[place],
                tries=tries,
                id=identity.id,
                preview=identity.preview,
                key=identity.key,
                group=identity.group or None,
            )
            if identity.entry:
                entries[identity.entry] = place
        self._identities = identities
        for entry, record in (await records_of(self.plain.store, self.plain.keys, entries)).items():
            if record is not None:
                found[entries[entry]] = replace(found[entries[entry]], key=record.key)
        return found

    async def is_drained(self, now_ms: int, ignored: Collection[tuple[str, int]] = ()) -> bool:
        """Returns whether no job is waiting, blocked, running, due or awaiting a retry (Q14).

        Args:
            ignored: running jobs that do not count, by worker and sequence number.
        """

        def is_busy(heads: dict[QueueSteps, QueueHead]) -> bool:
            running = {(taken.worker, taken.number) for head in heads.values() for taken in head.taken}
            return any(head.ready for head in heads.values()) or not running.issubset(ignored)

        before = (await self.read()).heads
        if is_busy(before):
            return False
        for steps in before:
            if await expects_jobs(steps, now_ms):
                return False
        after = (await self.read()).heads  # A job may have moved into a head record before the scans reached it.
        is_same = after.keys() == before.keys() and all(
            head.added == before[each].added for each, head in after.items()
        )
        return is_same and not is_busy(after)

    async def dead_jobs(self) -> AsyncIterator[admin.DeadJob]:
        for steps in await self.existing_lanes():
            async for _, _, job in admin.dead_jobs(steps):
                yield job

    async def retry_dead(self) -> int:
        return sum([await admin.retry_dead(steps) for steps in await self.existing_lanes()])

    async def drop_dead(self) -> int:
        return sum([await admin.drop_dead(steps) for steps in await self.existing_lanes()])

    async def repair(self) -> tuple[int, int]:
        """Runs `admin.repair` on every lane. Returns the number of dead workers (the maximum over the lanes) and the
        total number of deleted chunks."""
        repaired = [await admin.repair(steps) for steps in await self.existing_lanes()]
        return max(workers for workers, _ in repaired), sum(chunks for _, chunks in repaired)

    async def discard_cancelled(self) -> None:
        """Removes the cancelled jobs from the front of each lane."""
        for steps in await self.existing_lanes():
            while await steps.discard_cancelled():
                pass

    async def delete(self, close_gates: Callable[[list[bytes]], Awaitable[None]]) -> None:
        """Deletes the whole queue. Schedules are deleted first, so that they add no more jobs. Job records are deleted
        before the jobs, so that an interrupted call leaves no record that waits forever. The limits and the pause go
        last, or the workers would rush through the jobs.

        Args:
            close_gates: releases the dependencies of some entries whose records are gone, and deletes their gates.
        """
        keys = self.plain.keys
        store = self.plain.store
        lanes = await self.existing_lanes()
        if has_more := await store.first_key(keys.extras, keys.extras + "~") is not None:
            # While the mark of `prune` exists, workers would interrupt the jobs whose records are gone.
            for prefix in (
                keys.schedule(""),
                keys.pruned,
                keys.record(""),
                keys.results,
                keys.closed_gates,
                keys.edges,
                keys.unanswered,
            ):
                await admin.delete_keys(self.plain, await store.list_keys(prefix))
        async for entries in gate_pages(store, keys):
            await close_gates(entries)
        for steps in [self.plain, *map(self.lane, PRIORITIES)] if has_more else lanes:
            await admin.delete(steps)
        if has_more:
            for prefix in (keys.settings, keys.tickets, keys.paused, keys.advisory, keys.poller):
                await admin.delete_keys(self.plain, await store.list_keys(prefix))
            await self._notify_by_scan()

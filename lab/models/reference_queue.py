"""The specification of a job queue: an in-memory queue that says which job may start, and when one must.

lab/workloads/queue_programs.py tells it what a program does on a real queue, and it raises `Violation` if that queue
disagrees.

- A job may start once it is due, unless it is cancelled or running, or the queue is paused or at a limit.
- A job with dependencies is due once all of them are done, and never if one fails or is cancelled.
- No job starts while one of a higher priority may start, or one of its own priority and group that was enqueued
  earlier. A delayed job takes its place when a worker next takes a job of its lane. Once a queue has groups, the jobs
  from `add` have no order with the submitted ones.
- No job starts while another group of its lane has a waiting job and fewer running ones. The jobs without a group form
  one group, to which `running_per_group` does not apply. That limit counts each lane separately.
- `running` counts the functions that are running. A thread past its time limit counts for the grace period, and a dead
  worker's job until its lease expires.
- Two starts are at least the rate limit's interval apart. If the limit changes between them, the highest rate counts.
- If a job may start and a worker has room, some job starts within START_S. A worker that polls gets it at once.

A call takes effect at some instant while it runs, so the reference keeps two answers to each question: what is
certainly so, by which it demands a start, and what is possibly so, by which it allows one.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, field, replace

SLACK_S = 0.25
"""How long a worker may take from choosing a job to starting it. Events that are closer than this have no order."""
START_S = 1.0
"""The bound on the wait of a job that could start."""
UNRESPONSIVE_S = 1.0
"""Each idle worker that is blocked or dead adds this much, because it may have been woken for the job."""
POLL_S = 13.0
"""The bound for what only such a worker knew of, such as the time of a delayed job."""
JITTER_S = 0.06
"""How much closer than its interval two starts under a rate limit may be."""
RANKS = {"high": 0, "normal": 1, "": 1, "low": 2}
"""The lanes by priority. The jobs from `add` have the lane without a name."""


class Violation(Exception):
    """The real queue has broken the rule that `kind` names."""

    def __init__(self, kind: str, text: str) -> None:
        super().__init__(text)
        self.kind = kind


@dataclass(frozen=True, slots=True)
class Rules:
    """The limits of a queue, and whether it is paused."""

    running: float = math.inf
    interval_s: float = 0.0
    is_paused: bool = False
    running_per_group: float = math.inf


@dataclass(slots=True)
class Waiting:
    """A job that has not started.

    Attributes:
        earliest, ready: when it is possibly due, and when certainly.
        placed: by when it has certainly taken its place in the lane.
        cancelled: since when it is certainly cancelled.
        is_timed: whether a timer rather than a producer makes it due.
        is_recovered: whether its worker has died. It returns to the front, and runs alone for a while.
    """

    name: str
    lane: str
    earliest: float
    ready: float = math.inf
    placed: float = math.inf
    cancelled: float = math.inf
    is_timed: bool = False
    is_recovered: bool = False
    group: str = ""

    def is_beside(self, other: Waiting) -> bool:
        return (self.lane, self.group) == (other.lane, other.group)


@dataclass(slots=True)
class Running:
    """A job that has started. It certainly counts towards the limit until `counts`, and possibly until `may_count`."""

    job: Waiting
    worker: str
    counts: float = math.inf
    may_count: float = math.inf
    is_last_attempt: bool = False
    started: float = 0.0


@dataclass(slots=True)
class Periodic:
    """A schedule, whose first tick is one interval after an instant between `earliest` and `latest`."""

    lane: str
    every_s: float
    overlap: bool
    earliest: float
    latest: float
    ticks: set[int] = field(default_factory=set)

    def certain_tick_after(self, now: float) -> float:
        return self.latest + self.every_s * (1 + math.floor((now + SLACK_S - self.earliest) / self.every_s))


class ReferenceQueue:
    """The state of one queue. Times are in seconds.

    Attributes:
        capacity: how many jobs each worker that waits for jobs can run at a time.
        unresponsive: until when each blocked or dead worker may be listed as idle.
    """

    def __init__(self) -> None:
        self.waiting: dict[str, Waiting] = {}
        self.running: list[Running] = []
        self.schedules: dict[str, Periodic] = {}
        self.capacity: dict[str, int] = {}
        self.unresponsive: dict[str, float] = {}
        self.changed_at = -math.inf
        self._rules: list[tuple[Rules, float]] = [(Rules(), math.inf)]
        """The rules that are possibly in force, each with the time until which it is."""
        self._last_start = self._last_possible_start = -math.inf
        self._interval_s = 0.0
        """The shortest interval that the rate limit has possibly had since the last start."""
        self._overdue_since = math.inf
        self._blocked: dict[str, set[str]] = {}
        """The jobs that have unfinished dependencies, with those."""
        self._acknowledged: set[str] = set()
        self._done: set[str] = set()
        self._overtaken: list[tuple[Waiting, Waiting, float]] = []
        """Each job that was waiting when one behind it started, with that job and the time."""
        self._passed_over: list[tuple[Waiting, Running, int]] = []
        """Each job that was waiting when one of another group started, with that start and its group's count."""
        self._recent: list[Running] = []
        """The running jobs, and those that have just ended."""
        self._has_groups = False

    # --- dependencies

    def blocking(self, name: str, lane: str, after: Collection[str], now: float, group: str = "") -> None:
        self.waiting[name] = Waiting(name, lane, math.inf, group=group)
        self._has_groups |= bool(group)
        self._blocked[name] = set(after) - self._done
        self._unblock(now)

    def blocked(self, name: str, now: float) -> None:
        """Notes that the submission of a job with dependencies has returned."""
        if name not in self._blocked:
            self._make_ready(name, now)
        self._acknowledged.add(name)

    def succeeded(self, name: str, now: float) -> None:
        """Notes that a job's function has returned, so that it is about to be done."""
        self._done.add(name)
        for after in self._blocked.values():
            after.discard(name)
        self._unblock(now)

    def _unblock(self, now: float) -> None:
        for name in [name for name, after in self._blocked.items() if not after]:
            del self._blocked[name]
            self.waiting[name].earliest = now
            self.changed_at = now
            if name in self._acknowledged:
                self._make_ready(name, now)

    def _make_ready(self, name: str, now: float) -> None:
        job = self.waiting.get(name)
        if job is not None:
            job.ready = job.placed = now + SLACK_S

    # --- producers and operators

    def enqueuing(self, name: str, lane: str, delay_s: float, now: float, group: str = "") -> None:
        self.waiting[name] = Waiting(name, lane, now + delay_s, is_timed=delay_s > 0, group=group)
        self._has_groups |= bool(group)
        self.changed_at = now

    def enqueued(self, name: str, delay_s: float, now: float) -> None:
        job = self.waiting.get(name)
        if job is not None:
            job.ready = now + delay_s
            job.placed = math.inf if delay_s else now

    def cancelling(self, name: str, now: float) -> None:
        self.changed_at = now
        job = self.waiting.get(name)
        if job is not None:
            if job.earliest <= now and self._allowed_at(now) <= now + SLACK_S:  # It may use up a start of the rate.
                self._last_possible_start = now + SLACK_S
            job.ready = math.inf

    def cancelled(self, name: str, now: float) -> None:
        job = self.waiting.get(name)
        if job is not None:
            job.ready = math.inf
            job.cancelled = now

    def changing(self, now: float, **changes: float) -> None:
        rules = replace(self._rules[-1][0], **changes)  # type: ignore[arg-type]  # A bool is a float.
        self._interval_s = min(self._interval_s, rules.interval_s)
        self._rules.append((rules, math.inf))
        self.changed_at = now

    def changed(self, now: float) -> None:
        self._rules[:-1] = [(rules, min(until, now + SLACK_S)) for rules, until in self._rules[:-1]]
        self.changed_at = now

    def scheduled(self, name: str, schedule: Periodic) -> None:
        self.schedules[name] = schedule
        self._expect_tick(name, schedule.latest + schedule.every_s)

    def _expect_tick(self, name: str, at: float) -> None:
        self.waiting[name] = Waiting(name, self.schedules[name].lane, at - SLACK_S, at, is_timed=True)

    # --- workers

    def start(self, name: str, worker: str, now: float) -> Running:
        """Checks that this job may start now. A tick's name is its schedule's, `@` and a number."""
        job = self._tick(name, now) if "@" in name else self.waiting.pop(name, None)
        if job is None or now < job.earliest - JITTER_S:
            raise Violation("early", f"{name} started, but was {'not waiting' if job is None else 'not due'}")
        if now > job.cancelled + SLACK_S:
            raise Violation("cancelled", f"{name} started {now - job.cancelled:.2f} s after its cancellation")
        self._check_limits(name, now)
        run = Running(job, worker, started=now)
        self._check_group(run, now)
        self._check_order(job, now)
        for other in self.waiting.values():
            if other.lane == job.lane and other.ready < now - SLACK_S and other.name not in self.schedules:
                other.placed = min(other.placed, now + SLACK_S)
        self._interval_s = min(rules.interval_s for rules in self._possible_rules(now))
        self._last_start = now
        self._last_possible_start = max(now, self._last_possible_start)
        self._overdue_since = math.inf
        self.changed_at = now
        self.running.append(run)
        self._recent.append(run)
        return run

    def _tick(self, key: str, now: float) -> Waiting:
        name, _, tick = key.partition("@")
        schedule = self.schedules[name]
        is_repeat = int(tick) in schedule.ticks
        if is_repeat and key not in self.waiting:
            raise Violation("ticks", f"the tick {key} made two jobs")
        if not schedule.overlap and any(
            run.job.name.startswith(f"{name}@") and run.counts > now for run in self.running
        ):
            raise Violation("overlap", f"{key} started beside another job of its schedule")
        schedule.ticks.add(int(tick))
        self._expect_tick(name, schedule.certain_tick_after(now) if schedule.overlap else math.inf)
        return self.waiting.pop(key) if is_repeat else Waiting(key, schedule.lane, schedule.earliest + schedule.every_s)

    def _check_limits(self, name: str, now: float) -> None:
        possible = self._possible_rules(now)
        if all(rules.is_paused for rules in possible):
            raise Violation("paused", f"{name} started in a paused queue")
        running = [run.job.name for run in self.running if run.counts > now]
        most = max(rules.running for rules in possible)
        if len(running) >= most:
            raise Violation("running", f"{name} started beside {running}, with running={most}")
        if now - self._last_start < self._interval_s - JITTER_S:
            raise Violation("rate", f"{name} started {now - self._last_start:.2f} s after another, under {possible}")

    def _check_group(self, run: Running, now: float) -> None:
        job = run.job
        beside = [each for each in self.running if each.counts > now and each.job.is_beside(job)]
        most = max(rules.running_per_group for rules in self._possible_rules(now))
        if job.group and len(beside) >= most:
            names = [each.job.name for each in beside]
            raise Violation("group limit", f"{job.name} started beside {names}, with running_per_group={most}")
        if count := sum(each.started < now - SLACK_S for each in beside):
            rivals = (each for each in self.waiting.values() if each.lane == job.lane and each.group != job.group)
            self._passed_over += [(each, run, count) for each in rivals if each.placed < now - SLACK_S]

    def _possibly_running(self, job: Waiting, since: float) -> int:
        """Returns how many jobs of this one's lane and group may have counted at some time after `since`."""
        return sum(run.may_count > since and run.job.is_beside(job) for run in self._recent)

    def _may_be_capped(self, job: Waiting, since: float) -> bool:
        least = min(rules.running_per_group for rules in self._possible_rules(since))
        return bool(job.group) and self._possibly_running(job, since) >= least

    def _is_still_waiting(self, job: Waiting) -> bool:
        return self.waiting.get(job.name) is job and job.ready < math.inf and not self._is_recovering

    def _check_shares(self, now: float) -> None:
        while self._passed_over and self._passed_over[0][1].started < now - SLACK_S:
            other, run, count = self._passed_over.pop(0)
            since = run.started - SLACK_S
            has_fewer = self._possibly_running(other, since) < count and not self._may_be_capped(other, since)
            if has_fewer and self._is_still_waiting(other):
                raise Violation("share", f"{run.job.name} started beside {count} of its group, before {other.name}")

    def _check_order(self, job: Waiting, now: float) -> None:
        if self._is_recovering or job.is_recovered:
            return
        for other in self.waiting.values():
            rank = RANKS[other.lane]
            own_rank = RANKS[job.lane]
            is_in_line = other.is_beside(job) if self._has_groups else rank == own_rank
            if other.ready < now - SLACK_S and (rank < own_rank or (is_in_line and other.placed < job.earliest)):
                # Both may have been chosen together, so this is wrong only if the other is still waiting later.
                self._overtaken.append((other, job, now))

    def end(self, run: Running, now: float, *, retry_s: float | None = None, may_count_s: float = 0.0) -> None:
        """Notes that an attempt has ended, or certainly does within `may_count_s`. The job is retried `retry_s` after
        that, if it is not None."""
        run.counts = min(run.counts, now)
        run.may_count = now + may_count_s
        self.changed_at = now

        job = run.job
        name = job.name.partition("@")[0]
        if retry_s is not None:
            self.waiting[job.name] = Waiting(
                job.name, job.lane, now, run.may_count + retry_s, is_timed=True, group=job.group
            )
        elif name in self.schedules and not self.schedules[name].overlap:
            self._expect_tick(name, self.schedules[name].certain_tick_after(run.may_count))

    def kill(self, worker: str, lease_s: float, now: float) -> None:
        self.capacity.pop(worker, None)
        self.unresponsive[worker] = until = now + lease_s + POLL_S
        runs = [run for run in self.running if run.worker == worker and run.may_count > now]
        is_alone = sum(run.counts > now for run in runs) == 1
        for run in runs:
            if run.counts > now:  # The crash uses up an attempt of a job that ran alone.
                ready = math.inf if is_alone and run.is_last_attempt else until
                self.waiting[run.job.name] = replace(run.job, ready=ready, is_timed=True, is_recovered=True)
            run.counts = min(run.counts, now)
            run.may_count = until

    def polled_nothing(self, worker: str, began: float, now: float) -> None:
        """Checks that a worker that asked for a job without waiting was right to get none."""
        is_alone = not any(self._has_room(each, now) for each in self.capacity)
        is_settled = self.changed_at < began - START_S and not self._is_recovering
        job = self.next_job(began - SLACK_S) if is_alone and is_settled else None
        if job is not None:
            raise Violation("poll", f"{worker} got no job, although {job.name} could start")

    # --- what must happen

    def has_running_limit(self, now: float, group: str = "") -> bool | None:
        """Returns whether the number of this group's running jobs is limited, or None if that is just changing."""
        answers = {
            min(rules.running, rules.running_per_group if group else math.inf) < math.inf
            for rules in self._possible_rules(now)
        }
        return answers.pop() if len(answers) == 1 else None

    def next_job(self, now: float) -> Waiting | None:
        """Returns a job that certainly may start, or None."""
        possible = self._possible_rules(now)
        count = sum(run.may_count > now for run in self.running)
        if any(rules.is_paused or count >= rules.running for rules in possible) or now < self._allowed_at(now):
            return None
        ready = (job for job in self.waiting.values() if job.ready <= now and not self._may_be_capped(job, now))
        return min(ready, key=lambda job: (job.is_timed, RANKS[job.lane], job.placed), default=None)

    def is_quiet(self, now: float) -> bool:
        """Returns whether no worker can be in the middle of taking or finishing a job."""
        margin_s = 2 * SLACK_S
        is_timer_near = any(
            abs(job.earliest - now) < margin_s or abs(job.ready - now) < margin_s for job in self._timed
        )
        is_start_near = abs(self._allowed_at(now) - now) < margin_s or self._overdue_since < math.inf
        return now > self.changed_at + margin_s and not (is_timer_near or is_start_near or self._is_recovering)

    def check_progress(self, now: float) -> None:
        """Checks that no job has waited too long. Call it regularly."""
        self.running = [run for run in self.running if run.may_count > now]
        self._recent = [run for run in self._recent if run.may_count > now - START_S]
        self._check_shares(now)
        while self._overtaken and self._overtaken[0][2] < now - SLACK_S:
            other, started, at = self._overtaken.pop(0)
            is_excused = not other.is_beside(started) and self._may_be_capped(other, at - SLACK_S)
            if self._is_still_waiting(other) and not is_excused:
                kind = "order" if RANKS[other.lane] == RANKS[started.lane] else "priority"
                raise Violation(kind, f"{started.name} started before {other.name}")
        job = self.next_job(now)
        if job is None or not any(self._has_room(worker, now) for worker in self.capacity):
            self._overdue_since = math.inf
            return
        self._overdue_since = min(self._overdue_since, now)
        unresponsive = sum(until > now for until in self.unresponsive.values())
        is_slow = self._is_recovering or (unresponsive and job.is_timed)
        bound_s = POLL_S if is_slow else START_S + UNRESPONSIVE_S * unresponsive
        if now - self._overdue_since > bound_s:
            raise Violation("stalled", f"{job.name} could have started for {bound_s:g} s, under {self._rules[-1][0]}")

    def _has_room(self, worker: str, now: float) -> bool:
        return sum(run.worker == worker and run.may_count > now for run in self.running) < self.capacity[worker]

    def _allowed_at(self, now: float) -> float:
        return self._last_possible_start + max(rules.interval_s for rules in self._possible_rules(now))

    def _possible_rules(self, now: float) -> list[Rules]:
        return [rules for rules, until in self._rules if until > now]

    @property
    def _timed(self) -> list[Waiting]:
        return [job for job in self.waiting.values() if job.is_timed and job.cancelled == math.inf]

    @property
    def _is_recovering(self) -> bool:
        waiting = (job for job in self.waiting.values() if job.cancelled == math.inf)
        return any(job.is_recovered for job in (*waiting, *(run.job for run in self.running)))

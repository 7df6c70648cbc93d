"""Runs generated programs on a real job queue and its specification (lab/models/reference_queue.py), in virtual time.

Each seed chooses some of FEATURES, so that a rare combination is not drowned by the others. A producer whose clock is
wrong enqueues, cancels and retries jobs, and changes the limits. Workers wait, poll, block, exceed their time limit or
die. The cluster itself stays healthy: lab/workloads/submitted_jobs.py has the faults. At the end the queue is drained,
and only its head records and keys that expire may remain.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from agi.core.dht.client import JobHandle, Queue, SyncJob
from agi.core.dht.client.jobs.results import JobCodecs
from agi.core.dht.client.sync.job_threads import JobThreads
from agi.core.dht.errors import JobCancelled, JobFailed
from agi.core.dht.jobs.records import record_of
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.testing.checks import Finding
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.simulation import Simulation
from lab.harness import guarded
from lab.healthy import client_on, healthy_cluster
from lab.models.reference_queue import POLL_S, SLACK_S, START_S, Periodic, ReferenceQueue, Running, Violation
from lab.report import Report

FEATURES = (
    *("add", "priorities", "delays", "cancel", "backlog", "failures", "retry", "schedules"),
    *("running", "rate", "pause", "poll", "block", "time limit", "kill"),
)
RARE_FEATURES = ("burst", "many schedules", "sparse", "late limit", "map", "graph")
"""These are chosen less often, because they take longer to simulate or leave few calls."""
GROUP_FEATURES = ("groups", "group limit")
GROUPS = ("", "acme", "acme", "bolt", "cask")
PROGRAM_S = 30.0
CHECK_S = 0.05
TRIES = 2
TIME_LIMIT_S = 3.0
GRACE_S = 4.0
BLOCK_S = 20.0
LONG_LEASE_S = 90.0
LEASE_S = 6.0
"""A blocked worker is a paused one whose lease outlasts the pause, as the lease keeper would ensure."""
BACKLOG = 400
BURST = 300
SCHEDULES = 100
MAPPED = 250
GRAPHS = 3
GRAPH_JOBS = 12
MAP_TTL_S = 1234.0
DRAIN_S = 60.0
"""The `result_ttl` by which the jobs of the final `map` are recognized, and the time for the queue to drain."""
FAILURE_S = 0.3
"""A failure is recorded after this time, in which a shutdown could excuse it."""


@dataclass(slots=True)
class PlannedJob:
    """What a job's function does, and what has become of the job.

    Attributes:
        ended: when it got its outcome, which its handle must report promptly.
    """

    lane: str
    seconds: float
    failures: int = 0
    handle: JobHandle | None = None
    is_cancelled: bool = False
    is_over: bool = False
    ended: float = math.inf
    group: str = ""


class QueueProgram:
    """One generated program."""

    def __init__(self, sim: Simulation, cluster: SimCluster, features: Collection[str], report: Report) -> None:
        self._sim = sim
        self._cluster = cluster
        self._features = features
        self._report = report
        self._rng = sim.stream("program")
        self._reference = ReferenceQueue()
        self._jobs: dict[str, PlannedJob] = {}
        self._lease_s = LONG_LEASE_S if "block" in features else LEASE_S
        self._workers: list[Host] = []
        self._followers: dict[str, asyncio.Task[None]] = {}
        self._map_task: asyncio.Task[None] | None = None
        self._unread: deque[str] = deque()
        """The jobs whose results the current map has yet to yield."""
        self._read_at = 0.0
        self._numbers = itertools.count()
        self._is_draining = False
        self.counts: Counter[str] = Counter()

    async def run(self) -> None:
        waiting = self._rng.choice((0, 0, 1, 2) if "poll" in self._features else (1, 2, 3))
        for _ in range(max(waiting, 2 * ("block" in self._features))):
            self._boot_worker(self._work)
        if "poll" in self._features:
            self._boot_worker(self._poll)
        producer = self._cluster.client_host("producer", skew_ms=self._rng.randint(-3000, 3000))
        producer.boot(partial(self._produce, producer))
        troubles = asyncio.ensure_future(self._trouble())
        until = self._sim.now + PROGRAM_S + POLL_S
        while self._sim.now < until and not self._report.findings:
            await asyncio.sleep(CHECK_S)
            with self._checked():
                self._reference.check_progress(self._sim.now)
                self._check_results()
        troubles.cancel()
        if not self._report.findings:
            self._is_draining = True
            for worker in self._workers:
                worker.resume()
            judge = self._cluster.client_host("judge")
            judge.boot(asyncio.Event().wait)
            await judge.spawn(self._check_remains(judge))

    async def _check_remains(self, host: Host) -> None:
        client = await client_on(self._cluster, host)
        queue = client.queue("jobs")
        for name in self._reference.schedules:
            await queue.unschedule(name)
        await queue.set_limits()
        await queue.resume()
        results: Any = queue.map([b"mapped"] * 6, result_ttl=MAP_TTL_S, timeout=DRAIN_S)
        async with contextlib.aclosing(results):
            read = self._rng.randint(1, 6)
            for _ in range(read):
                await anext(results)
        await queue.join(timeout=DRAIN_S)
        dead = {job.id async for job in queue.dead()}
        await queue.drop_dead()
        await asyncio.sleep(GRACE_S)  # The retry of a cancelled job leaves once it is due.
        mapped = 0
        async for entry in client.iterate_entries("queue:"):
            record = record_of(entry.value) if ":~state:" in entry.key else None
            mapped += record is not None and record.keep_s == MAP_TTL_S
            is_dropped_gate = ":job-pending:" in entry.key and entry.key[-32:-8] in dead  # It goes with its record.
            if not (entry.expires_ms or entry.key.endswith(":head") or is_dropped_gate):
                self._report.findings.append(Finding("remains", f"{entry.key} is left in the drained queue"))
        if mapped != 6 - read:
            self._report.findings.append(Finding("remains", f"map must leave its {6 - read} unread jobs; got {mapped}"))

    @contextlib.contextmanager
    def _checked(self) -> Iterator[None]:
        try:
            yield
        except Violation as violation:
            if not self._is_draining:
                self._report.findings.append(Finding(violation.kind, f"at {self._sim.now:.2f} s, {violation}"))

    def _note(self, text: str) -> None:
        self._report.plan += f"{self._sim.now:7.3f} {text}\n"

    # --- the producer

    async def _produce(self, host: Host) -> None:
        queue = (await client_on(self._cluster, host)).queue("jobs")
        rng = self._rng
        steps: dict[str, Callable[[Queue], Awaitable[None]]] = {
            "cancel": self._cancel,
            "retry": self._retry,
            "backlog": self._cancel_backlog,
            "burst": self._submit_burst,
            "map": self._start_map,
            "graph": self._submit_graph,
            "schedules": self._schedule,
            "many schedules": self._schedule_many,
            "running": self._set_limits,
            "rate": self._set_limits,
            "group limit": self._set_limits,
            "pause": self._pause,
        }
        chosen = [step for name, step in steps.items() if name in self._features]
        until = self._sim.now + PROGRAM_S
        waiting_max = rng.choice((1, 5, 50))
        if "burst" in self._features and rng.random() < 0.5:  # Each of its calls then finds that the queue is new.
            await self._submit_burst(queue)
        if "late limit" in self._features:  # A job that has started without a ticket must count.
            await self._send(queue, [PlannedJob("", 2.5)], 0)
            await asyncio.sleep(START_S)
            await self._limit(queue, 1, None)
            await asyncio.sleep(2 * SLACK_S)
            await self._send(queue, [PlannedJob("", 0) for _ in range(3)], 0)
            await asyncio.sleep(START_S)
        while self._sim.now < until:
            if chosen and rng.random() < 0.5:
                await rng.choice(chosen)(queue)
            elif sum(job.cancelled == math.inf for job in self._reference.waiting.values()) < waiting_max:
                await self._enqueue(queue)
            await asyncio.sleep(rng.choice((0, 0, 0.02, 0.5, 2.5)) * rng.random())
            if "sparse" in self._features:  # The next call would make up for a lost wake-up.
                await asyncio.sleep(3)
        await asyncio.Event().wait()

    def _lane(self) -> str:
        return self._rng.choice(("high", "normal", "normal", "low") if "priorities" in self._features else ("normal",))

    def _group(self, lane: str) -> str:
        return self._rng.choice(GROUPS) if lane and "groups" in self._features else ""

    async def _enqueue(self, queue: Queue) -> None:
        rng = self._rng
        features = self._features
        lane = "" if "add" in features and rng.random() < 0.5 else self._lane()
        seconds = (0, 0.05, 0.4, 1.5, *((TIME_LIMIT_S + 2, 1000) if "time limit" in features else ()))
        failures = (0, 0, 0, 1, TRIES) if "failures" in features else (0,)
        jobs = [PlannedJob(lane, rng.choice(seconds), rng.choice(failures)) for _ in range(rng.choice((1, 1, 1, 5)))]
        names = await self._send(queue, jobs, rng.choice((0, 0, 0.6, 3) if "delays" in features else (0,)))
        for name in names if lane else ():
            self._follow(name)

    async def _send(self, queue: Queue, jobs: list[PlannedJob], delay_s: float) -> list[str]:
        lane = jobs[0].lane
        group = self._group(lane)
        named = {f"{lane or 'added'}{next(self._numbers)}": job for job in jobs}
        self._jobs |= named
        self._note(f"enqueue {' '.join(list(named)[:5])} of {len(named)} for {group!r}, after {delay_s} s")
        for name, job in named.items():
            job.group = group
            self._reference.enqueuing(name, lane, delay_s, self._sim.now, group)
        if lane:
            handles = await queue.submit_many(map(str.encode, named), priority=lane, delay=delay_s, group=group)
            for job, handle in zip(jobs, handles, strict=True):
                job.handle = handle
        else:
            await queue.add_many(map(str.encode, named), delay=delay_s)
        for name in named:
            self._reference.enqueued(name, delay_s, self._sim.now)
        self.counts["acknowledged"] += len(jobs)
        return list(named)

    def _follow(self, name: str) -> None:
        async def follow(job: PlannedJob) -> None:
            assert job.handle is not None
            with contextlib.suppress(JobCancelled, JobFailed):
                await job.handle.result()

        self._followers[name] = asyncio.create_task(follow(self._jobs[name]))

    def _check_results(self) -> None:
        self._followers = {name: task for name, task in self._followers.items() if not task.done() or task.result()}
        for name in self._followers:
            if self._sim.now > self._jobs[name].ended + START_S:
                raise Violation("result", f"the handle of {name} has not reported its outcome in {START_S:g} s")
        if self._map_task is not None and self._map_task.done():
            self._map_task.result()
        if self._unread and self._sim.now > max(self._jobs[self._unread[0]].ended, self._read_at) + START_S:
            raise Violation("result", f"map has not reported the outcome of {self._unread[0]} in {START_S:g} s")

    async def _cancel(self, _: Queue) -> None:
        if names := list(self._followers):
            await self._cancel_job(self._rng.choice(names))

    async def _cancel_job(self, name: str) -> None:
        job = self._jobs[name]
        assert job.handle is not None
        job.is_cancelled = True
        self._reference.cancelling(name, self._sim.now)
        if await job.handle.cancel():
            self._reference.cancelled(name, self._sim.now)
            job.ended = self._sim.now
            job.is_over = True
            self.counts["cancellations"] += 1

    async def _cancel_backlog(self, queue: Queue) -> None:
        """Enqueues many jobs, and cancels them before they are due."""
        if not self.counts["backlogs"]:
            self.counts["backlogs"] += 1
            names = await self._send(queue, [PlannedJob(lane, 0) for lane in [self._lane()] * BACKLOG], 3)
            await all_of(map(self._cancel_job, names))

    async def _submit_burst(self, queue: Queue) -> None:
        """Submits many jobs with one call each, all at once."""
        if not self.counts["bursts"]:
            self.counts["bursts"] += 1
            for names in await all_of(self._send(queue, [PlannedJob(self._lane(), 0)], 0) for _ in range(BURST)):
                self._follow(*names)

    async def _submit_graph(self, queue: Queue) -> None:
        """Submits a random graph of brief jobs, some of which fail. Nothing cancels or retries them."""
        if self.counts["graphs"] >= GRAPHS or "kill" in self._features:  # After a crash, only the poll wakes a job.
            return
        self.counts["graphs"] += 1
        rng = self._rng
        handles: dict[str, JobHandle] = {}
        for _ in range(GRAPH_JOBS):
            name = f"node{next(self._numbers)}"
            after = rng.sample(sorted(handles), min(len(handles), rng.randint(0, 3)))
            failures = rng.choice((0, 0, 0, 0, 1, TRIES)) if "failures" in self._features else 0
            self._jobs[name] = job = PlannedJob(self._lane(), rng.choice((0, 0.05, 0.4)), failures)
            job.group = self._group(job.lane)
            self._note(f"enqueue {name} in {job.lane} for {job.group!r}, after {after}")
            self._reference.blocking(name, job.lane, after, self._sim.now, job.group)
            dependencies = [handles[each] for each in after]
            handles[name] = await queue.submit(name.encode(), priority=job.lane, after=dependencies, group=job.group)
            self._reference.blocked(name, self._sim.now)
        self.counts["acknowledged"] += len(handles)

    async def _start_map(self, queue: Queue) -> None:
        if self.counts["maps"] < 3 and not self._unread:
            self.counts["maps"] += 1
            lane = self._lane()
            names = [f"{lane}{next(self._numbers)}" for _ in range(MAPPED)]
            self._jobs |= {name: PlannedJob(lane, 0) for name in names}
            if "failures" in self._features:
                self._jobs[self._rng.choice(names)].failures = self._rng.choice((1, TRIES))
            wanted = self._rng.choice((MAPPED, 60 if "cancel" in self._features else MAPPED))
            self._unread.extend(names)
            self._map_task = asyncio.create_task(self._map(queue, lane, wanted))

    async def _map(self, queue: Queue, lane: str, wanted: int) -> None:
        """Maps over jobs that are brief enough to make it busy. It cancels the rest after `wanted` results."""
        self._note(f"map {self._unread[0]} and the next {MAPPED - 1}, for {wanted} results")
        for name in self._unread:
            self._reference.enqueuing(name, lane, 0, self._sim.now)
            self._reference.enqueued(name, 0, self._sim.now + 2 * SLACK_S)  # It does not tell when.
        results: Any = queue.map([name.encode() for name in self._unread], priority=lane)
        with contextlib.suppress(JobFailed):
            async with contextlib.aclosing(results):
                for _ in range(wanted):
                    await anext(results)
                    name = self._unread.popleft()
                    self._read_at = self._sim.now
                    if self._jobs[name].ended == math.inf and not self._is_draining:
                        raise Violation("result", f"map has yielded a result for {name}, which has not ended")
        while self._unread:
            name = self._unread.popleft()
            self._jobs[name].is_cancelled = True
            self._reference.cancelling(name, self._sim.now)
            self._reference.cancelled(name, self._sim.now)

    async def _retry(self, _: Queue) -> None:
        busy = {run.job.name for run in self._reference.running}
        ended = (name for name, job in self._jobs.items() if job.is_over and job.ended < self._sim.now - START_S)
        if names := [name for name in ended if name not in busy and name not in self._followers]:
            name = self._rng.choice(names)
            job = self._jobs[name]
            assert job.handle is not None
            job.is_cancelled = False
            job.is_over = False
            job.ended = math.inf
            job.failures = 0
            job.seconds = 0.1
            self._note(f"retry {name}")
            self._reference.enqueuing(name, job.lane, 0, self._sim.now, job.group)
            assert await job.handle.retry(), f"{name} could not be retried"
            self._reference.enqueued(name, 0, self._sim.now)
            self._follow(name)
            self.counts["retries"] += 1

    async def _set_limits(self, queue: Queue) -> None:
        running = self._rng.choice((None, 1, 1, 2, 5)) if "running" in self._features else None
        rate = self._rng.choice((None, 1 / 3600, 0.5, 0.5, 5, 100)) if "rate" in self._features else None
        per_group = self._rng.choice((None, 1, 1, 2)) if "group limit" in self._features else None
        await self._limit(queue, running, rate, per_group)

    async def _limit(self, queue: Queue, running: int | None, rate: float | None, per_group: int | None = None) -> None:
        self._note(f"set_limits(running={running}, per_second={rate}, running_per_group={per_group})")
        counts = {"running": running or math.inf, "running_per_group": per_group or math.inf}
        self._reference.changing(self._sim.now, interval_s=1 / (rate or math.inf), **counts)
        await queue.set_limits(running=running, per_second=rate, running_per_group=per_group)
        self._reference.changed(self._sim.now)

    async def _pause(self, queue: Queue) -> None:
        is_paused = self._rng.random() < 0.4
        self._note("pause" if is_paused else "resume")
        self._reference.changing(self._sim.now, is_paused=is_paused)
        await (queue.pause() if is_paused else queue.resume())
        self._reference.changed(self._sim.now)

    async def _schedule(self, queue: Queue) -> None:
        if self.counts["schedules"] < 2:
            name = f"tick{self.counts['schedules']}"
            lane = self._lane()
            overlap = self._rng.random() < 0.5
            self.counts["schedules"] += 1
            job = PlannedJob(lane, self._rng.choice((0, 2.5)))
            await self._add_schedule(queue, name, job, self._rng.choice((1.5, 4)), overlap)

    async def _schedule_many(self, queue: Queue) -> None:
        """Adds schedules whose first ticks are all due at the same time."""
        if not self.counts["many schedules"]:
            self.counts["many schedules"] += 1
            due = self._sim.now + PROGRAM_S / 2
            for number in range(SCHEDULES):
                await self._add_schedule(queue, f"many{number}", PlannedJob("low", 0), due - self._sim.now, False)

    async def _add_schedule(self, queue: Queue, name: str, job: PlannedJob, every_s: float, overlap: bool) -> None:
        self._note(f"schedule {name} in {job.lane}, every {every_s} s, overlap={overlap}")
        self._jobs[name] = job
        began = self._sim.now
        await queue.schedule(name, every=every_s, priority=job.lane, overlap=overlap)
        self._reference.scheduled(name, Periodic(job.lane, every_s, overlap, began, self._sim.now))

    # --- the workers

    def _boot_worker(self, main: Callable[[Host, Queue], Awaitable[None]]) -> None:
        async def run() -> None:
            await main(host, (await client_on(self._cluster, host)).queue("jobs", lease=self._lease_s, tries=TRIES))

        host = self._cluster.client_host(f"w{next(self._numbers)}")
        host.boot(run)

    def _start(self, host: Host, body: bytes, key: str, tries: int) -> tuple[PlannedJob, Running | None]:
        if self._is_draining:
            return PlannedJob("", 0), None
        name = key or body.decode()
        run = None
        self._note(f"{host.name} starts {name}")
        self.counts["starts"] += 1
        with self._checked():
            run = self._reference.start(name, host.name, self._sim.now)
            run.is_last_attempt = tries + 1 >= TRIES
        return self._jobs[name.partition("@")[0]], run

    def _end(self, job: PlannedJob, run: Running | None, tries: int, *, has_failed: bool, within_s: float = 0) -> None:
        """Tells the reference that an attempt ends within `within_s`."""
        if run is None or run.may_count < math.inf:
            return
        self._note(f"{run.job.name} {'fails' if has_failed else 'ends'}")
        is_retried = has_failed and tries + 1 < TRIES
        within_s = within_s + FAILURE_S * has_failed
        self._reference.end(run, self._sim.now, retry_s=2**tries if is_retried else None, may_count_s=within_s)
        if not has_failed:
            self._reference.succeeded(run.job.name, self._sim.now)
        if is_retried and job.is_cancelled:
            self._reference.cancelled(run.job.name, self._sim.now)
        elif not is_retried:
            job.ended = min(job.ended, self._sim.now + within_s)
            job.is_over |= has_failed and job.handle is not None

    async def _work(self, host: Host, queue: Queue) -> None:
        async def function(body: bytes) -> None:
            current = queue.current_job()
            job, run = self._start(host, body, current.key, current.tries)
            has_failed = job.failures > current.tries
            try:
                await asyncio.sleep(job.seconds)
            finally:
                self._end(job, run, current.tries, has_failed=has_failed and not current.cancelled)
            if has_failed:
                raise ValueError("this attempt fails")

        self._workers.append(host)
        self._reference.capacity[host.name] = concurrency = self._rng.choice((1, 2, 4))
        if "time limit" in self._features:
            threads: Any = JobThreads(len, queue, asyncio.run, JobCodecs())
            threads._spawn = partial(self._run_as_thread, host)
            await queue.work(threads.do, concurrency=concurrency, time_limit=TIME_LIMIT_S, grace=GRACE_S)
        else:
            await queue.work(function, concurrency=concurrency)

    def _run_as_thread(self, host: Host, _: object, current: SyncJob, done: Future[object]) -> None:
        """Stands in for the thread of a blocking worker: it ends after its time, and cannot be interrupted."""
        job, run = self._start(host, current.body, current.key, current.tries)
        loop = asyncio.get_running_loop()
        seconds = job.seconds
        has_failed = job.failures > current.tries

        def end() -> None:
            self._end(job, run, current.tries, has_failed=has_failed or seconds > TIME_LIMIT_S)
            done.set_exception(ValueError("this attempt fails")) if has_failed else done.set_result(None)

        def exceed() -> None:
            is_limited = self._reference.has_running_limit(self._sim.now, job.group)
            if is_limited and not job.is_cancelled:
                loop.call_later(GRACE_S - SLACK_S, partial(self._end, job, run, current.tries, **ends_soon))
            else:  # It may still hold its slot if the limit or its cancellation is in flight.
                is_certain = is_limited is False and not job.is_cancelled
                self._end(job, run, current.tries, has_failed=True, within_s=SLACK_S + GRACE_S * (not is_certain))

        ends_soon: dict[str, Any] = {"has_failed": True, "within_s": 2 * SLACK_S}
        done.set_running_or_notify_cancel()
        loop.call_later(seconds, end)
        if seconds > TIME_LIMIT_S:
            loop.call_later(TIME_LIMIT_S - 0.001, exceed)  # No new limit can reach the worker in the time left.

    async def _poll(self, host: Host, queue: Queue) -> None:
        while True:
            began = self._sim.now
            current = await queue.take(timeout=0)
            if current is None:
                with self._checked():
                    self._reference.polled_nothing(host.name, began, self._sim.now)
            else:
                job, run = self._start(host, current.body, current.key, current.tries)
                await asyncio.sleep(min(job.seconds, 1))
                self._end(job, run, current.tries, has_failed=False)
                await current.done()
            if not self._is_draining or current is None:
                await asyncio.sleep(self._rng.choice((0.05, 2.3)))

    async def _trouble(self) -> None:
        """Blocks or kills a worker now and then. A job that it was just taking would be held up with it, so this waits
        until it cannot be."""
        kinds = [kind for kind in ("block", "kill") if kind in self._features]
        reference = self._reference
        while kinds:
            await asyncio.sleep(self._rng.uniform(2, 10))
            while not reference.is_quiet(self._sim.now):  # noqa: ASYNC110  # The reference has no events.
                await asyncio.sleep(CHECK_S)
            if not self._workers:
                return
            host = self._rng.choice(self._workers)
            is_busy = any(run.worker == host.name for run in reference.running)
            if kinds[0] == "block" and is_busy and "time limit" in self._features:
                continue  # Its jobs would end at the same instant as their time limits, so either could come first.
            kind = kinds[0]
            self._note(f"{kind} {host.name}")
            self.counts[f"{kind}ed workers"] += 1
            if kind == "kill":
                self._kill(host)
            else:
                await self._block(host)

    def _kill(self, host: Host) -> None:
        host.kill(power_loss=False)
        self._workers.remove(host)
        for run in self._reference.running:
            if run.worker == host.name:  # The crash may use up its last attempt.
                self._followers.pop(run.job.name, None)
        self._reference.kill(host.name, self._lease_s, self._sim.now)
        self._boot_worker(self._work)

    async def _block(self, host: Host) -> None:
        reference = self._reference
        concurrency = reference.capacity.pop(host.name)
        reference.unresponsive[host.name] = self._sim.now + BLOCK_S + POLL_S
        host.pause()
        await asyncio.sleep(BLOCK_S)
        host.resume()
        reference.capacity[host.name] = concurrency


def run_program(seed: int, features: Collection[str] | None = None, *, trace_path: Path | None = None) -> Report:
    """Runs the program of a seed. `features` replaces the seed's own choice."""
    report = Report(seed, "", "")

    async def main(sim: Simulation) -> None:
        rng = sim.stream("features")
        chosen = [name for name in FEATURES if rng.random() < 0.45] if features is None else features
        if features is None:
            sizes = sim.stream("large features")
            chosen = [*chosen, *(name for name in RARE_FEATURES if sizes.random() < 0.15)]
            chosen += GROUP_FEATURES[: sim.stream("groups").choice((0, 0, 0, 1, 2))]
        report.title = f"queue program, seed {seed}: {', '.join(chosen)}"
        program = QueueProgram(sim, await healthy_cluster(sim, rng.choice((1, 1, 3))), chosen, report)
        await program.run()
        report.counts.update(program.counts)

    return guarded(report, main, 200.0, trace_path)

"""Runs one attempt's `step`, `gather` and `ask` calls against the job's history (J22 to J24).

A wait never returns in the attempt that begins it. Once no step is running, the function is cancelled, and then one
transaction stores the waits, submits their children and blocks the job.

It runs in the client's event loop, and sees only encoded values. The application's side is in
client/runs/run_calls.py.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, NoReturn

from msgspec.structs import replace

from agi.core.dht.client.api.features import require
from agi.core.dht.client.api.transactions import Transaction, is_inside, put_fresh
from agi.core.dht.client.jobs.consumer import JobConsumer, JobDelivery
from agi.core.dht.client.jobs.postponing import Postponement
from agi.core.dht.client.jobs.results import KeyedBody
from agi.core.dht.client.jobs.submissions import JobOptions, Submitter
from agi.core.dht.client.queues.deliveries import outcome_of
from agi.core.dht.client.queues.descriptions import DescribedFailure, log_failure
from agi.core.dht.client.queues.worker import POLL_S
from agi.core.dht.client.runs.run_failures import RunFailures
from agi.core.dht.errors import DHTError, InvalidRequest, JobCancelled, JobFailed, JobLost, NotFound, StepFailed
from agi.core.dht.jobs.digests import digest_of_list
from agi.core.dht.jobs.lane_steps import attempt_id_of
from agi.core.dht.jobs.origins import seen_of, with_circumstance
from agi.core.dht.jobs.records import JOB_ID_BYTES, History, JobRecord, OpenQuestion, Result, dependency_name
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.protocol.features import RUNS
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.runs import histories, runs
from agi.core.dht.runs.histories import DATA, Answer, Call, CallKind, Outcome, Prompt

SETTLE_S = 0.002
"""How long a wait gives the function's other tasks to begin their own calls."""
NAME_CHARACTERS_MAX = 100
TIMED_OUT = Outcome("msgpack", histories.encode(None))


class _Wait(NamedTuple):
    """What the transaction of a wait stores. It is empty if an earlier attempt has stored that."""

    call: Call | None = None
    question: OpenQuestion | None = None
    write: Callable[[Transaction, Postponement], Awaitable[None]] | None = None


class Runner:
    """The calls of one attempt. Any error that a method raises must be passed to `abort`.

    Args:
        is_blocking: whether the job's function runs in a thread, which cannot be cancelled. Its calls then raise.
    """

    def __init__(self, consumer: JobConsumer, delivery: JobDelivery, *, is_blocking: bool) -> None:
        assert delivery.attempt is not None
        self._manager = consumer.manager
        self._delivery = delivery
        self._is_blocking = is_blocking
        self._attempt = attempt = delivery.attempt
        self._store = delivery.steps.store
        self._submitter = Submitter(consumer.manager, consumer.lanes)
        self._runs = runs.Runs(self._store, delivery.steps.keys)
        self._first = attempt.latest
        """The record that the attempt has started with."""
        seen = None if attempt.origin is None else seen_of(attempt.origin.used)
        self._history = self._first.history or History(self._store.new_id(), seen)
        self._size = self._history.size
        self._is_loaded = False
        self._calls: dict[str, Call] = {}
        self._made: set[str] = set()
        """The names of the calls in this attempt."""
        self._unsaved: dict[str, Call] = {}
        """The calls that a later write will store. Until then, nothing stored depends on them."""
        self._failures = RunFailures()
        self._lock = asyncio.Lock()
        self._callers: dict[str, asyncio.Task[Any] | None] = {}
        """The task of each call in progress. Those that are not `_waits` keep the function from being cancelled."""
        self._waits: dict[str, _Wait] = {}
        self._stopped = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._is_waiting = False
        self._error: Exception | None = None

    # --- the calls

    async def begin_step(self, name: str, handled: BaseException | None) -> Call | None:
        """Returns a step that has ended. Otherwise the caller runs it, and calls `end_step` or `leave`.

        Args:
            handled: the exception that the function is handling.
        """
        call = await self._begin(name, "step")
        if call is not None and call.has_ended:
            return self._end(call)
        failed = [each for each in self._unsaved.values() if each.failures]
        self._failures.step_begins(failed, handled)
        if failed:
            await self._save(with_failures=True)  # This step may act on them.
            self._failures.act_on(failed)
        return None

    async def end_step(self, name: str, outcome: Outcome) -> Call:
        self._callers[name] = asyncio.current_task()  # A blocking job has another task for each half of a step.
        self._grow(len(outcome.value))
        call = self._note(Call(name, "step", [outcome]))
        if not outcome.is_failure:
            await self._save(with_failures=False)
            self._delivery.job = dataclasses.replace(self._delivery.job, tries=0)
        return self._end(call)

    async def gather(self, name: str, queue: str, bodies: Sequence[KeyedBody]) -> Call:
        call = await self._begin(name, "gather")
        digest = _checked_digest(call, queue, bodies)
        if call is None and bodies:
            submitter = self._submitter.of_queue(queue)
            options = JobOptions(self._first.priority, self._first.own_keep_s, group=self._first.group)
            jobs = submitter.new_jobs([body.stored for body in bodies], options)
            ids = [job.id[:JOB_ID_BYTES] for job in jobs]
            self._grow(len(ids) * JOB_ID_BYTES)
            call = Call(name, "gather", [None] * len(ids), digest, ids, queue)

            async def write(tx: Transaction, postponement: Postponement) -> None:
                await submitter.submit_on_commit(tx, jobs, postponement.for_children(options))

            await self._wait(name, _Wait(call, write=write))
        if call is None:
            return self._end(Call(name, "gather", []))
        return self._end(call if call.has_ended else self._note(await self._with_children(call)))

    async def _with_children(self, call: Call) -> Call:
        """Returns a `gather` with all outcomes. It waits again if a child was retried."""
        records = JobRecords(self._store, QueueKeys(call.queue))
        children = await records.read([child.hex() for child in call.awaited_children])
        if any(child is not None and child.is_pending for child in children.values()):
            await self._wait(call.name, _Wait())
        outcomes: list[Outcome | None] = []
        for child, known in zip(call.ids, call.outcomes, strict=True):
            outcome = known or await _outcome_of_child(records, call, child, children[child.hex()])
            self._grow(len(outcome.value))
            outcomes.append(outcome)
        return replace(call, outcomes=outcomes)

    async def ask(self, name: str, payload: Outcome, digests: KeyedBody, timeout_s: float) -> Call:
        call = await self._begin(name, "ask")
        digest = _checked_digest(call, "", [digests])
        if call is None:
            await self._wait(name, self._new_question(Prompt(name, payload), digest, timeout_s))
        if not call.has_ended:
            if any(each.id in call.ids for each in self._history.answerable(self._store.wall_ms())):
                await self._wait(name, _Wait())
            call = await self._time_out(call)
        return self._end(call)

    def _new_question(self, prompt: Prompt, digest: bytes, timeout_s: float) -> _Wait:
        now_ms = self._store.wall_ms()
        count = len(self._history.answerable(now_ms)) + sum(wait.question is not None for wait in self._waits.values())
        if count >= histories.QUESTIONS_MAX:
            raise InvalidRequest(
                f"a run must have at most {histories.QUESTIONS_MAX} open questions; got {prompt.name!r} besides: ask "
                "them in turn or in one payload, or continue in new jobs that gather() submits"
            )
        question = OpenQuestion(DATA + self._store.new_id(), now_ms + round(1000 * timeout_s))

        async def write(tx: Transaction, _: Postponement) -> None:
            self._put_chunks(tx, {question.id: histories.encode(prompt)})

        return _Wait(Call(prompt.name, "ask", [None], digest, [question.id]), question, write)

    async def _time_out(self, call: Call) -> Call:
        """Closes a question with None, unless an answer has come first (J24)."""

        def is_open(record: JobRecord) -> bool:
            return record.history is not None and any(each.id in call.ids for each in record.history.questions)

        async with self._lock:
            if await self._add([Answer(call.ids[0], TIMED_OUT)], is_open):
                return replace(call, outcomes=[TIMED_OUT])
        return (await self._runs.calls(self._attempt.latest))[call.name]

    def failure(self, call: Call, outcome: Outcome) -> DHTError:
        """Returns the error that a call raises or returns for an outcome. Safe in any thread."""
        kind = StepFailed if call.kind == "step" else JobFailed if outcome.kind == "failed" else JobCancelled
        error: DHTError = kind(outcome.value.decode())
        self._failures.raised[error] = call
        return error

    async def _begin(self, name: str, kind: CallKind) -> Call | None:
        """Returns what the history has for a call."""
        self._delivery.abandoned |= self._attempt.cancelled
        if self._delivery.abandoned:
            raise asyncio.CancelledError
        if not isinstance(name, str) or not 0 < len(name) <= NAME_CHARACTERS_MAX:
            raise InvalidRequest(f"a call's name must have 1 to {NAME_CHARACTERS_MAX} characters; got {name!r:.40}")
        if name in self._made:
            raise InvalidRequest(f"this run already has a call named {name!r}: in a loop, add the iteration number")
        if is_inside():
            raise InvalidRequest(f"the call {name!r} must not be inside a transaction: put the transaction in a step")
        self._made.add(name)
        self._callers[name] = asyncio.current_task()
        if not self._is_loaded:
            await self._load()
        call = self._calls.get(name)
        if call is not None and call.kind != kind:
            raise InvalidRequest(f"the history has {name!r} as a call of {call.kind}(), not of {kind}()")
        if call is None and len(self._calls) + len(self._callers) > histories.CALLS_MAX:
            raise _history_full(f"{histories.CALLS_MAX} calls", f"{name!r} besides")
        return call

    async def _load(self) -> None:
        async with self._lock:
            if self._is_loaded:
                return
            if self._first.history is None:
                await require(self._manager.core, RUNS)
            self._calls = await self._runs.calls(self._first)
            self._failures.act_on(call for call in self._calls.values() if call.failures)
            self._is_loaded = True

    def _end(self, call: Call) -> Call:
        """Ends a call that has its outcomes. Answers and failures do not follow from the job's inputs (J21)."""
        attempt = self._attempt
        if attempt.origin is not None and (call.kind == "ask" or call.failures):
            kinds = [outcome and outcome.kind for outcome in call.outcomes]
            attempt.origin = with_circumstance(
                attempt.origin, [call.name, call.outcomes if call.kind == "ask" else kinds]
            )
        self._leave(call.name)
        return call

    async def leave(self, name: str) -> None:
        """Ends a call that was interrupted."""
        self._leave(name)

    def _leave(self, name: str) -> None:
        self._callers.pop(name, None)
        if self._waits:
            self._settle()

    async def abort(self, error: Exception) -> NoReturn:
        """Stops the function after an error in `step`, `gather` or `ask` itself. If the function could catch that
        error, it would continue in a way that the history does not record."""
        if not self._delivery.abandoned:
            self._error = error
            self._stop()
        raise asyncio.CancelledError from error

    # --- the history

    def _grow(self, size: int) -> None:
        self._size += size
        if self._size > histories.HISTORY_BYTES_MAX:
            raise _history_full(f"{histories.HISTORY_BYTES_MAX} bytes", str(self._size))

    def _note(self, call: Call) -> Call:
        self._calls[call.name] = self._unsaved[call.name] = call
        return call

    async def _save(self, *, with_failures: bool) -> None:
        """Steps that end together share a write. A failure is stored only once the function has gone on."""
        async with self._lock:
            if self._delivery.abandoned or self._attempt.cancelled:
                raise asyncio.CancelledError
            if calls := [call for call in self._unsaved.values() if with_failures or not call.failures]:
                await self._add(calls)
                for call in calls:
                    self._unsaved.pop(call.name, None)

    async def _add(self, entries: Sequence[Call | Answer], is_wanted: Callable[[JobRecord], bool] = bool) -> bool:
        """Adds entries if `is_wanted` accepts the record, and returns whether it did. Raises JobLost."""
        is_added, record = await self._runs.extend(
            self._attempt.latest, entries, lambda each: self._owns(each) and is_wanted(each), self._history
        )
        if record is not None and record.entry == self._first.entry:
            self._attempt.note(record)
        if record is None or not self._owns(record):
            raise self._lost()
        return is_added

    def _owns(self, record: JobRecord) -> bool:
        is_own_entry = record.entry == self._first.entry
        return is_own_entry and record.state == "running" and record.last_attempt == attempt_id_of(self._attempt.job)

    def _lost(self) -> JobLost:
        return JobLost(f"job {self._first.name} has ended, or another attempt has taken it over")

    def _put_chunks(self, tx: Transaction, chunks: dict[bytes, bytes]) -> None:
        for key, value in self._runs.chunk_values(self._first, chunks).items():
            put_fresh(tx, key, value)

    async def forget(self, error: BaseException | None, final: DescribedFailure | None = None) -> None:
        """Makes the next start repeat the calls whose failures have caused this error.

        Args:
            final: the error with which the job is about to fail. The same write then fails it, because a crash between
                two writes would restart the job automatically.
        """
        async with self._lock:
            stored = [call.without_failures() for call in self._failures.stored_with(error)]
            if stored and final is None:
                await self._add(stored)
            elif stored and final is not None:
                fail = self._attempt.failing(str(final), final.traceback)
                await self._runs.extend(self._attempt.latest, stored, self._owns, self._history, then=fail)
            for call in self._failures.causes(error):
                self._unsaved.pop(call.name, None)

    # --- the end of the function

    async def _wait(self, name: str, wait: _Wait) -> NoReturn:
        self._waits[name] = wait
        self._settle()
        try:
            await self._stopped.wait()
        finally:
            if not self._is_waiting:  # The function has cancelled this call.
                del self._waits[name]
        raise asyncio.CancelledError

    def _settle(self) -> None:
        def suspend() -> None:
            if self._waits and len(self._waits) == len(self._callers) and not self._delivery.abandoned:
                self._is_waiting = True
                self._stop()

        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(SETTLE_S, suspend)

    def _stop(self) -> None:
        """Cancels the function. Whatever it then does, it can neither finish the job nor add to the history."""
        self._delivery.abandoned = True
        self._stopped.set()
        if not self._is_blocking and self._delivery.task is not asyncio.current_task():  # Its own call raises.
            self._delivery.interrupt()

    def interrupt_calls(self) -> None:
        """Cancels the calls in progress. They would otherwise wait for as long as the store is full."""
        for task in filter(None, self._callers.values()):
            task.cancel()

    async def end(self, error: BaseException | None) -> DescribedFailure | str | None:
        """Acts on the end of the function. Returns how the attempt has ended, or None if `error` says that."""
        delivery = self._delivery
        self._stopped.set()
        self.interrupt_calls()  # Those that `asyncio.gather` has left, for example.
        if self._attempt.cancelled or not delivery.is_held or not delivery.worker.may_run_jobs():
            return None
        try:
            return await self._end_after(error)
        except JobLost:
            await self._give_way()
            return "another attempt has taken it over"
        except Exception as own:  # noqa: BLE001  # It fails the attempt.
            is_mistake = isinstance(own, InvalidRequest) or not isinstance(own, DHTError)
            stop = error.__cause__ if isinstance(error, DescribedFailure) else error  # It shows the function's line.
            located = own if stop is None else own.with_traceback(stop.__traceback__)
            return log_failure(located, self._first.name, delivery.steps.keys.name, is_final=is_mistake)

    async def _end_after(self, error: BaseException | None) -> DescribedFailure | str | None:
        if self._error is not None:
            raise self._error
        if self._is_waiting:
            await self._finish(self._suspend())
            return "it waits"
        final = None
        if error is not None and self._failures.is_final(error):
            final = log_failure(error, self._first.name, self._delivery.steps.keys.name).as_final()
        await self.forget(error, final)
        return final

    async def _give_way(self) -> None:
        """Keeps this copy of the job's entry (Q3) until the other attempt has ended. If it were delivered again sooner,
        the two would keep taking the job from each other."""
        delivery = self._delivery
        while delivery.is_held and delivery.worker.may_run_jobs():
            if not await self._attempt.is_running_elsewhere():
                await self._finish(delivery.discard())
                return
            await asyncio.sleep(POLL_S)

    async def _finish(self, steps: Coroutine[Any, Any, None]) -> None:
        delivery = self._delivery
        delivery.finish_task = delivery.worker.finish(steps)
        try:
            await outcome_of(delivery.finish_task)
        except DHTError:
            delivery.finish_task = None
            raise

    async def _suspend(self) -> None:
        """Stores the waits, submits their children and blocks the job, in one transaction (J23)."""
        waits = self._waits.values()
        begun = {wait.call.name: wait.call for wait in waits if wait.call is not None}
        asked = [wait.question for wait in waits if wait.question is not None]
        children = runs.awaited_children(self._calls | begun)
        asks = bool(asked or self._history.questions)
        are_new = bool(children) and children == runs.awaited_children(begun)
        postponement = await Postponement.of_run(
            self._submitter, self._attempt, self._history.run, children, are_new=are_new, asks=asks
        )

        async def with_waits(tx: Transaction, record: JobRecord) -> JobRecord:
            if not self._owns(record):
                raise self._lost()
            entries = [*self._unsaved.values(), *begun.values()]
            history, chunks = histories.extended(record.history or self._history, entries, self._store.new_id, asked)
            self._put_chunks(tx, chunks)
            for wait in waits:
                if wait.write is not None:
                    await wait.write(tx, postponement)
            return replace(record, history=history)

        await postponement.commit_waits(self._delivery, with_waits)


def _checked_digest(known: Call | None, queue: str, inputs: Sequence[KeyedBody]) -> bytes:
    """Returns the digests of a wait's inputs, as bytes and with their sets and dicts sorted. Raises InvalidRequest if
    both differ from those that the history has."""
    exact = digest_of_list([queue, *(each.digest for each in inputs)])
    ordered = digest_of_list([queue, *(each.value_digest or each.digest for each in inputs)])
    if known is not None and not known.digest.startswith(exact) and not known.digest.endswith(ordered):
        raise InvalidRequest(
            f"the call {known.name!r} has other inputs than when the run first made it: compute whatever may vary, "
            "such as the time, in a step, and give a call a new name when you change its code"
        )
    return exact + ordered


def _history_full(limit: str, got: str) -> InvalidRequest:
    return InvalidRequest(
        f"a run's history must have at most {limit}; got {got}: to continue in a new job, submit one with the run's "
        "state as its body, and return. Keep large values in files"
    )


async def _outcome_of_child(records: JobRecords, call: Call, child: bytes, record: JobRecord | None) -> Outcome:
    what = f"the child {dependency_name((call.queue, child), record)} of {call.name!r}"
    if record is not None and record.state == "cancelled":
        return Outcome("cancelled", f"{what} was cancelled".encode())
    if record is not None and record.result is None:
        return Outcome("failed", f"{what} has failed: {record.error}".encode())
    if record is not None and record.result is not None:
        with suppress(NotFound):
            return runs.outcome_of(Result(record.result.is_bytes, await records.value_of(record)))
    return Outcome("failed", f"{what} has expired or was deleted".encode())

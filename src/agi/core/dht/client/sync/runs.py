"""Runs a blocking job's `step`, `gather` and `ask` calls in the job's thread (client/runs/run_calls.py)."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar, cast

from agi.core.dht.client.jobs.results import JobCodecs
from agi.core.dht.client.queue_api.job import Job, blocking_runner_of, delivery_of, queue_name_for
from agi.core.dht.client.runs.run_calls import RunCalls, check_callable
from agi.core.dht.client.sync.bridge import CoroutineRunner, SyncWrapper, unwrap
from agi.core.dht.errors import InvalidRequest

T = TypeVar("T")

_STOPPED = object()


class ThreadCaller:
    """The `Caller` of a blocking job. Its coroutines block instead of suspending."""

    def __init__(self, job: Job, call: CoroutineRunner, codecs: JobCodecs) -> None:
        self._job = job
        self._call = call
        self._codecs = codecs

    def calls(self) -> RunCalls:
        return RunCalls(run_in_thread(self.on_loop(blocking_runner_of(self._job))), self)

    async def on_loop(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Raises asyncio's CancelledError once the attempt has stopped, because `except Exception` lets it pass."""
        value = self._call(_unless_stopped(coroutine))
        if value is _STOPPED:
            raise asyncio.CancelledError
        return cast(T, value)

    def check_function(self, function: Callable[..., object]) -> None:
        check_callable(function)
        if inspect.iscoroutinefunction(function):
            raise InvalidRequest(f"step() of a blocking job takes a plain function; got {function!r:.60}")

    async def invoke(self, function: Callable[[], object]) -> object:
        return function()

    def target(self, queue: object) -> tuple[str, JobCodecs]:
        if queue is None:
            return delivery_of(self._job).steps.keys.name, self._codecs
        name = queue_name_for(self._job, unwrap(queue) if isinstance(queue, SyncWrapper) else queue)
        return name, getattr(queue, "_codecs")  # noqa: B009  # `SyncQueue` is defined above this module.


def run_in_thread(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    raise AssertionError("the calls of a blocking job never suspend")


async def _unless_stopped(coroutine: Coroutine[Any, Any, object]) -> object:
    try:
        return await coroutine
    except asyncio.CancelledError:
        return _STOPPED

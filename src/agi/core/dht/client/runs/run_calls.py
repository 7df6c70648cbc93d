"""The application's side of `step`, `gather` and `ask`: their arguments, codecs and the step's function.

The asyncio and blocking clients share these coroutines. A blocking job runs them in its own thread, where they never
suspend.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Set
from contextlib import asynccontextmanager
from contextvars import ContextVar, copy_context
from datetime import timedelta
from functools import partial
from typing import Any, Protocol, TypeVar

from agi.core.dht.client.codecs import Codec, MessagePack
from agi.core.dht.client.jobs.results import JobCodecs, decode_result, encode_result
from agi.core.dht.client.queues.descriptions import describe
from agi.core.dht.client.runs.runner import Runner
from agi.core.dht.errors import InvalidRequest
from agi.core.dht.jobs.records import Result
from agi.core.dht.queues.arguments import DELAY_S_MAX, seconds_of
from agi.core.dht.queues.texts import truncate_error
from agi.core.dht.runs.histories import Call, Outcome
from agi.core.dht.runs.runs import checked_prompt, outcome_of, result_of
from agi.core.dht.runtime.native_threads import ApplicationExecutor

T = TypeVar("T")

_in_step: ContextVar[bool] = ContextVar("whether a step's function is running", default=False)
_PAYLOADS = JobCodecs(MessagePack())


class Caller(Protocol):
    """Where a job's function runs."""

    async def on_loop(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine in the client's event loop."""

    def check_function(self, function: Callable[..., object]) -> None:
        """Raises InvalidRequest unless a step can call this function."""

    async def invoke(self, function: Callable[[], object]) -> object:
        """Calls a step's function."""

    def target(self, queue: object) -> tuple[str, JobCodecs]:
        """Returns the name and the codecs of a queue, or of the job's own for None. Raises InvalidRequest."""


class RunCalls:
    """The calls of one attempt."""

    def __init__(self, runner: Runner, caller: Caller) -> None:
        self._runner = runner
        self._caller = caller

    async def step(
        self, name: str, function: Callable[..., Any], args: tuple[Any, ...], codec: Codec[Any] | None
    ) -> Any:
        cause = None
        async with self._calling(name):
            codecs = JobCodecs(result=codec)
            self._caller.check_function(function)
            call = await self._caller.on_loop(self._runner.begin_step(name, sys.exception()))
            if call is None:
                outcome, cause = await self._run(name, partial(function, *args), codecs)
                call = await self._caller.on_loop(self._runner.end_step(name, outcome))
            (value,) = self._values(call, partial(codecs.decode_step, name))
        if call.failures:
            raise value from cause
        return value

    async def _run(
        self, name: str, function: Callable[[], object], codecs: JobCodecs
    ) -> tuple[Outcome, Exception | None]:
        inside = _in_step.set(True)
        try:
            value = await self._caller.invoke(function)
        except Exception as error:  # noqa: BLE001  # It becomes the cause of StepFailed.
            text = truncate_error(f"the step {name!r} has failed: {describe(error)}")
            return Outcome("failed", text.encode()), error
        finally:
            _in_step.reset(inside)
        return outcome_of(codecs.encode_step(name, value)), None

    async def gather(self, name: str, bodies: Iterable[Any], queue: object, *, returns_errors: bool) -> list[Any]:
        async with self._calling(name):
            _check_outside_step(name)
            if isinstance(bodies, bytes | str | Mapping | Set):
                raise InvalidRequest(f"gather() takes a list of bodies; got {bodies!r:.40}")
            queue_name, codecs = self._caller.target(queue)
            encoded = [codecs.encode_keyed_body(body) for body in bodies]
            call = await self._caller.on_loop(self._runner.gather(name, queue_name, encoded))
            values = self._values(call, lambda each: codecs.decode_result(decode_result(each)))
        if call.failures and not returns_errors:
            raise values[call.outcomes.index(call.failures[0])]
        return values

    async def ask(self, name: str, payload: object, timeout: float | timedelta | None) -> Any:
        async with self._calling(name):
            _check_outside_step(name)
            timeout_s = DELAY_S_MAX if timeout is None else seconds_of("timeout", timeout)
            digests = _PAYLOADS.encode_keyed_body(payload)
            shown = checked_prompt(encode_result(payload), "a question's payload")
            call = await self._caller.on_loop(self._runner.ask(name, shown, digests, timeout_s))
            (answer,) = self._values(call, decode_result)
        return answer

    def _values(self, call: Call, decode: Callable[[Result], Any]) -> list[Any]:
        """Returns the decoded outcomes of a call that has ended, with an error for each failure."""
        return [
            self._runner.failure(call, each) if each.is_failure else decode(result_of(each))
            for each in filter(None, call.outcomes)
        ]

    @asynccontextmanager
    async def _calling(self, name: str) -> AsyncIterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001  # The attempt fails with it.
            await self._caller.on_loop(self._runner.abort(error))
        except BaseException:
            await self._caller.on_loop(self._runner.leave(name))
            raise


def _check_outside_step(name: str) -> None:
    if _in_step.get():
        raise InvalidRequest(f"the call {name!r} must not wait inside a step")


def check_callable(function: object) -> None:
    if not callable(function):
        if inspect.iscoroutine(function):
            function.close()
        raise InvalidRequest(f"step() takes a function and then its arguments; got {function!r:.40}")


async def invoke_from_loop(function: Callable[[], object]) -> object:
    """Calls a step's function. A plain one may block, so it gets a thread of its own."""
    if inspect.iscoroutinefunction(function):
        return await function()
    loop = asyncio.get_running_loop()
    value = await loop.run_in_executor(ApplicationExecutor(), copy_context().run, _without_stop_iteration, function)
    return await value if inspect.isawaitable(value) else value


def _without_stop_iteration(function: Callable[[], object]) -> object:
    try:
        return function()
    except StopIteration as error:  # A future cannot hold it.
        raise RuntimeError("the function raised StopIteration") from error

"""Helpers that run and cancel asyncio tasks without leaking any."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import signal
import sys
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from typing import Any, TypeVar

from agi.core.dht import system
from agi.core.dht.errors import from_wire

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

CANCEL_INTERVAL_S = 0.5


def as_async(function: F) -> F:
    """Marks a plain function that returns a coroutine, so that mocks and frameworks see an async function."""
    if sys.version_info >= (3, 12):
        return inspect.markcoroutinefunction(function)
    function.__code__ = function.__code__.replace(co_flags=function.__code__.co_flags | inspect.CO_COROUTINE)
    return function


async def until_sigterm(work: Coroutine[Any, Any, T]) -> T:
    """Runs a program's main coroutine. SIGTERM cancels it so that it can clean up, and this then raises
    CancelledError."""
    task = asyncio.ensure_future(work)
    system.on_signal(asyncio.get_running_loop(), signal.SIGTERM, task.cancel)
    return await task


async def cancel_all(tasks: Iterable[asyncio.Task[Any]]) -> None:
    """Cancels these tasks and waits until all have finished, whatever their outcome.

    A cancellation can get lost: a library may swallow it (grpc.aio sometimes does), or it may arrive while the task is
    handling another error. Tasks that keep running are therefore cancelled again periodically.
    """
    pending = list(dict.fromkeys(tasks))  # Keeps the order deterministic; a set would order tasks by address.
    while pending:
        for task in pending:
            task.cancel()
        ended, _ = await asyncio.wait(pending, timeout=CANCEL_INTERVAL_S)
        pending = [task for task in pending if task not in ended]
        for task in ended:
            if not task.cancelled():
                task.exception()  # Mark it as retrieved; the task's owner handles the error.


async def _wait_despite_cancellation(tasks: list[asyncio.Task[Any]], timeout_s: float) -> None:
    loop = asyncio.get_running_loop()
    until = loop.time() + timeout_s
    while not all(task.done() for task in tasks) and loop.time() < until:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.wait(tasks, timeout=until - loop.time())


async def _cancel_children(tasks: list[asyncio.Task[Any]]) -> None:
    """Like `cancel_all`, but keeps waiting if the caller is cancelled, because the tasks may use its resources."""
    try:
        await cancel_all(tasks)
    except asyncio.CancelledError:
        while not all(task.done() for task in tasks):
            await _wait_despite_cancellation(tasks, CANCEL_INTERVAL_S)  # They may be cleaning up.
            with contextlib.suppress(asyncio.CancelledError):
                await cancel_all(tasks)
        raise


async def in_thread(work: Callable[[], T]) -> T:
    """Runs blocking work in a thread. If cancelled, waits for the work to finish, so that the caller can safely release
    the resources that it uses."""
    working = asyncio.ensure_future(asyncio.to_thread(work))
    try:
        return await asyncio.shield(working)
    except asyncio.CancelledError:
        while not working.done():
            with contextlib.suppress(asyncio.CancelledError):  # `cancel_all` cancels repeatedly.
                await asyncio.wait((working,))
        raise


async def answered(ask: Callable[[Callable[..., None]], object]) -> T:
    """Awaits a callback-style call: returns the result that it passes to its callback, or raises the error."""
    answer: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    ask(partial(resolve, answer))
    return await answer


def resolve(future: asyncio.Future[T], result: T, error: Exception | tuple[int, str, int, int] | None = None) -> None:
    """Completes a future with the error, which may be in wire form, or otherwise with the result. Does nothing if the
    future is already done, as it is after the caller was cancelled."""
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(from_wire(*error) if isinstance(error, tuple) else error)


async def first_of(*work: Coroutine[Any, Any, object]) -> None:
    """Waits for the first coroutine to finish, cancels the others, and raises its error if it failed."""
    tasks = [asyncio.ensure_future(each) for each in work]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        next(task for task in tasks if task.done()).result()
    finally:
        await _cancel_children(tasks)


async def run_with_graceful_stop(work: Coroutine[Any, Any, None], stop: Callable[[], object], grace_s: float) -> None:
    """Runs a coroutine. If cancelled, calls `stop` and gives the coroutine `grace_s` to end before it cancels it."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        stop()
        await _wait_despite_cancellation([task], grace_s)
        await _cancel_children([task])
        raise
    task.result()


async def all_of(work: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Runs coroutines concurrently and returns their results in order. On the first error, cancels the others and
    raises it. Unlike `asyncio.gather`, a cancelled call always raises CancelledError, even if a coroutine fails
    meanwhile."""
    tasks = [asyncio.ensure_future(each) for each in work]
    if not tasks:
        return []
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
        for task in tasks:
            if task not in done or task.cancelled():
                continue
            if (error := task.exception()) is not None:
                raise error
        return [task.result() for task in tasks]
    finally:
        await _cancel_children(tasks)

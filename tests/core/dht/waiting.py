"""Waits for a condition that no event reports.

    await until(lambda: node.events("ready"), "the node is ready")
    topology = await result_of(client.topology, lambda found: found["epoch"] > 1)
    blocking_until(path.exists)

A wait on the real clock is limited only to end a test that hangs, because a busy machine can delay anything by seconds.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import threading
import time
from collections.abc import Awaitable, Callable
from typing import Any

HANG_S = 60.0 * float(os.environ.get("TEST_PATIENCE", "1"))
"""The only upper bound on elapsed real time that a test may assert. An emulated machine needs a longer one."""
NEVER_S = 10 * HANG_S
"""A timeout that must not run out. A call that is given it, and ends within HANG_S, has not waited for it."""
VIRTUAL_S = 10.0
"""The limit in virtual time, where a wait takes equally long on every machine."""


async def until(
    condition: Callable[[], Any], what: str = "", *, timeout_s: float | None = None, every_s: float = 0.002
) -> Any:
    """Returns the first true result of a function or coroutine function. Raises TimeoutError."""
    if timeout_s is None:
        timeout_s = VIRTUAL_S if getattr(asyncio.get_running_loop(), "is_virtual", False) else HANG_S
    try:
        async with asyncio.timeout(timeout_s) as limit:
            while True:
                found = condition()
                if found := await found if inspect.iscoroutine(found) else found:
                    return found
                await asyncio.sleep(every_s)
    except TimeoutError:
        if limit.expired():
            raise _timed_out(condition, what, timeout_s) from None
        raise


async def result_of(call: Callable[[], Awaitable[Any]], accepted: Callable[[Any], object]) -> Any:
    """Repeats a call until its result is accepted, and returns that result. A TimeoutError shows the last one."""
    result = None

    async def is_accepted() -> object:
        nonlocal result
        result = await call()
        return accepted(result)

    try:
        await until(is_accepted, "an accepted result", every_s=0.02)
    except TimeoutError as error:
        error.add_note(f"the last result was {result!r}")
        raise
    return result


def blocking_until(
    condition: Callable[[], Any], what: str = "", *, timeout_s: float = HANG_S, every_s: float = 0.01
) -> Any:
    """Like `until`, for code without an event loop."""
    deadline = time.monotonic() + timeout_s
    while not (found := condition()):
        if time.monotonic() > deadline:
            raise _timed_out(condition, what, timeout_s)
        threading.Event().wait(every_s)
    return found


def _timed_out(condition: object, what: str, timeout_s: float) -> TimeoutError:
    return TimeoutError(f"not within {timeout_s:g} s: {what or getattr(condition, '__qualname__', condition)}")

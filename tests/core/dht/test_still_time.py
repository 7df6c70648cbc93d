"""The loop with virtual time never uses the real clock unnoticed, and waits say what they waited for."""

from __future__ import annotations

import asyncio
import socket
import threading
import time

import pytest
import still_time
from still_time import REAL_TIME
from waiting import HANG_S, VIRTUAL_S, blocking_until, until


def take_reasons() -> list[str]:
    """Returns why the running test would fail, and lets it pass."""
    reasons = REAL_TIME.unmarked_uses
    REAL_TIME.unmarked_uses = []
    return reasons


async def test_hours_pass_at_once_and_work_in_a_thread_takes_no_time() -> None:
    loop = asyncio.get_running_loop()
    began = time.monotonic()
    before = loop.time()
    await asyncio.to_thread(threading.Event().wait, 0.1)
    await asyncio.sleep(7200)
    assert loop.time() - before == pytest.approx(7200, abs=0.01)
    assert time.monotonic() - began < HANG_S


async def test_a_socket_needs_the_marker() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        asyncio.get_running_loop().add_reader(ours, print)
        asyncio.get_running_loop().remove_reader(ours)
    assert take_reasons() == ["it uses a socket or a pipe"]


async def test_a_thread_needs_the_marker_however_short_it_is() -> None:
    thread = threading.Thread(name="brief")
    thread.start()
    thread.join()
    assert take_reasons() == ["it starts the thread 'brief'"]


async def test_work_that_waits_for_the_loop_needs_the_marker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(still_time, "HANG_S", 0.01)
    released = threading.Event()
    asyncio.get_running_loop().call_soon(released.set)
    await asyncio.to_thread(released.wait)
    assert take_reasons()[0].startswith("a thread blocks in")


@pytest.mark.real_time
async def test_a_marked_test_waits_for_its_threads() -> None:
    done = threading.Event()
    timer = threading.Timer(0.05, done.set)
    timer.start()
    await until(done.is_set)
    timer.join()


async def test_a_wait_returns_the_result_or_says_what_it_missed() -> None:
    results = iter([0, "found"])

    async def look() -> object:
        return next(results)

    assert await until(look) == "found"
    with pytest.raises(TimeoutError, match=f"not within {VIRTUAL_S:g} s: rain"):
        await until(bool, "rain")
    with pytest.raises(TimeoutError, match="not within 0 s: rain"):
        blocking_until(bool, "rain", timeout_s=0)

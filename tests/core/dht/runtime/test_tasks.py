"""Tasks finish, even if they swallow a cancellation."""

from __future__ import annotations

import asyncio
import contextlib
import threading

import pytest
from waiting import HANG_S

from agi.core.dht.runtime import tasks


async def test_a_task_that_loses_a_cancellation_is_cancelled_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasks, "CANCEL_INTERVAL_S", 0.01)
    lost = 0

    async def deaf() -> None:
        nonlocal lost
        for _ in range(3):
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(60)
            lost += 1
        await asyncio.sleep(60)

    async def fails() -> None:
        try:
            await asyncio.sleep(60)
        finally:
            raise ValueError("on the way out")

    async def quick() -> None:
        return None

    running = [asyncio.create_task(each()) for each in (deaf, fails, quick)]
    await asyncio.sleep(0.01)
    async with asyncio.timeout(5):
        await tasks.cancel_all(running)
    assert lost == 3
    assert all(task.done() for task in running)
    await tasks.cancel_all([])


async def test_results_are_ordered_and_the_first_error_cancels_the_rest() -> None:
    async def after(turns: int, result: int) -> int:
        for _ in range(turns):
            await asyncio.sleep(0)
        if result < 0:
            raise ValueError(result)
        return result

    assert await tasks.all_of([after(3, 1), after(0, 2), after(1, 3)]) == [1, 2, 3]
    assert await tasks.all_of([]) == []
    before = asyncio.all_tasks()
    with pytest.raises(ValueError, match="-1"):
        await tasks.all_of([after(10_000, 1), after(1, -1), after(10_000, 2)])
    assert asyncio.all_tasks() == before


async def test_failure_during_cleanup_does_not_hide_the_cancellation() -> None:
    async def fails() -> None:
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            raise ValueError("lost") from None

    whole = asyncio.create_task(tasks.all_of([fails(), fails()]))
    await asyncio.sleep(0.01)
    whole.cancel()
    with pytest.raises(asyncio.CancelledError):
        await whole


@pytest.mark.real_time
async def test_a_cancellation_waits_for_the_work_in_a_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """Even when cancelled repeatedly, so that the caller can safely release what the work uses."""
    monkeypatch.setattr(tasks, "CANCEL_INTERVAL_S", 0.01)
    may_end = threading.Event()
    ended = threading.Event()

    def work() -> None:
        may_end.wait(HANG_S)
        ended.set()

    running = asyncio.create_task(tasks.in_thread(work))
    await asyncio.sleep(0.01)
    asyncio.get_running_loop().call_later(0.05, may_end.set)
    await tasks.cancel_all([running])
    assert ended.is_set()
    assert running.cancelled()
    assert await tasks.in_thread(lambda: 7) == 7


@pytest.mark.parametrize("helper", ["all_of", "first_of"])
@pytest.mark.parametrize("cleanup_s", [0.1, 3.0])
async def test_no_child_outlives_a_parent_that_is_cancelled_repeatedly(helper: str, cleanup_s: float) -> None:
    before = asyncio.all_tasks()
    child = tasks.run_with_graceful_stop(asyncio.sleep(60), lambda: None, cleanup_s)
    parent = asyncio.create_task(tasks.all_of([child]) if helper == "all_of" else tasks.first_of(child))
    await asyncio.sleep(0.01)
    await tasks.cancel_all([parent])
    assert parent.cancelled()
    assert asyncio.all_tasks() == before


@pytest.mark.parametrize("cancellations", [1, 2, 20])
async def test_further_cancellations_do_not_cut_a_childs_cleanup_short(cancellations: int) -> None:
    cleaned = asyncio.Event()

    async def child() -> None:
        try:
            await asyncio.sleep(60)
        finally:
            await asyncio.sleep(0.05)
            cleaned.set()

    parent = asyncio.create_task(tasks.all_of([child()]))
    for _ in range(cancellations):
        await asyncio.sleep(0.001)
        parent.cancel()
    await asyncio.sleep(0.1)
    assert parent.cancelled()
    assert cleaned.is_set()

"""A call's timeout, with a timer of its own and with a late one."""

from __future__ import annotations

import asyncio
import itertools
from unittest import mock

import pytest

from agi.core.dht.runtime.call_clock import LATE_TIMER_S, CallClock, LateTimers, PausingTimeout


@pytest.fixture(params=["own timer", "late timer"])
def late_timers(request):
    return LateTimers() if request.param == "late timer" else None


async def test_a_block_is_cancelled_at_its_deadline_whenever_it_begins(late_timers):
    now = asyncio.get_running_loop().time

    async def check(start_s, timeout_s, block_s, pause_s):
        await asyncio.sleep(start_s)
        clock = CallClock(now)
        began = now()
        limit = PausingTimeout(clock, clock.now() + timeout_s, late_timers)
        try:
            with limit:
                await asyncio.sleep(0.01)
                clock.pause(began, began + pause_s)
                await asyncio.sleep(block_s - 0.01)
        except TimeoutError:
            assert limit.has_expired
        assert now() - began == pytest.approx(min(block_s, timeout_s + pause_s), abs=0.002)
        await asyncio.sleep(10 * LATE_TIMER_S)  # No timer may outlast the block.
        assert not asyncio.current_task().cancelling()

    lengths = [(0, 0.3, 0.99, 1, 1.7, 9), (0.2, 1, 1.01, 2.5), (0.1, 0.9, 1.5, 6), (0, 2)]
    cases = itertools.product(*([LATE_TIMER_S * share for share in shares] for shares in lengths))
    await asyncio.gather(*itertools.starmap(check, cases))


@pytest.mark.parametrize("has_expired", [False, True])
async def test_another_cancellation_takes_precedence(has_expired, late_timers):
    clock = CallClock(asyncio.get_running_loop().time)

    async def block():
        with PausingTimeout(clock, clock.now() + 2 * LATE_TIMER_S, late_timers):
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                if has_expired:
                    await asyncio.Event().wait()  # A slow cleanup.
                raise

    task = asyncio.create_task(block())
    await asyncio.sleep(3 * LATE_TIMER_S if has_expired else 0.1)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_quick_blocks_share_one_timer():
    loop = asyncio.get_running_loop()
    clock = CallClock(loop.time)
    late_timers = LateTimers()
    with mock.patch.object(loop, "call_later", wraps=loop.call_later) as call_later:
        for _ in range(100):
            with PausingTimeout(clock, clock.now() + 2 * LATE_TIMER_S, late_timers):
                await asyncio.sleep(0)
    assert call_later.call_count == 1

"""The timer wheel is never early, at most one tick late, and loses nothing."""

from __future__ import annotations

from hypothesis import example, given
from hypothesis import strategies as st

from agi.core.dht.protocol.timers import TimerWheel

TICK_S = 0.05
STEPS = st.lists(
    st.tuples(st.floats(0, 0.3), st.lists(st.floats(-0.2, 3.0), max_size=5)), min_size=1, max_size=30
)  # fmt: skip


@given(start=st.floats(0, 1e6), steps=STEPS)
@example(start=0.0, steps=[(0.0, [0.0, 0.05, 0.1]), (0.05, []), (0.05, [])])
def test_timers_fire_never_early_and_at_most_one_tick_late(
    start: float, steps: list[tuple[float, list[float]]]
) -> None:
    wheel: TimerWheel[int] = TimerWheel(start, TICK_S)
    now = start
    due: dict[int, float] = {}
    for forward_s, timeouts in steps:
        now += forward_s
        for number in wheel.advance(now):
            assert due.pop(number) <= now + 1e-6
        assert all(at > now - TICK_S - 1e-6 for at in due.values()), "later than a tick"
        for timeout_s in timeouts:
            number = len(due) + 1000 * int((now - start) * 1e6)
            while number in due:
                number += 1
            due[number] = now + max(0.0, timeout_s)  # A time that has passed is due at once.
            wheel.add(now + timeout_s, number)
        assert len(wheel) == len(due)
    now += 10.0
    assert sorted(wheel.advance(now)) == sorted(due)
    assert len(wheel) == 0


def test_a_long_pause_does_not_walk_the_empty_slots() -> None:
    wheel: TimerWheel[str] = TimerWheel(0.0, TICK_S)
    wheel.add(1.0, "soon")
    wheel.add(1e9, "in thirty years")
    assert wheel.advance(1e9 - 1) == ["soon"]
    assert wheel.advance(1e9 + 2 * TICK_S) == ["in thirty years"]


def test_clock_going_backwards_fires_nothing_twice() -> None:
    wheel: TimerWheel[str] = TimerWheel(100.0, TICK_S)
    wheel.add(100.2, "a")
    assert wheel.advance(101.0) == ["a"]
    assert wheel.advance(100.0) == []
    wheel.add(100.5, "b")
    assert wheel.advance(101.1) == ["b"]


@given(start=st.floats(0, 1e6), steps=STEPS)
def test_earlier_timer_wakes_the_sleeping_owner(start: float, steps: list[tuple[float, list[float]]]) -> None:
    wheel: TimerWheel[int] = TimerWheel(start, TICK_S)
    deadlines: dict[int, float] = {}
    woken: list[bool] = []
    now = start
    due = wheel.sleep(now + 1.0, lambda: woken.append(True))
    for forward_s, timeouts in steps:
        now += forward_s
        if woken or now >= due:
            woken.clear()
            for number in wheel.advance(now):
                del deadlines[number]
            due = wheel.sleep(now + 1.0, lambda: woken.append(True))
        assert all(at > now - TICK_S - 1e-6 for at in deadlines.values()), "it slept through a deadline"
        for timeout_s in timeouts:
            number = len(deadlines) + 1000 * int((now - start) * 1e6)
            while number in deadlines:
                number += 1
            deadlines[number] = now + max(0.0, timeout_s)
            wheel.add(now + timeout_s, number)


def test_an_empty_wheel_lets_its_owner_sleep() -> None:
    wheel: TimerWheel[int] = TimerWheel(0.0, TICK_S)
    woken: list[int] = []
    assert wheel.sleep(1.0, lambda: woken.append(1)) == 1.0
    wheel.add(3.0, 1)
    assert woken == []
    wheel.add(0.5, 2)
    wheel.add(0.4, 3)
    assert woken == [1]


def test_a_short_sleep_does_not_end_in_the_past() -> None:
    wheel: TimerWheel[int] = TimerWheel(0.0, TICK_S)
    now = 168.02 * TICK_S
    wheel.advance(now)
    assert wheel.sleep(now + TICK_S / 2, bool) == now + TICK_S / 2

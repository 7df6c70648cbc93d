"""The window's state machine, against a model that keeps only each call's state and the order of arrival."""

import math
import random

import pytest

from agi.core.dht.client.core.window import (
    BLOCKED_CHECKS,
    CALLERS,
    CHECK_S,
    TIMEOUT_SHARE,
    Backlog,
    Call,
    Outcome,
    State,
    Window,
)
from agi.core.dht.runtime.call_clock import CallClock

TIMEOUT_S = 2.0
RUNNING = (State.COUNTED, State.UNCOUNTED)


class Model:
    """Drives a window, and checks after each step what must hold whatever its size is."""

    def __init__(self, least):
        self.least = least
        self.now = 0.0
        self.nodes_reply = False
        self.window = Window(least, TIMEOUT_S, self.now, lambda: self.now if self.nodes_reply else -math.inf)
        self.waiting = []
        self.running = []
        self.expired = []

    def enter(self, size=1, timeout=math.inf):
        call = Call(size, self.now, self.now + timeout)
        self.window.enter(call)
        assert call.state is State.WAITING or not self.waiting, "a newcomer overtakes nobody"
        (self.waiting if call.state is State.WAITING else self.running).append(call)
        self._apply([])
        return call

    def leave(self, call, outcome=Outcome.ANSWERED):
        (self.waiting if call.state is State.WAITING else self.running).remove(call)
        self._apply(self.window.leave(call, outcome, self.now))
        assert call.state is State.ENDED
        assert self.window.leave(call, outcome, self.now) == []

    def check(self, after_s=CHECK_S):
        self.now += after_s
        for call in [call for call in self.waiting if call.until <= self.now]:  # As the driver's timers do.
            self._apply(self.window.expire(call))
        self._apply(self.window.check(self.now))
        if any(map(self._is_urgent, self.waiting)):
            assert self.window.running >= self.window.limit / TIMEOUT_SHARE, "only a full margin keeps one waiting"

    def _is_urgent(self, call):
        return call.until <= self.now + CHECK_S + TIMEOUT_S

    def _apply(self, changed):
        for call in changed:
            if call.state is State.EXPIRED:
                self.expired.append(call)
            else:
                most_urgent = min(self.waiting, key=lambda each: each.until)
                assert call is self.waiting[0] or (call is most_urgent and self._is_urgent(call))
                assert call.until > self.now
                self.running.append(call)
            self.waiting.remove(call)
        window = self.window
        assert list(window.queue) == self.waiting
        assert all(call.state is State.WAITING for call in self.waiting)
        assert all(call.state in RUNNING for call in self.running)
        assert window.counted == {call for call in self.running if call.state is State.COUNTED}
        assert window.waiting == sum(call.size for call in self.waiting)
        assert window.running == sum(call.size for call in self.running)
        assert window.limit >= self.least
        if self.waiting:
            assert sum(call.size for call in window.counted) >= self.least, "nobody waits beside a free place"


@pytest.mark.parametrize("seed", range(40))
def test_any_sequence_of_events_keeps_the_order_and_the_counts(seed):
    rng = random.Random(seed)
    model = Model(rng.choice((1, 2, 8)))
    model.nodes_reply = seed % 2 == 0
    for _ in range(400):
        event = rng.choices(("enter", "end", "cancel", "check", "lag"), (10, 6, 1, 6, 0.3))[0]
        if event == "enter":
            model.enter(rng.choice((1, 1, 5)), rng.choice((math.inf, 2.5, 4)))
        elif event == "end" and model.running:
            model.leave(rng.choice(model.running), rng.choice(list(Outcome)))
        elif event == "cancel" and model.waiting:
            model.leave(rng.choice(model.waiting), Outcome.CANCELLED)
        elif event in ("check", "lag"):
            model.check(CHECK_S if event == "check" else 1.0)

    # Even if no call ever ends, the number of running ones doubles until none waits.
    for _ in range(round(12 * TIMEOUT_S / CHECK_S)):
        model.check()
    assert not model.waiting


def run_burst(calls, seconds_for):
    """Returns the time of a burst and its slowest call, if calls take `seconds_for(how many run)`."""
    model = Model(16)
    for _ in range(calls):
        model.enter()
    ends = {}
    slowest_s = 0
    while model.running:
        for call in model.running:
            ends.setdefault(call, model.now + seconds_for(len(model.running)))
        model.check()
        for call in [call for call in model.running if ends.get(call, math.inf) <= model.now + 1e-9]:
            slowest_s = max(slowest_s, model.now - call.since)
            model.leave(call)
    assert not model.expired
    return model.now, slowest_s


def test_the_window_grows_while_calls_do_not_slow_down():
    seconds, _ = run_burst(16 * 13, lambda _: 0.4)

    assert seconds < 5 * 0.4


@pytest.mark.parametrize("first_s", [0.05, 0.3, 0.7, 1.2, 1.7])
def test_the_window_never_grows_until_calls_time_out(first_s):
    _, slowest_s = run_burst(400, lambda running: first_s * running / 16)

    assert slowest_s < TIMEOUT_S


@pytest.mark.parametrize("is_blocked", [False, True])
def test_blocked_calls_give_up_their_places_sooner(is_blocked):
    model = Model(4)
    for call in [model.enter() for _ in range(8)]:
        call.clock = CallClock(lambda: model.now)
        call.clock.is_in_function = is_blocked

    for _ in range(BLOCKED_CHECKS):
        model.check()

    assert len(model.running) == (8 if is_blocked else 4)


@pytest.mark.parametrize("lag_s", [0, 1])
def test_waiters_fail_with_the_cluster_but_not_after_a_stall_of_their_own(lag_s):
    model = Model(2)
    first, *_ = [model.enter() for _ in range(20)]
    patient = model.enter(timeout=60)
    while model.now < TIMEOUT_S - lag_s:
        model.check()
    model.check(CHECK_S + lag_s)

    model.leave(first, Outcome.FAILED)
    model.check()

    assert bool(model.expired) == (not lag_s)
    assert patient not in model.expired


def test_behind_failing_calls_waiters_start_in_portions_until_one_is_answered():
    model = Model(2)
    model.nodes_reply = True
    first, *_ = [model.enter() for _ in range(20)]
    while model.now < TIMEOUT_S:
        model.check()

    model.leave(first, Outcome.FAILED)
    model.check()
    assert len(model.running) == 1 + 2 + 2

    model.leave(model.running[-1])
    model.check()
    assert len(model.running) == 4
    assert not model.expired


def test_urgent_waiters_neither_flood_a_saturated_window_nor_take_its_places():
    model = Model(8)
    first, *_, patient = [model.enter() for _ in range(9)]
    for _ in range(20):
        model.enter(timeout=3)
    model.check(1.0)  # The event loop lags.
    assert len(model.running) == 8 / TIMEOUT_SHARE

    model.leave(first)
    assert patient in model.running


def test_a_backlog_is_refused_only_if_it_grows_on_after_a_timeout():
    model = Model(1)
    backlog = Backlog([model.window])
    model.enter()
    model.enter()
    for _ in range(2 * CALLERS):  # One gather, however long it takes.
        model.now += 0.01
        assert not backlog.refuses(model.window)
        model.window.enter(Call(1, model.now))
    model.window.check(model.now)
    backlog.update()

    admitted = 0
    while not backlog.refuses(model.window):
        model.window.enter(Call(1, model.now))
        admitted += 1

    assert admitted == CALLERS

"""The parts of the simulation: time, hosts and the tasks that they own, and clocks."""

from __future__ import annotations

import asyncio
import gc
import random
import sys
import threading
import time

import pytest
from simulated import simulate
from waiting import HANG_S

from agi.core.dht.testing import Deadlock, LimitReached, SimClock, Simulation, SimulationError, Trace

# --- the loop


def test_virtual_time_skips_ahead_without_real_delay() -> None:
    async def body(sim: Simulation) -> list[float]:
        loop = asyncio.get_running_loop()
        seen = [loop.time()]
        await asyncio.sleep(86_400)
        seen.append(loop.time())
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(5):
                await loop.create_future()
        return [*seen, loop.time()]

    began = time.monotonic()
    run = simulate(body, limit_s=1e6)
    assert run.value == [0.0, 86_400.0, 86_405.0]
    assert run.time_s == 86_405.0
    assert time.monotonic() - began < HANG_S


def test_timers_run_in_order_of_time_then_of_creation_and_cancelled_ones_never() -> None:
    async def body(sim: Simulation) -> list[str]:
        loop = asyncio.get_running_loop()
        ran: list[str] = []
        loop.call_later(2, ran.append, "late")
        loop.call_later(1, ran.append, "first")
        loop.call_later(1, ran.append, "second")
        loop.call_later(1.5, ran.append, "never").cancel()
        for _ in range(1000):  # Enough to make the loop drop cancelled timers while others are set.
            loop.call_later(50, ran.append, "never").cancel()
        loop.call_soon(ran.append, "now")
        await asyncio.sleep(3)
        return ran

    run = simulate(body)
    assert run.value == ["now", "first", "second", "late"]
    assert run.time_s == 3.0


def test_deadlock_is_named_with_the_tasks_that_wait() -> None:
    async def stuck_forever() -> None:
        await asyncio.get_running_loop().create_future()

    async def body(sim: Simulation) -> None:
        host = sim.host("a")
        host.boot(stuck_forever)
        await asyncio.sleep(7)
        await asyncio.get_running_loop().create_future()

    with pytest.raises(Deadlock, match=r"at 7.000000 s") as caught:
        simulate(body)
    assert "a.1 (running)" in str(caught.value)
    assert "stuck_forever" in str(caught.value)
    assert any("seed 1" in note for note in caught.value.__notes__)


def test_virtual_time_limit() -> None:
    async def body(sim: Simulation) -> None:
        while True:
            await asyncio.sleep(10)
            assert sim.now <= 100

    with pytest.raises(LimitReached, match=r"not done after 100 s"):
        simulate(body, limit_s=100)


def test_step_limit_ends_a_loop_that_never_waits() -> None:
    async def body(sim: Simulation) -> None:
        while True:
            await asyncio.sleep(0)
            assert sim.now == 0

    with pytest.raises(LimitReached, match=r"callbacks"):
        simulate(body, steps_max=10_000)


def test_exception_in_a_callback_fails() -> None:
    async def body(sim: Simulation) -> None:
        asyncio.get_running_loop().call_later(1, lambda: 1 // 0)
        await asyncio.sleep(5)

    with pytest.raises(SimulationError, match="ZeroDivisionError") as caught:
        simulate(body)
    assert "at 1.000000 s" in str(caught.value)


async def _fail() -> None:
    raise LookupError("lost")


@pytest.mark.parametrize("held", [True, False])
def test_exception_of_a_task_that_is_never_awaited_fails(held: bool) -> None:
    keep: list[asyncio.Task[None]] = []

    async def body(sim: Simulation) -> None:
        task = asyncio.create_task(_fail())
        if held:
            keep.append(task)
        del task
        await asyncio.sleep(5)

    with pytest.raises(SimulationError, match=r"lost|never retrieved"):
        simulate(body)


def test_exception_that_is_retrieved_does_not_fail() -> None:
    async def body(sim: Simulation) -> str:
        task = asyncio.create_task(_fail())
        await asyncio.wait([task])
        return str(task.exception())

    assert simulate(body).value == "lost"


def test_main_exception_propagates_with_the_seed_and_hidden_failures() -> None:
    keep: list[asyncio.Task[None]] = []

    async def body(sim: Simulation) -> None:
        keep.append(asyncio.create_task(_fail()))
        await asyncio.sleep(1)
        raise AssertionError("a checker's verdict")

    with pytest.raises(AssertionError, match="a checker's verdict") as caught:
        simulate(body, seed=42)
    notes = "\n".join(caught.value.__notes__)
    assert "seed 42" in notes
    assert "lost" in notes


def test_threads_and_sockets_are_refused() -> None:
    async def body(sim: Simulation) -> None:
        loop = asyncio.get_running_loop()
        errors: list[Exception] = []

        def other_thread() -> None:
            try:
                loop.call_soon_threadsafe(print)
            except SimulationError as error:
                errors.append(error)

        thread = threading.Thread(target=other_thread)
        thread.start()
        thread.join()
        assert len(errors) == 1
        with pytest.raises(SimulationError, match="create_server"):
            await loop.create_server(asyncio.Protocol, "127.0.0.1", 0)
        with pytest.raises(SimulationError, match="create_connection"):
            await asyncio.open_connection("127.0.0.1", 1)

    simulate(body)


def test_executor_runs_in_the_loop_and_takes_virtual_time() -> None:
    async def body(sim: Simulation) -> None:
        main = threading.get_ident()
        assert await asyncio.to_thread(threading.get_ident) == main
        assert 0 < sim.now <= 0.001
        with pytest.raises(LookupError):
            await asyncio.to_thread(lambda: {}["x"])

    simulate(body)


# --- hosts


async def _tick(into: list[object], every_s: float = 1.0) -> None:
    while True:
        await asyncio.sleep(every_s)
        into.append(asyncio.get_running_loop().time())


def test_kill_drops_pending_callbacks_timers_and_cleanup() -> None:
    effects: list[str] = []

    async def child() -> None:
        try:
            await asyncio.sleep(3)
            effects.append("slept")
        except BaseException:
            effects.append("caught")
            raise
        finally:
            effects.append("finally")

    async def stubborn() -> None:
        while True:
            try:
                await asyncio.sleep(3)
            except GeneratorExit:
                effects.append("exit")
                await asyncio.sleep(1)
            finally:
                effects.append("more")

    async def body(sim: Simulation) -> tuple[list[str], float]:
        shared: asyncio.Future[None] = sim.loop.create_future()

        async def main() -> None:
            loop = asyncio.get_running_loop()
            loop.call_later(3, effects.append, "timer")
            loop.call_soon(loop.call_later, 2.5, effects.append, "nested timer")
            shared.add_done_callback(lambda _: effects.append("future callback"))
            async with asyncio.TaskGroup() as group:
                group.create_task(child())
                group.create_task(stubborn())

        host = sim.host("a")
        host.boot(main)
        await asyncio.sleep(2)
        host.run(sim.loop.call_soon, effects.append, "ready at the kill")
        host.kill()
        assert not host.alive
        shared.set_result(None)
        await asyncio.sleep(10)
        gc.collect()
        return list(effects), sim.now

    assert simulate(body).value == ([], 12.0)


def test_teardown_of_leftover_tasks_emits_no_warnings(recwarn: pytest.WarningsRecorder) -> None:
    unraisable: list[object] = []
    before = sys.unraisablehook
    sys.unraisablehook = unraisable.append

    async def messy() -> None:
        try:
            await asyncio.sleep(100)
        finally:
            task = asyncio.create_task(_fail())
            await task

    async def never_ends() -> None:
        for _ in range(1000):  # Without an end it would also keep the process of the tests from ending.
            try:
                await asyncio.sleep(1)
            except BaseException:  # noqa: BLE001  # a program that cannot be stopped
                continue

    async def body(sim: Simulation) -> None:
        for name, main in (("a", messy), ("b", never_ends), ("c", messy)):
            sim.host(name).boot(main)
        await asyncio.sleep(0.5)
        sim.hosts["a"].kill()
        await asyncio.sleep(0.1)

    try:
        simulate(body)
        gc.collect()
    finally:
        sys.unraisablehook = before
    assert unraisable == []
    assert [str(warning.message) for warning in recwarn] == []


def test_kill_leaves_no_timer_behind_and_cancels_nothing_that_is_shared() -> None:
    shared: list[asyncio.Future[None]] = []

    async def body(sim: Simulation) -> None:
        shared.append(sim.loop.create_future())
        host = sim.host("a")

        async def main() -> None:
            sim.loop.call_later(100, print)
            await shared[0]

        host.boot(main)
        await asyncio.sleep(2)
        host.kill()
        await asyncio.shield(shared[0])

    with pytest.raises(Deadlock, match=r"at 2.000000 s"):
        simulate(body)
    assert not shared[0].cancelled()


def test_wake_up_by_another_host_belongs_to_the_waiter() -> None:
    """B sets the future that A awaits. A's next steps then belong to A, and die with A while B lives on."""

    async def body(sim: Simulation) -> tuple[list[object], list[object]]:
        of_a: list[object] = []
        of_b: list[object] = []
        shared: asyncio.Future[None] = sim.loop.create_future()

        async def a() -> None:
            await shared
            await _tick(of_a)

        async def b() -> None:
            await asyncio.sleep(1)
            shared.set_result(None)
            await _tick(of_b)

        sim.host("a").boot(a)
        sim.host("b").boot(b)
        await asyncio.sleep(3.5)
        sim.hosts["a"].kill()
        await asyncio.sleep(2)
        return of_a, of_b

    assert simulate(body).value == ([2.0, 3.0], [2.0, 3.0, 4.0, 5.0])


def test_kill_from_within_takes_effect_when_the_callback_ends() -> None:
    async def body(sim: Simulation) -> list[str]:
        ran: list[str] = []
        host = sim.host("a")

        async def main() -> None:
            loop = asyncio.get_running_loop()
            loop.call_soon(ran.append, "already ready")
            host.kill()
            ran.append("same turn")
            await asyncio.sleep(0)
            ran.append("next turn")

        host.boot(main)
        await host.wait_end()
        await asyncio.sleep(1)
        return ran

    assert simulate(body).value == ["same turn"]


def test_restart_is_a_new_incarnation_and_the_old_one_stays_dead() -> None:
    async def body(sim: Simulation) -> tuple[int, list[object]]:
        ran: list[object] = []
        host = sim.host("a")

        async def main() -> None:
            number = host.incarnation
            while True:
                await asyncio.sleep(1)
                ran.append(number)

        host.boot(main)
        with pytest.raises(SimulationError, match="already has a running process"):
            host.boot(main)
        await asyncio.sleep(2.5)
        host.kill()
        host.boot(main)
        await asyncio.sleep(2.5)
        return host.incarnation, ran

    assert simulate(body).value == (2, [1, 1, 2, 2])


def test_return_of_main_ends_the_process_and_its_tasks() -> None:
    async def body(sim: Simulation) -> tuple[list[object], list[bool]]:
        ran: list[object] = []
        ends: list[bool] = []
        host = sim.host("a")
        host.on_end.append(ends.append)

        keep: list[object] = []

        async def holding() -> None:
            keep.append(asyncio.create_task(_tick(ran)))
            await asyncio.sleep(2.5)

        host.boot(holding)
        await host.wait_end()
        assert sim.now == 2.5
        await asyncio.sleep(5)
        return ran, ends

    assert simulate(body).value == ([1.0, 2.0], [False])


def test_main_that_raises_fails_the_simulation() -> None:
    async def body(sim: Simulation) -> None:
        sim.host("a").boot(_fail)
        await asyncio.sleep(1)

    with pytest.raises(SimulationError, match="main coroutine of a raised LookupError"):
        simulate(body)


def test_pause_delays_everything_until_resume_in_order() -> None:
    async def body(sim: Simulation) -> None:
        ran: list[object] = []
        host = sim.host("a")

        async def main() -> None:
            loop = asyncio.get_running_loop()
            loop.call_later(3, ran.append, "third")
            loop.call_later(2, ran.append, "second")
            loop.call_later(10, ran.append, "after")
            await asyncio.sleep(100)

        host.boot(main)
        await asyncio.sleep(1)
        host.pause()
        assert host.paused
        assert host.alive
        host.run(sim.loop.call_soon, ran.append, "first")
        await asyncio.sleep(7)
        assert ran == []
        host.resume()
        await asyncio.sleep(0.5)
        assert ran == ["first", "second", "third"]
        await asyncio.sleep(2)
        assert ran[3:] == ["after"]

    simulate(body)


def test_kill_of_a_paused_host_drops_what_waited() -> None:
    async def body(sim: Simulation) -> list[object]:
        ran: list[object] = []
        host = sim.host("a")
        host.boot(lambda: _tick(ran))
        await asyncio.sleep(1.5)
        host.pause()
        await asyncio.sleep(3)
        host.kill()
        host.resume()
        await asyncio.sleep(3)
        return ran

    assert simulate(body).value == [1.0]


# --- clocks


def test_clock_skew_jump_and_drift() -> None:
    async def body(sim: Simulation) -> None:
        right = sim.host("right").clock
        host = sim.host("wrong", skew_ms=-2000, rate=1.01, offset_s=500.0)
        clock = host.clock
        seen: list[float] = []

        async def main() -> None:
            loop = asyncio.get_running_loop()
            assert loop.time() == clock.monotonic() == 500.0
            for _ in range(100):
                when = loop.time() + 1.0
                await asyncio.sleep(1.0)
                assert when <= clock.monotonic() < when + 1e-6
            seen.append(sim.now)

        assert clock.wall_ms() - right.wall_ms() == -2000
        host.boot(main)
        await host.wait_end()
        assert seen == [pytest.approx(100 / 1.01, rel=1e-6)]
        monotonic = clock.monotonic()
        assert clock.wall_ms() - right.wall_ms() == pytest.approx(-2000 + 1000 * (100 - 100 / 1.01), abs=2)
        clock.jump(60_000)
        assert clock.wall_ms() - right.wall_ms() == pytest.approx(58_000 + 1000 * (100 - 100 / 1.01), abs=2)
        assert clock.monotonic() == monotonic

    simulate(body)


def test_a_timer_never_fires_early_by_the_clock_of_its_host() -> None:
    rng = random.Random(1)
    trace = Trace()
    for _ in range(5000):
        clock = SimClock(trace, rate=rng.uniform(0.95, 1.05), offset_s=rng.uniform(0, 1e5))
        trace.now = rng.uniform(0, 1e4)
        when = clock.monotonic() + rng.uniform(0, 10)
        trace.now = clock.true_time(when)
        assert when <= clock.monotonic() < when + 1e-8


def test_clock_refuses_an_unbounded_rate() -> None:
    async def body(sim: Simulation) -> None:
        with pytest.raises(ValueError, match="rate"):
            sim.host("a", rate=1.5)

    simulate(body)


@pytest.mark.parametrize("life_s", [1, 99], ids=["exits", "is killed"])
def test_a_failed_assertion_outlives_its_process(life_s: int) -> None:
    keep: list[asyncio.Task[None]] = []

    async def check() -> None:
        raise AssertionError("wrong")

    async def body(sim: Simulation) -> None:
        host = sim.host("a")
        host.boot(lambda: asyncio.sleep(life_s))
        keep.append(host.spawn(check()))
        await asyncio.sleep(5)
        host.kill()

    with pytest.raises(SimulationError, match="wrong"):
        simulate(body)

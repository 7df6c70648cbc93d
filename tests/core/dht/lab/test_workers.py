"""Work in several processes: results come in order, memory is given back, and a killed process is noticed."""

import os
import signal
from concurrent.futures.process import BrokenProcessPool
from functools import partial

import pytest

from lab.workers import in_processes


def own(number: int) -> tuple[int, int]:
    return number, os.getpid()


def end_at(place: int, number: int) -> int:
    if number == place:
        os.kill(os.getpid(), signal.SIGKILL)
    return number


def fail_at(place: int, number: int) -> int:
    if number == place:
        raise KeyError(number)
    return number


def test_results_are_ordered_and_worker_processes_are_recycled() -> None:
    found = list(in_processes(own, range(7), jobs=2, works_each=2))
    assert [number for number, _ in found] == list(range(7))
    pids = [pid for _, pid in found]
    assert os.getpid() not in pids
    assert max(map(pids.count, pids)) == 2


def test_killed_process_is_detected() -> None:
    results = in_processes(partial(end_at, 3), range(100), jobs=1, works_each=100)
    assert [next(results) for _ in range(3)] == [0, 1, 2]
    with pytest.raises(BrokenProcessPool):
        next(results)


def test_worker_exception_is_reraised_with_its_traceback() -> None:
    with pytest.raises(KeyError) as raised:
        list(in_processes(partial(fail_at, 1), range(100), jobs=2, works_each=100))
    assert "in fail_at" in str(raised.value.__cause__)

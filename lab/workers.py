"""A parallel map over processes that detects a killed worker.

`multiprocessing.Pool` waits forever for a killed process, and a ProcessPoolExecutor that recycles its own processes can
hang. So each thread here has a single-process executor, and replaces the whole executor.
"""

from __future__ import annotations

import multiprocessing
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack
from typing import TypeVar

Work = TypeVar("Work")
Result = TypeVar("Result")


def in_processes(
    do: Callable[[Work], Result], works: Iterable[Work], jobs: int, works_each: int = 1
) -> Iterator[Result]:
    """Runs `do` on each item in `jobs` processes, and yields the results in input order as they become available.

    A process is replaced after `works_each` items to free its memory. Exceptions from `do` propagate. Raises
    BrokenProcessPool if a process was killed, once the running items have finished.
    """
    mine = threading.local()

    def one(work: Work) -> Result:
        if not getattr(mine, "left", 0):
            mine.process = ended.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
            mine.left = works_each
        mine.left -= 1
        try:
            result: Result = mine.process.submit(do, work).result()
            return result
        finally:
            if not mine.left:
                mine.process.shutdown()

    with ExitStack() as ended, ThreadPoolExecutor(jobs) as threads:
        yield from threads.map(one, works)

"""Runs operations under consensus through the real client, and checks their history for linearizability.

Workers in this process use registers and counters. Registers get compare-and-set, conditional writes, plain and
linearizable reads and writes, and deletes. Holder processes take locks and write the keys that those guard
(lab/chaos/holder.py).

All processes record CLOCK_MONOTONIC before and after each call, so their histories can be merged. On equal times, an
invocation sorts before a completion, which can hide a violation but never invents one (design/histories.md).
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import json
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from agi.core.dht.client import DHTClient
from agi.core.dht.testing.history import Completion, OperationHistory
from agi.core.dht.testing.linearizability import Result, Verdict, check
from agi.core.dht.types import Consistency
from lab.chaos.auditor import PromiseChecker, PromiseKind
from lab.chaos.holder import guarded
from lab.chaos.holders import Holders
from lab.chaos.load import HUNG_S, TIMEOUT_S
from lab.chaos.report import RunJournal
from lab.workloads.conditional import ConditionalWork

WORKERS = 4
HOLDERS = 3
REGISTERS = 3
COUNTERS = 2
LOCKS = ("lock-0", "lock-1")
PERIOD_S = 8.0
"""Workers switch to new registers and counters at this interval. That keeps bringing new keys under consensus, and
keeps each key's history short enough to check."""
THINK_S = 0.03
LIMIT = 1_000_000
"""Maximum number of configurations that the checker explores per key."""
FINAL_TIMEOUT_S = 10.0
IN_FLIGHT_MAX = 16
"""Maximum number of concurrent final reads."""


class Worker:
    """Makes one call at a time, through any of the clients."""

    def __init__(
        self,
        name: str,
        history: OperationHistory,
        clients: Sequence[DHTClient],
        auditor: PromiseChecker,
        journal: RunJournal,
        rng: random.Random,
    ) -> None:
        self._name = name
        self._history = history
        self._clients = clients
        self._auditor = auditor
        self._journal = journal
        self._rng = rng
        self._numbers = itertools.count(1)
        self._period = -1
        self._work: ConditionalWork

    async def run(self, stop: asyncio.Event) -> None:
        """Runs until `stop` is set, then finishes the current call."""
        while not stop.is_set():
            period = int(self._journal.now / PERIOD_S)
            if period != self._period:
                self._work = self._work_of(period)
                self._period = period
            try:
                async with asyncio.timeout(TIMEOUT_S + HUNG_S):
                    await self._work.perform(self._rng.choice(self._clients), TIMEOUT_S)
            except TimeoutError:
                text = f"a call took {TIMEOUT_S + HUNG_S:g} s, its deadline is {TIMEOUT_S:g} s"
                self._auditor.found(PromiseKind.HUNG, self._name, text, self._journal.now)
            await asyncio.sleep(self._rng.expovariate(1.0 / THINK_S))

    def _work_of(self, period: int) -> ConditionalWork:
        return conditional_work(
            f"{self._name}.{period}",
            self._history,
            [f"register-{number}.{period}" for number in range(REGISTERS)],
            [f"counter-{number}.{period}" for number in range(COUNTERS)],
            self._rng,
            lambda: f"{self._name}:{next(self._numbers)}".encode(),
        )


def conditional_work(
    process: str,
    history: OperationHistory,
    registers: Sequence[str],
    counters: Sequence[str],
    rng: random.Random,
    value_of: Callable[[], bytes],
) -> ConditionalWork:
    """Creates one worker's operations on a fixed set of keys."""
    return ConditionalWork(process, history, registers, counters, rng, value_of, 0.0, lambda: 0.0)


async def read_all(history: OperationHistory, client: DHTClient, auditor: PromiseChecker, journal: RunJournal) -> None:
    """Reads every key once more at rest, so that the history exposes lost writes."""
    keys = sorted({operation.key for operation in history.operations})
    keys += [guarded(lock) for lock in LOCKS]
    counters = [key for key in keys if key.startswith("counter")]
    work = conditional_work("final", history, [], counters, random.Random(0), bytes)
    places = asyncio.Semaphore(IN_FLIGHT_MAX)

    async def read(key: str) -> None:
        async with places:
            if not await work.read(client, key, Consistency.LINEARIZABLE, FINAL_TIMEOUT_S):
                auditor.found(PromiseKind.UNREADABLE, key, "a linearizable read at rest failed", journal.now)

    await asyncio.gather(*map(read, keys))


def merged(histories: Iterable[Iterable[str]]) -> list[str]:
    """The lines of all histories as one, ordered by time."""

    def place(line: str) -> tuple[int, bool]:
        event = json.loads(line)
        return event["time"], event["type"] != "invoke"

    return list(heapq.merge(*histories, key=place))


def lines_of(path: Path) -> Iterator[str]:
    """The complete lines of a history file. The process that wrote it may have been killed in the middle of a line."""
    with path.open(encoding="utf-8") as file:
        for line in file:
            if line.endswith("\n"):
                yield line.removesuffix("\n")


def judge(
    history: OperationHistory, holders: Holders, path: Path, auditor: PromiseChecker, journal: RunJournal
) -> Result:
    """Merges all histories, writes the result to `path`, and reports what is not linearizable as violations."""
    recorded = [lines_of(each) for each in holders.histories if each.exists()]
    lines = merged([history.lines(), *recorded])
    path.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
    began = journal.now
    operations = OperationHistory.parse(lines, str(path)).operations
    result = check(operations, limit=LIMIT)
    for violation in result.violations:
        auditor.found(PromiseKind.NOT_LINEARIZABLE, violation.key, violation.describe(), journal.now)
    for name in result.undecided:
        auditor.found(PromiseKind.UNDECIDED, name, f"not decided within {LIMIT} configurations", journal.now)
    for operation in operations:
        refused = operation.outcome is Completion.OK and operation.result is False
        counts = journal.histories.setdefault(operation.f, Counter())
        counts["refused" if refused else operation.outcome] += 1
    told = "linearizable" if result.verdict is Verdict.LINEARIZABLE else str(result.verdict)
    journal.figures["history"] = f"{told}: {result.operations} operations on {result.objects} objects"
    journal.say(
        f"{result.operations} operations on {result.objects} objects judged in {journal.now - began:.1f} s: {told}"
    )
    return result

"""The command line for chaos tests: `python -m lab chaos --seconds 120 --nodes 3,5 --seed 7`.

Nodes and clients run in private namespaces (lab/chaos/network.py). With --no-network they run on loopback, without
partitions, the full disk, power loss or clock skew. The exit code is 0 without violations, 1 with violations, and 2 if
the test could not run.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import secrets
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.testing.history import OperationHistory
from lab.chaos import disk as disks
from lab.chaos import histories, plan, skew
from lab.chaos import network as namespaces
from lab.chaos.auditor import PromiseChecker, PromiseKind
from lab.chaos.backups import BackupTaker
from lab.chaos.bank import BANKERS, Banker, open_accounts
from lab.chaos.convergence import compare_copy, settle
from lab.chaos.disk import Disk
from lab.chaos.faults import Faults
from lab.chaos.holders import Holders
from lab.chaos.jobs import JobCounter
from lab.chaos.load import PREFIX, KeyWriter
from lab.chaos.nodes import ChaosNodes, violated_invariants
from lab.chaos.report import RunJournal

SECONDS = 120.0
NODES = "3,5"
WRITERS = 8
KEYS = 40
NODES_MIN = 3
NODES_MAX = 32
CLIENTS = 2
THINK_S = 0.02
STOPPED = 130
"""The exit code after a Ctrl-C or a SIGTERM."""
FORM_TIMEOUT_S = 60.0
RECOVERED_TIMEOUT_S = 60.0
"""After the faults, every writer must have a call acknowledged within this time."""


class Chaos:
    """One chaos run, including its setup and teardown.

    Args:
        size: initial number of nodes.
        directory: the directory for data and logs.
        reports: the directory for reports; None to use `directory`.
    """

    def __init__(self, given: argparse.Namespace, size: int, directory: Path, reports: Path | None) -> None:
        began = time.monotonic()
        self.auditor = PromiseChecker()
        self._reports = (reports or directory) / f"{size}-nodes"
        self.journal = RunJournal(lambda: time.monotonic() - began, self._report("jsonl"), say)
        self._given = given
        self._size = size
        self._directory = directory
        self._platters = directory / "platters"
        self._network: namespaces.Network | None = None
        self._small = ""
        self._power = False
        self._without = {fault for fault in plan.ChaosFault if fault in given.without.split(",")}
        self._nodes: ChaosNodes
        self._writers: list[KeyWriter] = []
        self._workers: list[histories.Worker] = []
        self._history = OperationHistory()
        self._holders: Holders

    def _report(self, kind: str) -> Path:
        return self._reports.with_name(f"{self._reports.name}.{kind}")

    async def run(self) -> None:
        given = self._given
        journal = self.journal
        rng = random.Random(f"{given.seed}:run")
        async with AsyncExitStack() as stack:
            stack.callback(journal.close)
            if given.came_from:
                self._network = namespaces.Network(given.came_from)
                stack.push_async_callback(self._network.close)
                await self._network.open()
            await self._detect_unsupported(stack)
            clocks = plan.ChaosFault.SKEW not in self._without
            nodes = self._nodes = ChaosNodes(
                self._directory, self._network, self._died, self._event, self._disk_of, clocks=clocks
            )
            stack.push_async_callback(nodes.kill_all)
            self._small = f"n{rng.randrange(self._size)}" if self._network is not None else ""
            for number in range(self._size):
                await nodes.add(f"n{number}")
            nodes.first = [node.address for node in nodes.all.values()]
            for node in nodes.all.values():
                node.wanted = True
            self._holders = Holders(self._directory, nodes.wanted, histories.LOCKS, given.seed, self._client_raised)
            stack.push_async_callback(self._holders.kill_all)
            async with asyncio.TaskGroup() as group:
                supervisor = group.create_task(nodes.supervise())
                await self._clients(stack, rng)
                supervisor.cancel()
            for name, code in (await nodes.stop()).items():
                self.auditor.found(PromiseKind.DIED, name, f"exit code {code} when told to stop", journal.now)
            for node in nodes.all.values():
                for line in violated_invariants(node.log):
                    self.auditor.found(PromiseKind.INVARIANT, node.name, line, journal.now)
            histories.judge(self._history, self._holders, self._report("history.jsonl"), self.auditor, journal)
            journal.summary(self.auditor, given.seed, self._size)
            table = journal.table(self.auditor, given.seed, self._size)
            self._report("txt").write_text(table + "\n", encoding="utf-8")
            say("\n" + table)

    async def _detect_unsupported(self, stack: AsyncExitStack) -> None:
        """Detects the faults that this machine does not support. They are skipped, and the report says why."""
        if self._network is None:
            self._lacks(plan.NAMESPACES, "the run is on loopback (--no-network)")
            return
        await disks.open_platters(self._platters)
        stack.push_async_callback(disks.close_platters, self._platters)
        power = await disks.obstacle(self._platters)
        clocks = await asyncio.to_thread(skew.obstacle, self._directory)
        self._power = not power
        if power:
            self._lacks(plan.POWER, power)
        if clocks:
            self._lacks({plan.ChaosFault.SKEW}, clocks)

    def _lacks(self, faults: Iterable[plan.ChaosFault], why: str) -> None:
        self._without |= set(faults)
        self.journal.absent[", ".join(sorted(faults))] = why
        self.journal.line("not_possible", faults=sorted(faults), why=why)
        self.journal.say(f"not possible here: {', '.join(sorted(faults))}: {why}")

    def _disk_of(self, name: str) -> Disk | None:
        small = name == self._small
        if not small and not self._power:
            return None
        image = self._platters / f"{name}.ext4" if self._power else None
        return Disk(self._directory / f"disk-{name}", disks.SMALL_MB if small else disks.LARGE_MB, image)

    async def _clients(self, stack: AsyncExitStack, rng: random.Random) -> None:
        given = self._given
        journal = self.journal
        holders = self._holders
        clients = []
        for _ in range(CLIENTS + 1):
            client = DHTClient(unix=False)
            stack.push_async_callback(client.close)
            await client.connect(self._nodes.first, timeout=FORM_TIMEOUT_S)
            clients.append(client)
        *clients, operator = clients
        await operator.wait_healthy(FORM_TIMEOUT_S)
        journal.say(f"{self._size} nodes run; {given.writers} writers begin")
        journal.tally.begin(journal.now)
        self._writers = [
            KeyWriter(name, KEYS, clients, self.auditor, journal, random.Random(f"{given.seed}:{name}"), THINK_S)
            for name in (f"w{number}" for number in range(given.writers))
        ]
        self._workers = [
            histories.Worker(name, self._history, clients, self.auditor, journal, random.Random(f"{given.seed}:{name}"))
            for name in (f"c{number}" for number in range(histories.WORKERS))
        ]
        await open_accounts(operator)
        bankers = [
            Banker(name, clients, self.auditor, journal, random.Random(f"{given.seed}:{name}"))
            for name in (f"b{number}" for number in range(BANKERS))
        ]
        jobs_rng = random.Random(f"{given.seed}:jobs")
        jobs = JobCounter(self._directory, self._nodes.wanted, clients[0], self.auditor, journal, jobs_rng)
        backups = BackupTaker(self._directory, operator, jobs, self.auditor, journal)
        for _ in range(histories.HOLDERS):
            await holders.add()
        nodes_min = max(3, self._size - 1)
        faults = Faults(self._nodes, self._network, holders, operator, journal, self._small, nodes_min)
        lanes = plan.draw(given.seed, given.seconds, without=self._without)
        if given.each:
            lanes = plan.each(without=self._without)
        copy = await stack.enter_async_context(operator.copy(PREFIX))
        stop = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            for writer in self._writers:
                group.create_task(writer.run(stop))
            for worker in self._workers:
                group.create_task(worker.run(stop))
            for banker in bankers:
                group.create_task(banker.run(stop))
            group.create_task(jobs.run(stop))
            group.create_task(backups.run(stop))
            await self._inject_faults(faults, lanes.values())
            await self._recovered()
            await holders.stop()
            stop.set()
        journal.tally.end(journal.now)
        await settle(self._nodes, operator, self.auditor, journal)
        await bankers[0].count(operator)
        await backups.ensure_one()
        await all_of([jobs.judge(operator), backups.judge()])
        await compare_copy(copy, operator, self.auditor, journal)
        await histories.read_all(self._history, operator, self.auditor, journal)

    async def _inject_faults(self, faults: Faults, lanes: Iterable[Sequence[plan.PlannedFault]]) -> None:
        """Runs all lanes concurrently to completion, then heals every fault."""
        began = self.journal.now
        async with asyncio.TaskGroup() as group:
            for steps in lanes:
                group.create_task(faults.run([replace(step, at_s=began + step.at_s) for step in steps]))
        await asyncio.sleep(max(0.0, began + self._given.seconds - self.journal.now))
        await faults.undo()

    async def _recovered(self) -> None:
        """Waits until every writer has had a call acknowledged again."""
        healed = self.journal.now
        while waiting := [writer for writer in self._writers if writer.acknowledged_s < healed]:
            if self.journal.now > healed + RECOVERED_TIMEOUT_S:
                text = f"{len(waiting)} writers had nothing acknowledged {RECOVERED_TIMEOUT_S:g} s after all faults"
                self.auditor.found(PromiseKind.UNHEALTHY, "cluster", text, self.journal.now)
                break
            await asyncio.sleep(0.05)
        self.journal.figures["recovered_s"] = round(self.journal.now - healed, 2)

    def raised(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Reports an unhandled error in the clients' event loop."""
        error = context.get("exception")
        text = "".join(traceback.format_exception(error)) if error is not None else str(context)
        self.journal.line("raised", text=text)
        last = f"{context.get('message')}: {type(error).__name__}: {error}"
        self.auditor.found(PromiseKind.RAISED, "client", last, self.journal.now)
        self.journal.say(last)

    def _client_raised(self, process: str, what: str) -> None:
        self.auditor.found(PromiseKind.RAISED, process, what, self.journal.now)
        self._event(process, what)

    def _died(self, node: str, what: str) -> None:
        self.auditor.found(PromiseKind.DIED, node, what, self.journal.now)
        self._event(node, what)

    def _event(self, node: str, what: str) -> None:
        self.journal.line("node", node=node, happened=what)
        self.journal.say(f"{node} {what}")


async def _run(given: argparse.Namespace, size: int, directory: Path, reports: Path | None) -> bool:
    """Executes one run. Returns whether it found a violation."""
    task = asyncio.current_task()
    assert task is not None
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, task.cancel)
    chaos = Chaos(given, size, directory, reports)
    loop.set_exception_handler(chaos.raised)
    await chaos.run()
    return bool(chaos.auditor.violations)


def say(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(prog="python -m lab chaos", description=__doc__.split("\n")[0])
    made.add_argument("--seconds", type=float, default=SECONDS, help=f"how long faults happen (default {SECONDS:g})")
    made.add_argument(
        "--nodes", default=NODES, help=f"nodes at the start; each of several numbers makes a run (default {NODES})"
    )
    made.add_argument("--writers", type=int, default=WRITERS, help=f"concurrent writers (default {WRITERS})")
    made.add_argument("--seed", type=int, help="chooses the faults (default: a random one, which is shown)")
    made.add_argument(
        "--report", type=Path, metavar="DIR", help="directory for the report, the history and the events of each run"
    )
    made.add_argument(
        "--no-network", action="store_true", help="run on loopback: no cut links, full disk, power loss or wrong clocks"
    )
    made.add_argument("--without", default="", metavar="FAULTS", help="faults to leave out, separated by commas")
    made.add_argument(
        "--each", action="store_true", help="cause every fault once, in a fixed order, for --seconds at least"
    )
    made.add_argument("--keep", action="store_true", help="keep data and logs even if nothing was violated")
    made.add_argument("--came-from", default="", help=argparse.SUPPRESS)
    return made


def main(argv: list[str] | None = None) -> int:
    arguments = sys.argv[1:] if argv is None else argv
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # gRPC otherwise logs every refused connection.
    options = parser()
    given = options.parse_args(arguments)
    sizes = [int(word) if word.isdecimal() else 0 for word in given.nodes.split(",")]
    allowed = all(NODES_MIN <= size <= NODES_MAX for size in sizes)
    if not allowed or given.seconds <= 0 or given.writers < 1:
        options.error(f"--nodes must be {NODES_MIN} to {NODES_MAX}, --seconds above 0, --writers at least 1")
    unknown = sorted({*filter(None, given.without.split(","))} - {*plan.ChaosFault})
    if unknown:
        options.error(f"unknown faults: {', '.join(unknown)}; choose from {', '.join(sorted(plan.ChaosFault))}")
    if not given.no_network and not given.came_from:
        obstacle = namespaces.obstacle()
        if obstacle:
            say(f"error: {obstacle}; --no-network runs on loopback, with fewer faults")
            return 2
        namespaces.enter(arguments)
    if given.seed is None:
        given.seed = secrets.randbits(32)
    say(f"seed {given.seed}; replay the plan with --seed {given.seed}")
    if given.report is not None:
        given.report.mkdir(parents=True, exist_ok=True)
    worst = 0
    for size in sizes:
        code = _one(given, size)
        worst = max(worst, code)
        if code == STOPPED:
            break
    return worst


def _one(given: argparse.Namespace, size: int) -> int:
    """Executes one run, and returns its exit code."""
    directory = Path(tempfile.mkdtemp(prefix=f"dht-chaos-{os.getpid()}-"))
    keep = True
    try:
        violated = asyncio.run(_run(given, size, directory, given.report))
        keep = given.keep or violated
    except (KeyboardInterrupt, asyncio.CancelledError):
        say("stopped; everything is undone")
        keep = given.keep
        return STOPPED
    except (DHTError, BaseExceptionGroup) as error:
        reasons = _reasons(error)
        if not all(isinstance(reason, DHTError) for reason in reasons):
            raise
        say(f"error: {reasons[0]}")
        return 2
    finally:
        if keep:
            say(f"data and logs are in {directory}")
        else:
            shutil.rmtree(directory, ignore_errors=True)
    return 1 if violated else 0


def _reasons(error: BaseException) -> list[BaseException]:
    """The errors of a group, or the error itself."""
    if isinstance(error, BaseExceptionGroup):
        return [reason for part in error.exceptions for reason in _reasons(part)]
    return [error]

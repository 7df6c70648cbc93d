"""One host's part of the run, which writes its result to a file: `python -m lab.physical.host DIRECTORY SECONDS`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError
from lab.chaos import convergence
from lab.chaos.auditor import PromiseChecker, PromiseKind, WriteOutcome
from lab.chaos.bank import Banker, open_accounts
from lab.chaos.load import PREFIX, KeyWriter
from lab.chaos.report import RunJournal
from lab.physical import machine
from lab.physical.report import HostResult

WRITERS = 4
THINK_S = 0.01
BARRIER_S = 300.0

Statuses = Mapping[str, Mapping[str, Any]]


class OnceWriter(KeyWriter):
    """Writes each key once, so that no later write can hide a lost one."""

    async def _perform(self, client: DHTClient, operation: str) -> None:
        if operation == "get" and self._keys:
            await self._get(client, self._rng.choice(self._keys))
        else:
            self._keys.append(f"{PREFIX}{self._name}:{len(self._keys)}")
            await self._put(client, self._keys[-1])


class Host:
    """The first host also prepares and repairs the cluster, and the last one kills its node."""

    def __init__(self, client: DHTClient, rank: int, size: int) -> None:
        self._client = client
        self._rank = rank
        self._size = size
        self._auditor = PromiseChecker()
        began = time.monotonic()
        self._journal = RunJournal(lambda: time.monotonic() - began, None, self._say)
        self._banker = Banker(str(rank), [client], self._auditor, self._journal, random.Random(rank))
        self._killed = ""
        self._writes_before_kill = 0

    async def run(self, work: Path, seconds: float) -> HostResult:
        client = self._client
        auditor = self._auditor
        journal = self._journal
        tally = journal.tally
        before = await client.status()
        own, pid = _find_own_node(before)
        if self._rank == 0:
            await open_accounts(client)
        await self._meet("ready")
        await self._load(seconds, victim=(own, pid) if self._rank == self._size - 1 else None)
        load_s = journal.now - tally.begun_s
        await self._meet("stopped")
        restarted = await self._recover(before) if self._rank == 0 else []
        await self._meet("recovered")
        await convergence.check_keys(client, auditor, journal, f"{PREFIX}{self._rank}:")
        await self._banker.count(client)
        for violation in auditor.violations:
            self._say(str(violation))
        return HostResult(
            machine=machine.describe(work, before[own]["address"]),
            nodes=len(before),
            load_s=load_s,
            calls={outcome: tally.count(outcome) for outcome in WriteOutcome},
            errors=tally.errors,
            latencies=tally.latencies,
            writes=auditor.acknowledged(),
            writes_before_kill=self._writes_before_kill,
            keys_checked=auditor.checked,
            pause_s=tally.gap_s,
            longest_call_s=tally.longest_s,
            killed=self._killed,
            restarted=restarted,
            violations=auditor.tally(),
        )

    async def _load(self, seconds: float, victim: tuple[str, int] | None) -> None:
        """Makes calls, and kills the victim after a third of the time, so that its restart is under load too."""
        journal = self._journal
        tally = journal.tally
        stop = asyncio.Event()
        tally.begin(journal.now)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._banker.run(stop))
            for number in range(WRITERS):
                name = f"{self._rank}:{number}"
                writer = OnceWriter(name, 0, [self._client], self._auditor, journal, random.Random(name), THINK_S)
                group.create_task(writer.run(stop))
            await asyncio.sleep(seconds / 3)
            tally.gap_s = tally.longest_s = 0.0  # Before the barrier, whose reply the kill may delay.
            await self._meet("kill")
            self._writes_before_kill = self._auditor.acknowledged()
            if victim is not None:
                self._killed, pid = victim
                os.kill(pid, signal.SIGKILL)
            await asyncio.sleep(seconds * 2 / 3)
            stop.set()
        tally.end(journal.now)

    async def _recover(self, before: Statuses) -> list[str]:
        """Waits for full replication, and returns the nodes that have restarted."""
        journal = self._journal
        try:
            await self._client.wait_healthy(convergence.WHOLE_TIMEOUT_S)
        except DHTError as error:
            self._auditor.found(PromiseKind.UNHEALTHY, "cluster", str(error), journal.now)
        await convergence.repair(self._client, self._auditor, journal)
        after = await self._client.status()
        for name, status in after.items():
            if status.get("violations"):
                self._auditor.found(PromiseKind.INVARIANT, name, str(status["violations"]), journal.now)
        return [name for name, status in after.items() if status.get("boot", 0) > before[name]["boot"]]

    async def _meet(self, name: str) -> None:
        await self._client.barrier(name, rank=self._rank, size=self._size, timeout=BARRIER_S)

    def _say(self, text: str) -> None:
        sys.stderr.write(f"host {self._rank}: {text}\n")


def _find_own_node(statuses: Statuses) -> tuple[str, int]:
    """Returns the name and process id of a node on this host. Only a node of this run has its store's lock open."""
    locks = {Path(status["data_folder"], "LOCK").resolve(): name for name, status in statuses.items()}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # It has exited, or belongs to another user.
            for descriptor in (process / "fd").iterdir():
                with contextlib.suppress(FileNotFoundError):  # It has been closed.
                    if name := locks.get(descriptor.readlink()):
                        return name, int(process.name)
    raise LookupError("no node of this run is on this host")


async def _run(work: Path, seconds: float, rank: int, size: int) -> HostResult:
    async with await DHTClient.open() as client:
        return await Host(client, rank, size).run(work, seconds)


def main() -> None:
    work = Path(sys.argv[1])
    rank = int(os.environ.get("SLURM_PROCID", "0"))
    size = int(os.environ.get("SLURM_NTASKS", "1"))
    result = asyncio.run(_run(work, float(sys.argv[2]), rank, size))
    draft = work / f"{rank}.draft"
    draft.write_bytes(msgspec.json.encode(result))
    draft.rename(draft.with_suffix(".json"))


if __name__ == "__main__":
    main()

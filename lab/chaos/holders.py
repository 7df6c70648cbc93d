"""Starts, freezes, kills and stops the lock holder processes (lab/chaos/holder.py)."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from lab.chaos.nodes import guard
from lab.chaos.plan import LEASE_S

PROGRAM = ("-m", "lab.chaos.holder")
"""Arguments of the Python interpreter."""
STOP_TIMEOUT_S = 40.0
"""How long a process may take to finish its lock cycle and exit after its stdin closes."""
LOOK_S = 0.02
LOG_TAIL_BYTES = 1500


@dataclass(eq=False)
class Holding:
    """One process.

    Attributes:
        name: its name in the history.
        holds: the lock that it last said it holds.
        frozen: whether it is stopped right now.
    """

    name: str
    process: asyncio.subprocess.Process
    log: Path
    holds: str | None = None
    frozen: bool = False
    listener: asyncio.Task[None] | None = None

    @property
    def runs(self) -> bool:
        return self.process.returncode is None


class Holders:
    """All processes that hold locks.

    Args:
        directory: for histories and logs.
        nodes: returns the addresses of the nodes that should run.
        locks: the names of the locks.
        on_raised: called as (process, what happened) when one fails, or does not end in time.
    """

    def __init__(
        self,
        directory: Path,
        nodes: Callable[[], Sequence[str]],
        locks: Sequence[str],
        seed: int,
        on_raised: Callable[[str, str], None],
    ) -> None:
        self.all: list[Holding] = []
        self.histories: list[Path] = []
        self.begun = 0
        """Number of processes that were started."""
        self._directory = directory
        self._nodes = nodes
        self._locks = list(locks)
        self._seed = seed
        self._on_raised = on_raised

    async def add(self) -> Holding:
        """Starts another holder process."""
        name = f"holder-{self.begun}"
        self.begun += 1
        history = self._directory / f"{name}.jsonl"
        path = self._directory / f"{name}.log"
        self.histories.append(history)
        words = [*guard(), sys.executable, *PROGRAM]
        words += ["--name", name, "--nodes", ",".join(self._nodes()), "--locks", ",".join(self._locks)]
        words += ["--lease", str(LEASE_S), "--seed", str(self._seed), "--history", str(history)]
        with path.open("wb") as log:
            process = await asyncio.create_subprocess_exec(
                *words,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                env={key: value for key, value in os.environ.items() if not key.startswith("DHT_")},
                start_new_session=True,
            )
        holding = Holding(name, process, path)
        holding.listener = asyncio.create_task(_listen(holding))
        self.all.append(holding)
        return holding

    async def holding(self, timeout_s: float, lock: str | None = None) -> list[Holding]:
        """Waits until some process holds a lock (`lock`, if given) and returns all that do, or none on timeout."""
        until = asyncio.get_running_loop().time() + timeout_s
        while True:
            found = [each for each in self.all if each.runs and not each.frozen and each.holds is not None]
            if lock is not None:
                found = [each for each in found if each.holds == lock]
            if found or asyncio.get_running_loop().time() > until:
                return found
            await asyncio.sleep(LOOK_S)

    def freeze(self, holding: Holding) -> None:
        holding.frozen = True
        self._signal(holding, signal.SIGSTOP)

    def thaw(self, holding: Holding) -> None:
        holding.frozen = False
        self._signal(holding, signal.SIGCONT)

    async def kill(self, holding: Holding) -> None:
        """Kills the process with SIGKILL. Its history stays, up to that moment."""
        self.all.remove(holding)
        self._signal(holding, signal.SIGKILL)
        await self._ended(holding)

    async def stop(self) -> None:
        """Thaws all processes, and lets each finish its lock cycle and exit."""
        await asyncio.gather(*map(self._stop, self.all))
        self.all.clear()

    async def kill_all(self) -> None:
        for holding in list(self.all):
            await self.kill(holding)

    async def _stop(self, holding: Holding) -> None:
        self.thaw(holding)
        if holding.process.stdin is not None:
            holding.process.stdin.close()
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                code = await self._ended(holding)
        except TimeoutError:
            self._on_raised(holding.name, f"did not end within {STOP_TIMEOUT_S:g} s")
            self._signal(holding, signal.SIGKILL)
            await self._ended(holding)
            return
        if code:
            text = holding.log.read_bytes()[-LOG_TAIL_BYTES:].decode(errors="replace").strip()
            self._on_raised(holding.name, f"exit code {code}: {text}")

    async def _ended(self, holding: Holding) -> int:
        if holding.listener is not None:
            await holding.listener
        return await holding.process.wait()

    def _signal(self, holding: Holding, number: signal.Signals) -> None:
        if holding.runs:
            with contextlib.suppress(ProcessLookupError):  # It has just exited.
                holding.process.send_signal(number)


async def _listen(holding: Holding) -> None:
    assert holding.process.stdout is not None
    while line := await holding.process.stdout.readline():
        holding.holds = json.loads(line)["holds"]

"""A client's load and the operator's commands, for membership changes on real nodes."""

from __future__ import annotations

import asyncio
import sys
import time

from process_harness import WAIT_S, environment

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import ChangeRefused, DHTError

VALUES = {f"k{i}": b"v" * 200 for i in range(1000)}


async def cli(*arguments: str) -> tuple[int, str]:
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "agi.core.dht.cli",
        *arguments,
        env=environment(),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    out, _ = await process.communicate()
    assert process.returncode is not None
    return process.returncode, out.decode()


PAUSE_S = 0.01
"""The pause between a caller's operations, which leaves the nodes CPU time for the membership change."""


class Load:
    """Callers that put and get until they are told to stop. Records failures with the start times of their calls."""

    def __init__(self, client: DHTClient, callers: int) -> None:
        self.written: dict[str, bytes] = {}
        self.failures: list[tuple[float, DHTError]] = []
        self._client = client
        self._stop = False
        self._tasks = [asyncio.create_task(self._call(number)) for number in range(callers)]

    async def _call(self, number: int) -> None:
        turn = 0
        while not self._stop:
            turn += 1
            key = f"w{number}:{turn % 50}"
            value = str(turn).encode()
            began = time.monotonic()
            try:
                await self._client.put(key, value)
                self.written[key] = value
                assert await self._client.get(key) == value
            except DHTError as error:
                self.written.pop(key, None)
                self.failures.append((began, error))
            await asyncio.sleep(PAUSE_S)

    async def end(self) -> None:
        self._stop = True
        await asyncio.gather(*self._tasks)


async def dead(client: DHTClient, name: str) -> None:
    """Returns once the member is dead, so it may be replaced."""
    async with asyncio.timeout(WAIT_S):
        while True:
            try:
                await client.plan("replace", name)
            except ChangeRefused:
                await asyncio.sleep(0.05)
            else:
                return

"""The terminals of real nodes, as a person sees them at the first start."""

from __future__ import annotations

import asyncio
import os
import pty
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from end_to_end.process_harness import ANY_PORTS, command, environment, held_ports
from waiting import HANG_S

pytestmark = pytest.mark.heavy


class Terminal:
    """What a node has written to its terminal so far."""

    def __init__(self, descriptor: int) -> None:
        self.text = ""
        self._descriptor = descriptor
        self._news = asyncio.Event()
        asyncio.get_running_loop().add_reader(descriptor, self._read)

    def _read(self) -> None:
        try:
            self.text += os.read(self._descriptor, 65536).decode().replace("\r\n", "\n")
        except OSError:  # The node has ended.
            self.close()
        self._news.set()

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._descriptor)

    async def shows(self, pattern: str) -> None:
        async with asyncio.timeout(HANG_S):
            while not re.search(pattern, self.text):
                self._news.clear()
                await self._news.wait()


@asynccontextmanager
async def on_terminal(folder: Path, *arguments: object) -> AsyncIterator[Terminal]:
    mine, its = pty.openpty()
    words = command("--storage", "memory", *ANY_PORTS, "--set", "network.reuse_port=true", *arguments)
    process = await asyncio.create_subprocess_exec(
        *words, cwd=folder, env=environment(COLUMNS="80"), stdin=asyncio.subprocess.DEVNULL, stdout=its, stderr=its
    )
    os.close(its)
    terminal = Terminal(mine)
    try:
        yield terminal
    finally:
        process.terminate()
        await process.wait()
        terminal.close()
        os.close(mine)


async def test_first_start_prints_the_next_step_in_two_lines(tmp_path: Path) -> None:
    with held_ports(2) as (first, second):
        peers = [f"localhost:{first}", f"localhost:{second}"]
        async with on_terminal(tmp_path, "--port", first, "--peers", peers[1]) as a:
            await a.shows(f"Waiting for {peers[1]}: start it\n")
            async with on_terminal(tmp_path, "--port", second, "--peers", peers[0]) as b:
                ready = r"Ready: 2 nodes\. Connect to localhost:{}, console at\s+http://localhost:\d+\n"
                ready += r"(Also listening on port \d+\. To close it: --set network\.(data|http)_port=0\n)*"
                await a.shows(ready.format(first))
                await b.shows(ready.format(second))
                # A step of the bootstrap is shown only if it takes seconds, as it may on a busy machine.
                slow = r"(Waiting (until|for the vote) .*\n)*"
                assert re.fullmatch(rf"Waiting for {peers[1]}: start it\n{slow}{ready.format(first)}", a.text), a.text
                assert re.fullmatch(slow + ready.format(second), b.text), b.text

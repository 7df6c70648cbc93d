"""Drives a headless browser."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from cluster import CLOCK
from waiting import HANG_S

BROWSER = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
FLAGS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
)


class Tab:
    """A browser tab, driven through the DevTools protocol on the browser's pipes."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self._number = 0
        self.session = {}

    async def call(self, method: str, **params: Any) -> Any:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._number += 1
        request = {"id": self._number, "method": method, "params": params, **self.session}
        self._process.stdin.write(json.dumps(request).encode() + b"\0")
        async with asyncio.timeout(HANG_S):
            while (reply := json.loads((await self._process.stdout.readuntil(b"\0"))[:-1])).get("id") != self._number:
                assert reply.get("method") != "Runtime.exceptionThrown", reply
        return reply.get("result", {})  # A call fails while the page is loading.

    async def run(self, script: str) -> Any:
        return (await self.call("Runtime.evaluate", expression=script)).get("result", {}).get("value")

    async def until(self, condition: str) -> None:
        until = CLOCK.monotonic() + HANG_S
        while not await self.run(f"Boolean({condition})"):
            assert CLOCK.monotonic() < until, f"{condition}: {await self.run('document.body.innerText')}"
            await asyncio.sleep(0.05)


@contextlib.asynccontextmanager
async def browser(url: str, profile: Path, kind: type[Tab] = Tab) -> AsyncIterator[Tab]:
    assert BROWSER is not None
    more = ("--no-sandbox",) if os.geteuid() == 0 else ()
    process = await asyncio.create_subprocess_exec(
        *("sh", "-c", 'exec "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1', "sh", BROWSER, *FLAGS, *more),
        *("--remote-debugging-pipe", f"--user-data-dir={profile}"),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        limit=1 << 24,
    )
    try:
        tab = kind(process)
        target = await tab.call("Target.createTarget", url=url)
        tab.session = await tab.call("Target.attachToTarget", targetId=target["targetId"], flatten=True)
        await tab.call("Runtime.enable")
        yield tab
    finally:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HANG_S):
                await process.communicate(b"")  # The browser exits when its input ends.
        if process.returncode is None:
            process.kill()
            await process.wait()

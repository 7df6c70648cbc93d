"""Loads the console in a headless browser, and checks the rendered text."""

from __future__ import annotations

import asyncio
import os
import shutil
from pathlib import Path

import pytest

from agi.core.dht.client import DHTClient
from agi.core.dht.local import LocalCluster

BROWSER = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
FLAGS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--enable-logging=stderr",
    "--virtual-time-budget=5000",
    "--dump-dom",
)
WAIT_S = 60.0


async def _seen(page: str, profile: Path) -> tuple[str, str]:
    """Returns the page as the browser shows it after some seconds, and what the browser logged."""
    assert BROWSER is not None
    # As root the browser does not start with its sandbox.
    more = ("--no-sandbox",) if os.geteuid() == 0 else ()
    process = await asyncio.create_subprocess_exec(
        BROWSER,
        *FLAGS,
        *more,
        f"--user-data-dir={profile}",
        page,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(WAIT_S):
            out, log = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    return out.decode(), "\n".join(line for line in log.decode().splitlines() if "CONSOLE" in line)


@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
@pytest.mark.timeout(300)  # It starts a browser for each view.
async def test_every_view_shows_its_metrics(tmp_path: Path) -> None:
    expected = {
        "overview": ("One node can fail without loss.", "reads per second", "n2"),
        "replication": ("None in progress.", "pending hints", "Garbage collection", "normal"),
        "keys": ("list/plan%3A",),
        "list/plan%3A": ("Keys that begin with", "key/plan%3A7"),
        "key/plan%3A7": ("One key and its replicas", "<input", "plan:7 has token", "<pre>"),
        "slow": ("Slow requests",),
        "locks": ("No locks are held.",),
        "ring": ("100.0 %",),
    }
    async with LocalCluster(3, tmp_path, storage="memory") as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        await client.wait_healthy()
        members = (await client.topology())["members"]
        version = await client.put("plan:7", b"x", consistency="ALL")

        async def change() -> None:
            """Requests for the key are long polls, during which the browser's virtual time is paused."""
            while True:
                await asyncio.sleep(0.1)
                await client.put("plan:7", b"y", consistency="ALL")

        changes = asyncio.create_task(change())
        page = f"http://127.0.0.1:{members[0]['http_address'].rpartition(':')[2]}/"
        for view, texts in expected.items():
            shown, complaints = await _seen(f"{page}#{view}", tmp_path / view.partition("/")[0])
            assert complaints == ""
            assert [text for text in texts if text not in shown] == [], shown
            assert 'aria-current="page"' in shown and 'role="status"' in shown
            assert str(version) not in shown, "a key's page shows its newest version"
        changes.cancel()

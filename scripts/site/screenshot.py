"""Takes a picture of the console while three nodes on this machine serve a light load: `make screenshot`."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import sys
from pathlib import Path

from agi.core.dht import DHTClient
from agi.core.dht.local import LocalCluster

LOAD_S = 90
"""Long enough for the graphs to have several points."""
FLAGS = (
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"),
    *("--disable-component-update", "--disable-sync", "--hide-scrollbars", "--virtual-time-budget=5000"),
    "--window-size=1200,975",
)


async def use(client: DHTClient) -> None:
    rng = random.Random(1)
    while True:
        keys = [f"session:{rng.randrange(5000)}" for _ in range(20)]
        await asyncio.gather(*(client.put(key, rng.randbytes(200)) for key in keys[:5]))
        await asyncio.gather(*map(client.get, keys))
        await asyncio.sleep(0.03)


async def main(browser: str, picture: Path) -> None:
    async with LocalCluster(3) as cluster, DHTClient.open(",".join(cluster.addresses)) as client:
        await client.wait_healthy()
        async with asyncio.TaskGroup() as group:
            load = group.create_task(use(client))
            await asyncio.sleep(LOAD_S)
            process = await asyncio.create_subprocess_exec(
                browser,
                *FLAGS,
                *(["--no-sandbox"] if os.geteuid() == 0 else []),  # As root it does not start with its sandbox.
                f"--user-data-dir={cluster.folder / 'browser'}",
                f"--screenshot={picture}",
                f"http://{cluster.addresses[0]}/",
                stderr=asyncio.subprocess.DEVNULL,
            )
            try:
                status = await asyncio.wait_for(process.wait(), 120)
            finally:
                if process.returncode is None:
                    process.kill()
            load.cancel()
    if status:
        raise SystemExit(f"{browser} exited with status {status}")


if __name__ == "__main__":
    found = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
    if found is None:
        raise SystemExit("Chromium or Chrome must be on PATH")
    asyncio.run(main(found, Path(sys.argv[1]).resolve()))

"""The Node.js example books every payment once while its node is killed. `make test-nodejs` installs its packages."""

from __future__ import annotations

import asyncio
from pathlib import Path

from agi.core.dht.local import LocalCluster

PROGRAM = Path(__file__).parents[2] / "examples" / "nodejs" / "payments.js"


async def run_and_kill() -> str:
    """Returns the program's last line. The program checks its own results."""
    async with LocalCluster(3, storage="memory") as cluster:
        process = await asyncio.create_subprocess_exec(
            "node", PROGRAM, *cluster.addresses, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
        )
        assert process.stdout is not None
        said = []
        try:
            async with asyncio.timeout(90):
                async for line in process.stdout:
                    said.append(line.decode())
                    if line == b"3 booked\n":
                        await cluster.kill(0)
                await process.wait()
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
            print("".join(said))
    assert process.returncode == 0
    return said[-1]


async def test_the_example_survives_the_death_of_its_node() -> None:
    for _ in range(3):  # On a busy machine the program may finish before the kill.
        last = await run_and_kill()
        assert last.startswith("every payment was booked once")
        if "with 0 failovers" not in last:
            return
    raise AssertionError("the program never used the node that was killed")

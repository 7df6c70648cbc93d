"""Replaces the simulated DHT in a source tree like AGI-HPC's with this package, using the commands in
docs/reference/agi-hpc.md."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[4]
SIMULATION = """
class DHTClient:
    def __init__(self):
        self.kept = {}

    async def put(self, key, value):
        self.kept[key] = value
"""
PROGRAM = """
import asyncio, sys
from agi.core.dht.client import DHTClient
from agi.core.dht.server import DHTServer, DHTServerConfig
from agi.core.events import FABRIC

async def main():
    server = DHTServer(DHTServerConfig("n1", "localhost", 0, sys.argv[1]))
    await server.start()
    for turn in range(2):
        async with DHTClient() as client:
            await client.connect([server.address])
            print(FABRIC, await client.get("plan:1"))
            await client.put("plan:1", b"kept")
    await server.stop()

asyncio.run(main())
"""


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """Regular packages `agi` and `agi.core`, with a simulated DHT and a module beside it."""
    for name, text in {
        "agi/__init__.py": "",
        "agi/core/__init__.py": "",
        "agi/core/events/__init__.py": "FABRIC = 'events'\n",
        "agi/core/dht/__init__.py": "from agi.core.dht.client import DHTClient\n",
        "agi/core/dht/client.py": SIMULATION,
    }.items():
        file = tmp_path / "src" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    return tmp_path


def run(tree: Path, *command: str) -> subprocess.CompletedProcess[str]:
    around = {**os.environ, "PYTHONPATH": "src", "DHT": str(ROOT)}
    return subprocess.run(command, cwd=tree, env=around, capture_output=True, text=True, timeout=60, check=False)


def test_the_package_replaces_the_simulation(tree: Path) -> None:
    program = (sys.executable, "-c", PROGRAM, str(tree / "data"))
    simulated = run(tree, *program)
    assert "No module named 'agi.core.dht.server'" in simulated.stderr, "the tree hides the installed package"

    page = (ROOT / "docs/reference/agi-hpc.md").read_text("utf-8")
    install, *replace = re.findall(r"^ {4}(\S.*)$", page.partition("## API differences")[0], re.M)
    assert install == 'pip install "$DHT[dht]"'
    assert len(replace) == 2
    done = run(tree, "sh", "-ec", "\n".join(replace))
    assert done.returncode == 0, done.stderr

    real = run(tree, *program)
    assert (real.stdout, real.returncode) == ("events None\nevents b'kept'\n", 0), real.stderr
    found = run(tree, sys.executable, "-c", "import agi.core.dht; print(agi.core.dht.__file__)").stdout
    assert found.strip() == str(tree / "src/agi/core/dht/__init__.py")
    assert run(tree, sys.executable, "-m", "agi.core.dht.cli", "--version").stdout.startswith("agi-dht ")

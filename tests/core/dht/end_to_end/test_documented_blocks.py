"""Every program and command of README.md and docs/, pasted in order into one session, twice."""

from __future__ import annotations

import ast
import asyncio
import inspect
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from agi.core.dht.local import LocalCluster

pytestmark = pytest.mark.heavy

REPOSITORY = Path(__file__).parents[4]
PAGES = [REPOSITORY / "README.md", *sorted([*REPOSITORY.glob("docs/**/*.md"), *REPOSITORY.glob("design/*.md")])]
PAGES.remove(REPOSITORY / "docs/integrations.md")  # `make test-frameworks` has what these two pages import.
PAGES.remove(REPOSITORY / "docs/files.md")
SERVER = "localhost:7000"
REDIS = "localhost:6379"
BLOCK = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)
"""Signatures are marked `python signature`."""
COMMAND = re.compile(r"^    ((?:agi-dht |export A|version=).*)$", re.MULTILINE)
AGI_DHT = Path(sys.executable).with_name("agi-dht")


def programs(page: Path) -> list[str]:
    """`make test-frameworks` runs the blocks that need LangGraph."""
    return [block for block in BLOCK.findall(page.read_text(encoding="utf-8")) if "from langgraph" not in block]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    runner = asyncio.Runner()
    nodes = LocalCluster(3, tmp_path_factory.mktemp("nodes"), storage="memory", per_node={0: {"redis.port": "0"}})
    runner.run(nodes.__aenter__())
    yield nodes
    runner.run(nodes.stop())
    runner.close()


@pytest.fixture
def secured(tmp_path: Path) -> Iterator[str]:
    """A node with the certificates from docs/security.md, which are stored in ./certs."""
    runner = asyncio.Runner()
    certs = tmp_path / "certs"
    node = LocalCluster(
        1, tmp_path, storage="memory", settings={"security.certs": str(certs)}, identity=certs / "admin.pem"
    )
    runner.run(node.__aenter__())
    alice = [AGI_DHT, "certs", "user", "alice", "--role", "writer", "--certs", certs]
    subprocess.run(alice, check=True, stdout=subprocess.DEVNULL)
    yield node.addresses[0]
    runner.run(node.stop())
    runner.close()


def paste(blocks: list[str], address: str, redis: str) -> None:
    """Runs blocks as `python -m asyncio` does, where `await` needs no function."""
    session = {"__name__": "__main__"}
    clients = {}
    with asyncio.Runner() as runner:
        for number, block in enumerate(blocks):
            code = compile(
                block.replace(SERVER, address).replace(REDIS, redis),
                f"block {number}",
                "exec",
                ast.PyCF_ALLOW_TOP_LEVEL_AWAIT,
                True,
            )
            if code.co_flags & inspect.CO_COROUTINE:
                runner.run(eval(code, session))
            else:
                exec(code, session)
            example = session.pop("example", None)
            if callable(example):  # Some pages show a function of that name.
                result = example()
                if inspect.iscoroutine(result):
                    runner.run(result)
            clients[id(session.get("client"))] = session.get("client")
        clients.pop(id(None), None)
        for client in clients.values():  # An interactive session ends with its process.
            closing = client.close()
            if closing is not None:
                runner.run(closing)


@pytest.mark.parametrize("page", [page for page in PAGES if programs(page)], ids=lambda page: page.name)
def test_documented_programs_run_in_order_twice(
    page: Path, cluster: LocalCluster, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    address = cluster.addresses[0]
    if page.name == "security.md":
        address = request.getfixturevalue("secured")
    monkeypatch.setenv("AGI_DHT_CONNECT", address)
    monkeypatch.setenv("SLURM_PROCID", "0")  # docs/hpc.md shows a rank of a job.
    monkeypatch.setenv("SLURM_NTASKS", "1")
    for _ in range(2):
        paste(programs(page), address, f"localhost:{cluster.node(0).announced['redis_port']}")


@pytest.mark.long
@pytest.mark.parametrize("name", ["quickstart", "local-mode", "reference/cli", "locks", "security"])
def test_documented_commands_run_in_sequence(
    name: str, cluster: LocalCluster, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """`serve`, `launch` and `certs copy` have their own tests."""
    typed = COMMAND.findall((REPOSITORY / f"docs/{name}.md").read_text(encoding="utf-8"))
    commands = [command for command in typed if not re.match(r"agi-dht (serve|launch|certs copy)\b", command)]
    assert len(commands) >= 3
    address = request.getfixturevalue("secured") if name == "security" else cluster.addresses[0]
    environment = {**os.environ, "AGI_DHT_CONNECT": address, "PATH": f"{AGI_DHT.parent}:{os.environ['PATH']}"}
    done = subprocess.run(
        ["bash", "-ex"], input="\n".join(commands), cwd=tmp_path, env=environment, capture_output=True, text=True,
        timeout=100,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr

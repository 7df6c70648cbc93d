"""The programs of `examples/` run as a reader would run them."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest

from agi.core.dht.local import LocalCluster

pytestmark = pytest.mark.heavy

ROOT = Path(__file__).parents[4]
TIMEOUT_S = 60.0


async def run(*arguments: str, path: str = "") -> str:
    """The output of the program. It must succeed and write nothing to stderr."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *arguments,
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": path} if path else None,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        said, complaints = await asyncio.wait_for(process.communicate(), TIMEOUT_S)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert (process.returncode, complaints.decode()) == (0, "")
    return said.decode()


@pytest.mark.smoke
async def test_simulation_example_loses_no_step() -> None:
    assert await run("examples/simulate.py") == "no step was lost\n"


@pytest.mark.long
@pytest.mark.parametrize("seed", [2, 13])
async def test_the_simulated_program_survives_seeds_that_draw_short_timeouts(seed: int) -> None:
    source = (ROOT / "examples/simulate.py").read_text(encoding="utf-8")
    assert "SEED = 7" in source
    assert await run("-c", source.replace("SEED = 7", f"SEED = {seed}")) == "no step was lost\n"


async def test_history_example_records_and_checks_a_history() -> None:
    assert (await run("examples/history.py")).startswith("linearizable (1 objects, 20 operations, ")


async def test_an_agent_survives_a_killed_node() -> None:
    said = (await run("examples/agent.py")).splitlines()
    assert said[-2:] == ["user:  What is my name?", "agent: Your name is Ada."]


@pytest.mark.long
async def test_examples_work_on_a_cluster(tmp_path: Path) -> None:
    async with LocalCluster(3, tmp_path, storage="memory") as cluster:
        assert await run("examples/counter.py", *cluster.addresses) == "200 views counted, 200 in total\n"

        terms = await asyncio.gather(*(run("examples/leader.py", name, *cluster.addresses) for name in "ab"))
        tokens = sorted(int(line.split()[-1]) for said in terms for line in said.splitlines())
        assert len(set(tokens)) == 6, "each process leads three times, and no two terms share a token"

        said = "".join(await asyncio.gather(*(run("examples/planner.py", name, *cluster.addresses) for name in "ab")))
        assert said.count("asks the model") == 1
        assert said.count("has the plan: boil water, take a cup, pour") == 2

        assert (await run("examples/model_calls.py", cluster.addresses[0])).endswith("40 answers, 120 tokens\n")
        resumed = await run("examples/pipeline.py", cluster.addresses[0])
        assert resumed == "this run did 6 jobs, and the total is 55 words\n"

        pytest.importorskip("grpc_tools")
        stubs = [f"--python_out={tmp_path}", f"--grpc_python_out={tmp_path}"]
        await run("-m", "grpc_tools.protoc", "-Isrc/agi/core/dht/proto", *stubs, "dht.proto")
        said = await run("examples/grpc_client.py", cluster.addresses[0], path=str(tmp_path))
        assert said == "hello\nanother worker took the job\n"

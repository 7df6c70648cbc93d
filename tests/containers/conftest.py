"""Fixtures for a container engine and the node image. `make test-containers` runs these tests.

They are skipped where the engine cannot run. The engine exits with pytest and leaves nothing behind. To iterate faster,
run one in another terminal and pass its directory:

    tests/containers/stack run /tmp/engine
    make test-containers ENGINE=/tmp/engine
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from engine import CANNOT, STACK, Engine


@pytest.fixture(scope="session")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    if running_already := os.environ.get("ENGINE"):
        yield Engine(Path(running_already).absolute())
        return
    folder = tmp_path_factory.mktemp("engine") / "stack"
    running = subprocess.Popen([STACK, "run", folder], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert running.stdin is not None
    assert running.stdout is not None
    try:
        if running.stdout.readline() != "ready\n":
            assert running.wait(60) == CANNOT
            pytest.skip("this machine cannot run containers; the reason is above")
        yield Engine(folder)
    finally:
        running.stdin.close()
        running.wait(120)
        running.stdout.close()


@pytest.fixture(scope="session")
def image(engine: Engine) -> str:
    """The name of the image, built as a user builds it."""
    name = "localhost/agi-dht"
    engine.run("-t", name, "-f", "docker/Dockerfile.dht", ".", action="build", timeout=900)
    return name

"""SIGTERM or Ctrl-C during startup stops a node immediately, with exit code 0 and no traceback."""

from __future__ import annotations

import asyncio
import signal
import sys
from pathlib import Path

import pytest
from hosts_harness import hosts
from process_harness import WAIT_S, command, environment, held_ports, node

PATIENT_RESOLVER = {"RES_OPTIONS": "timeout:30 attempts:5"}
"""A node that waited for an unresponsive name server would then exceed the limit against hangs."""


async def ended_by(number: signal.Signals, words: list[str], sign: str, folder: Path) -> str:
    """Sends the signal once a line on stderr contains `sign`. Returns the output until the process ends."""
    process = await asyncio.create_subprocess_exec(
        *words,
        cwd=folder,
        env=environment() | PATIENT_RESOLVER,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        limit=1 << 20,
    )
    assert process.stderr is not None
    assert process.stdout is not None
    try:
        async with asyncio.timeout(WAIT_S):
            said = b""
            while sign.encode() not in said:
                line = await process.stderr.readline()
                assert line, said.decode()
                said += line
            said += await process.stderr.readline()
        process.send_signal(number)
        async with asyncio.timeout(WAIT_S):
            out, err = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode == 0, (process.returncode, out, err)
    assert out == b"", (process.returncode, out, err)
    assert b"Traceback" not in err
    return (said + err).decode()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("module", ["agi.core.dht.server", "agi.core.dht.cli"])
async def test_signal_during_imports_stops_the_node(tmp_path: Path, module: str, number: signal.Signals) -> None:
    words = [sys.executable, "-X", "importtime", "-m", module]  # This lists the imported modules on stderr.
    words += ["serve"] if module.endswith("cli") else []
    said = await ended_by(number, words, "agi.core.dht.runtime.without_rich", tmp_path)  # The handlers come next.
    assert "agi.core.dht.node.node" not in said  # The signal came early enough.
    assert not (tmp_path / "dht-data").exists()


@pytest.mark.root
async def test_signal_while_resolving_peer_names_stops_the_node(tmp_path: Path) -> None:
    async with hosts(tmp_path, 1) as (one,):
        words = one.inside(*command("--peers", "dht-2:7000", "--storage", "memory"))
        said = await ended_by(signal.SIGTERM, words, "starting", tmp_path)
        assert "waiting_for_address" in said
        assert "stopped_while_starting" in said


async def test_signal_during_cluster_formation_stops_the_node(tmp_path: Path) -> None:
    with held_ports(1) as (port,):
        async with node(tmp_path, "--peers", f"127.0.0.1:{port}") as running:
            assert await running.end() == 0  # Its peer never comes, so it cannot have waited for the cluster.
            assert "Traceback" not in running.said()
            assert running.events("topology_adopted") == []

"""Nodes whose streams are closed, or have no reader."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from end_to_end.process_harness import ANY_PORTS, WAIT_S, asking, command, environment, held_ports, refused
from waiting import until

from agi.core.dht.protocol.wire.messages import Get
from agi.core.dht.types import Consistency

pytestmark = pytest.mark.real_time
ALONE = ("--port", "0", "--storage", "memory", *ANY_PORTS)


async def test_an_unread_log_does_not_stop_the_node(tmp_path: Path) -> None:
    reader, log = os.pipe()
    fcntl.fcntl(log, fcntl.F_SETPIPE_SZ, 4096)
    process = await asyncio.create_subprocess_exec(
        *command(*ALONE, "--set", "observability.log_level=debug"),
        cwd=tmp_path, env=environment(), stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, stderr=log,
    )  # fmt: skip
    os.close(log)
    try:
        assert process.stdout is not None
        announced = json.loads(await process.stdout.readline())
        async with asking(announced["address"]) as asker:
            await asker.until_status(lambda status: status["ready"])
            for i in range(1, 200):  # Each of these causes a line, and about thirty lines fill the pipe.
                await asker.ask(Get(i, Consistency.QUORUM, 5000, [b"k"]))
        process.terminate()
        async with asyncio.timeout(WAIT_S):
            assert await process.wait() == 0
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
        os.close(reader)


def _is_ready(port: int) -> bool:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/readyz", timeout=WAIT_S) as answer:
            return bool(answer.status == 200)
    except urllib.error.HTTPError as error:
        error.close()
        return False
    except OSError:
        return False


@pytest.mark.linux
async def test_closed_standard_streams_are_reopened_on_dev_null(tmp_path: Path) -> None:
    with held_ports(1) as (port,):
        served = command(
            "--port", port, "--set", "network.unix_socket=", "--set", "network.reuse_port=true",
            "--path", tmp_path / "n",
        )  # fmt: skip
        process = await asyncio.create_subprocess_exec(
            "sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh", *served, cwd=tmp_path, env=environment()
        )
        try:
            await until(lambda: _is_ready(port), "it serves")
            files = Path(f"/proc/{process.pid}/fd")
            assert {str((files / str(number)).readlink()) for number in range(3)} == {"/dev/null"}
        finally:
            process.terminate()
            async with asyncio.timeout(WAIT_S):
                assert await process.wait() == 0


async def test_stop_with_stdin_refuses_dev_null(tmp_path: Path) -> None:
    told = await refused(
        tmp_path, *ALONE, "--stop-with-stdin"
    )  # Its stdin is /dev/null, as for a shell's background job.
    assert told.code == 11
    assert "--stop-with-stdin needs a pipe" in told.error

"""The effects of the settings of observability."""

from __future__ import annotations

import asyncio
import json
import os
import pty
import sys
from pathlib import Path

import pytest
from cluster import Cluster
from effects import effect_of, failure, get, put
from end_to_end.process_harness import ANY_PORTS, NodeProcess, asking, node
from structlog.testing import capture_logs
from waiting import HANG_S, until

from agi.core.dht.protocol.wire.messages import ReplicaRead, ReplicaWrite


async def _log(folder: Path, *settings: str) -> NodeProcess:
    """The log of a node that formed a cluster and exited."""
    name = "-".join(settings).replace("=", "-")
    arguments = [part for setting in settings for part in ("--set", setting)]
    async with node(folder, *arguments, name=name) as running, asking(running.address) as asker:
        await asker.until_status(lambda status: status["ready"])
        await asker.ask(get(1))
    return running


@pytest.mark.real_time
@effect_of("observability.log_level")
async def test_only_lines_of_the_level_and_above_are_logged(tmp_path: Path) -> None:
    logs = {
        level: await _log(tmp_path, f"observability.log_level={level}", "observability.log_format=json")
        for level in ("debug", "info", "warning")
    }
    assert {level: bool(log.events("topology_adopted")) for level, log in logs.items()} == {
        "debug": True, "info": True, "warning": False,
    }  # fmt: skip
    assert {level: bool(log.events("get")) for level, log in logs.items()} == {
        "debug": True, "info": False, "warning": False,
    }  # fmt: skip
    no_peers = ("cluster.bootstrap_nodes=", "observability.log_format=json")  # causes a warning
    warned = {
        level: await _log(tmp_path, f"observability.log_level={level}", *no_peers) for level in ("warning", "error")
    }
    assert {level: bool(log.events("no_peers")) for level, log in warned.items()} == {"warning": True, "error": False}


async def _log_on_terminal(folder: Path, form: str) -> str:
    """What a node writes to a terminal until it has a topology."""
    mine, its = pty.openpty()
    try:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "agi.core.dht.server", "--port", "0", "--storage", "memory", *ANY_PORTS,
            "--set", f"observability.log_format={form}", cwd=folder,
            stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.DEVNULL, stderr=its,
        )  # fmt: skip
    finally:
        os.close(its)
    said = b""
    os.set_blocking(mine, False)
    try:
        async with asyncio.timeout(HANG_S):
            while not (b"topology_adopted" in said and said.endswith(b"\n")):
                await _readable(mine)
                said += os.read(mine, 65536)
    finally:
        os.close(mine)
        process.kill()
        await process.wait()
    return said.decode()


async def _readable(descriptor: int) -> None:
    ready = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_reader(descriptor, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(descriptor)


def _is_json(log: str) -> bool:
    line = next(line for line in log.splitlines() if "topology_adopted" in line)
    try:
        return bool(json.loads(line)["event"] == "topology_adopted")
    except json.JSONDecodeError:
        return False


@pytest.mark.real_time
@effect_of("observability.log_format")
async def test_logs_are_machine_or_human_readable(tmp_path: Path) -> None:
    in_file = {
        form: _is_json((await _log(tmp_path, f"observability.log_format={form}")).said())
        for form in ("json", "console", "auto")
    }
    assert in_file == {"json": True, "console": False, "auto": True}
    on_terminal = {form: _is_json(await _log_on_terminal(tmp_path, form)) for form in ("json", "auto")}
    assert on_terminal == {"json": True, "auto": False}


@pytest.mark.real_time
@effect_of("observability.log_file_mb")
async def test_log_file_stays_within_its_size_limit(tmp_path: Path) -> None:
    earlier = b"{}\n" * 500_000
    for limit in (0, 1):
        log = tmp_path / f"observability.log_file_mb-{limit}.log"
        log.write_bytes(earlier)
        await _log(tmp_path, f"observability.log_file_mb={limit}")
        kept = log.read_bytes()
        assert b"topology_adopted" in kept
        assert len(kept) < 1 << 20 if limit else kept.startswith(earlier)


@pytest.mark.real_time
async def test_by_default_a_node_keeps_the_output_that_its_log_file_had(tmp_path: Path) -> None:
    log = tmp_path / "n.log"
    with log.open("wb") as file:
        file.write(b"the job has started\n")
        size = 257 << 20
        file.truncate(size)
    async with node(tmp_path):
        with log.open("rb") as file:
            assert file.readline() == b"the job has started\n"
            await until(lambda: file.seek(size) and b"log_file_not_trimmed" in file.read(), every_s=0.05)
    log.unlink()


@effect_of("observability.slow_request_ms")
async def test_slow_request_ms_sets_the_logging_threshold() -> None:
    for slow_ms, logged in ((20, ["Get", "Put"]), (60_000, []), (0, [])):
        async with Cluster(3, settings={"dht.observability.slow_request_ms": slow_ms}) as cluster:
            wire = await cluster.wire(0)
            cluster.rule(lambda src, dst, m: (0.05,) if isinstance(m, ReplicaRead | ReplicaWrite) else None)
            with capture_logs() as logs:
                assert failure(await wire.ask(get(1))) is None
                assert failure(await wire.ask(put(2))) is None
            slow = [line for line in logs if line["event"] == "slow_request"]
            assert [line["kind"] for line in slow] == logged
            assert [line["trace"] for line in slow] == ["c:1", "c:2"][: len(slow)]
            assert all(line["ms"] >= 50 for line in slow)

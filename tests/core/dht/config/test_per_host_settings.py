"""`serve --per-host`: the settings of each node, and the supervisor with real processes."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from effects import effect_of
from end_to_end.process_harness import WAIT_S, environment

from agi.core.dht import server
from agi.core.dht.client import DHTClient
from agi.core.dht.config import Config, load_config
from agi.core.dht.errors import ConfigError
from agi.core.dht.node.lifecycle.per_host import Supervisor, check_per_host, config_of
from agi.core.dht.runtime import entry_point


def configured(**settings: object) -> Config:
    values = {f"dht.{key.replace('__', '.')}": value for key, value in settings.items()}
    return load_config(None, {}, {"dht.node.per_host": 3, **values})


async def test_the_first_node_keeps_its_settings_and_the_others_share_nothing() -> None:
    config = configured(
        node__id="a", node__advertise="dht-1:9000", storage__path="/data/node/", audit__path="/log", redis__port="6379",
        cluster__bootstrap_nodes="dht-2:9000", cluster__replaces="x,y",
    )  # fmt: skip
    nodes = [await config_of(config, index) for index in range(3)]
    assert [(n.node.id, n.node.advertise, n.storage.path, n.audit.path, n.cluster.replaces) for n in nodes] == [
        ("a", "dht-1:9000", "/data/node", "/log", "x"),
        ("a-1", "dht-1:9001", "/data/node-1", "/log-1", "y"),
        ("a-2", "dht-1:9002", "/data/node-2", "/log-2", ""),
    ]
    assert (nodes[2].network.port, nodes[2].redis.number) == (7002, 6381)
    assert nodes[1].cluster.bootstrap_nodes == ("dht-2:9000", "dht-1:9000", "dht-1:9002")


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ({"network__port": 0}, "needs a fixed port"),
        ({"redis__port": "65534"}, "needs 3 consecutive ports"),
        ({"storage__path": "/"}, "outside that volume"),
        ({"cluster__replaces": "a,b,c,d", "cluster__bootstrap_nodes": "x:1"}, "nodes to replace, 4; got 3"),
    ],
)
def test_settings_that_cannot_be_divided_are_refused(settings: dict[str, object], error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        check_per_host(configured(**settings))


@pytest.mark.real_time
async def test_a_node_that_cannot_start_stops_the_others() -> None:
    programs = "import sys; sys.stdin.read()", f"raise SystemExit({ConfigError.exit_code})"
    supervisor = Supervisor([[sys.executable, "-c", program] for program in programs])
    assert await asyncio.wait_for(supervisor.run(False), WAIT_S) == ConfigError.exit_code


@pytest.mark.real_time
@pytest.mark.posix
def test_a_restarted_node_does_not_inherit_a_deleted_log(tmp_path: Path) -> None:
    log = tmp_path / "log"
    node = f"if [ -e ran ]; then echo restarted >&2; else touch ran; rm {log}; exit 1; fi"
    program = f"""import asyncio
from agi.core.dht.node.lifecycle import per_host
from agi.core.dht.observability import logs
logs.configure("info", "json")
per_host.RESTART_S = 0
asyncio.run(per_host.Supervisor([["sh", "-c", {node!r}]]).run(False))"""
    with log.open("ab") as file:
        subprocess.run([sys.executable, "-c", program], stderr=file, cwd=tmp_path, check=True, timeout=WAIT_S)
    assert "restarted\n" in log.read_text()


def two_ports(stack: contextlib.ExitStack) -> int:
    """Reserves two consecutive ports for nodes with `network.reuse_port`, and returns the first."""
    while True:
        first, second = (stack.enter_context(socket.socket()) for _ in range(2))
        for each in (first, second):
            each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        first.bind(("127.0.0.1", 0))
        port: int = first.getsockname()[1]
        with contextlib.suppress(OSError, OverflowError):
            second.bind(("127.0.0.1", port + 1))
            return port


@pytest.mark.real_time
@effect_of("node.per_host")
async def test_one_command_runs_restarts_and_stops_the_nodes_of_a_host(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        port = two_ports(stack)
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "agi.core.dht.server", "--per-host=2", f"--port={port}", "--stop-with-stdin"),
            *(f"--path={tmp_path / 'n'}", "--set=network.reuse_port=true"),
            stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, env=environment(),
        )  # fmt: skip

        async def listening() -> tuple[int, int]:
            assert process.stdout is not None
            facts = json.loads(await asyncio.wait_for(process.stdout.readline(), WAIT_S))
            return facts["port"], facts["pid"]

        try:
            pids = dict([await listening(), await listening()])
            assert pids.keys() == {port, port + 1}
            async with DHTClient() as client:
                await client.connect([f"127.0.0.1:{port}"], timeout=WAIT_S)
                await client.wait_healthy(WAIT_S)
                await client.put("k", b"v")
                os.kill(pids[port + 1], signal.SIGKILL)
                assert (await listening())[0] == port + 1
                await client.wait_healthy(WAIT_S)
                assert await client.get("k") == b"v"
                assert (await client.topology())["epoch"] == 1
        finally:
            process.terminate()
            code = await asyncio.wait_for(process.wait(), WAIT_S)
    assert code == 0
    assert (tmp_path / "n-1" / "CURRENT").exists()


@pytest.mark.real_time
@pytest.mark.posix
def test_limits_that_are_set_on_import_use_the_share_of_one_node(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    program = "from agi.core.dht.transport.base import SEND_BUFFER_BYTES_MAX as most; print(most >> 20, end='')"
    monkeypatch.setenv("SLURM_MEM_PER_NODE", "448")
    monkeypatch.setattr(server, "configure", lambda *_: None)
    monkeypatch.setattr(server, "_node_command", lambda *_: [sys.executable, "-c", program])
    assert entry_point.run(server.serve, ["--per-host=2", "--storage=memory"], name="serve") == 0
    assert capfd.readouterr().out == "8" * 2

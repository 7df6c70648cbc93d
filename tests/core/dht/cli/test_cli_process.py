"""The command line as processes: what the shell sees, which modules are imported, and how arguments are read."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from waiting import HANG_S

from agi.core.dht import SyncDHTClient, Unavailable
from agi.core.dht.cli import output
from agi.core.dht.cli.app import COMMANDS

GROUPS = {
    "config": ("check", "show"),
    "certs": ("user", "node", "show", "rotate"),
    "access": ("set", "remove", "revoke", "show"),
    "audit": ("verify",),
}
OURS = [name for name in COMMANDS if name not in ("serve", "demo", "bench", "console", *GROUPS)]


def test_command_summaries_match_their_own_help(run_cli: Any) -> None:
    shown = run_cli("--help")
    assert shown.code == 0
    assert shown.err == ""
    for name, place in COMMANDS.items():
        found = run_cli(*name.split(), "--help").text
        assert place.help in " ".join(found.split()), name
        assert f"{name} {place.help}" in " ".join(shown.text.split()), name


def test_help_groups_the_commands_with_the_everyday_ones_first(run_cli: Any) -> None:
    sections = re.findall(r"^(\w[\w, ]+):\n((?:  .*\n)+)", run_cli("--help").text, re.MULTILINE)
    groups = {title: re.findall(r"^  (\w\S*(?: \w+)?)  ", body, re.MULTILINE) for title, body in sections}
    assert list(groups)[:3] == ["Options", "Getting started", "Keys"]
    assert groups["Getting started"][0] == "serve"
    assert groups["Keys"][:3] == ["get", "put", "delete"]
    assert sorted(name for names in groups.values() for name in names) == sorted(COMMANDS)


def test_help_names_the_commands_without_json(run_cli: Any) -> None:
    assert "all except `serve` and `console` have --json" in " ".join(run_cli("--help").text.split())
    for name in ("serve", "console", "demo", "bench"):
        assert ("--json" in run_cli(name, "--help").text) == (name not in ("serve", "console")), name


@pytest.mark.parametrize(
    "name", [*OURS, "topology recover", *(f"{group} {name}" for group, names in GROUPS.items() for name in names)]
)
def test_every_command_has_json_and_examples(run_cli: Any, name: str) -> None:
    shown = run_cli(*name.split(), "-h")
    assert shown.code == 0
    assert "--json" in shown.text
    assert "Example" in shown.text
    examples = shown.text.split("Example")[1]
    assert f"agi-dht {name}" in examples
    paragraphs = re.split(r"\n(?:Options|Positional)", examples)[0].strip().split("\n\n")
    assert all("\n" not in line for line in paragraphs), "an example that is folded cannot be copied"


def test_no_command_imports_what_it_does_not_need(cluster: Any) -> None:
    heavy = ("rocksdict", "redis", "rich", "yaml", "cryptography", "prometheus_client", "agi.core.dht.node.node")
    look = f"import sys; print('imported', [name for name in {heavy!r} if name in sys.modules], file=sys.stderr)"
    for arguments in (["--help"], ["--version"], ["get", "p:1"], ["put", "p:1", "v"], ["scan", "p:"], ["dump", "p:"]):
        program = f"from agi.core.dht.cli import main\nmain({[*arguments]!r})\n{look}"
        done = subprocess.run(
            [sys.executable, "-c", program],
            capture_output=True,
            timeout=HANG_S,
            env={**os.environ, "AGI_DHT_CONNECT": cluster.connect},
        )
        assert done.stderr.decode().splitlines()[-1] == "imported []", arguments


def test_arguments_that_are_not_text(helpers: Any, cluster: Any) -> None:
    for arguments in (
        [b"get", b"\xff"],
        [b"delete", b"\xed\xa0\x80"],
        [b"scan", b"--end", b"\xfe"],
        [b"locate", b"\xff"],
    ):
        ended = helpers.process(cluster.connect, *arguments)
        assert ended.code == 10, ended
        assert ended.out == b"", ended
        assert ended.err.count("\n") == 1, ended
        assert ended.err.startswith("error: key must be valid Unicode")
    for arguments in ([b"\xff"], [b"get", b"k", b"--\xff"], [b"put", b"k", b"--ttl", b"\xff"]):
        ended = helpers.process(cluster.connect, *arguments)
        assert ended.code == 2
        assert "Traceback" not in ended.err
    ended = helpers.process(cluster.connect, b"get", b"k", b"--connect", b"\xff:1")
    assert ended.code == 10
    assert ended.err.startswith("error: ")
    ended = helpers.process(cluster.connect, b"put", b"k", b"--file", b"/\xff")
    assert ended.code == 10
    assert ended.err == "error: /\\xff: No such file or directory\n"
    assert helpers.process(cluster.connect, b"put", b"p:raw", b"\xff\xfe").code == 0
    assert helpers.process(cluster.connect, "get", "p:raw").out == b"\xff\xfe"


def test_stdin_stdout_and_exit_codes(helpers: Any, cluster: Any) -> None:
    raw = bytes(range(256)) * 100
    assert helpers.process(cluster.connect, "put", "p:pipe", stdin=raw).code == 0
    assert helpers.process(cluster.connect, "get", "p:pipe") == (0, raw, "")
    assert helpers.process(cluster.connect, "get", "p:none").code == 3
    assert helpers.process("127.0.0.1:1", "get", "p", "--timeout", "0.3").code == 23
    version = helpers.process("", "--version")
    assert version.code == 0
    assert version.text.startswith("agi-dht ")
    assert helpers.process("", "config", "check", "--config", "/nowhere").code == 11


def test_an_error_is_one_line_whatever_is_in_it(run_cli: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: Any, **__: Any) -> None:
        raise Unavailable("caf\xe9\nerror: forged\x1b[2J\u202e")

    monkeypatch.setattr("agi.core.dht.client.SyncDHTClient.connect", fail)
    assert run_cli("get", "k").err == "error: caf\xe9\\nerror: forged\\x1b[2J\\u202e\n"


def test_scan_exits_quietly_on_a_broken_pipe(helpers: Any, cluster: Any) -> None:
    with SyncDHTClient() as client:
        client.connect(cluster.cluster.addresses)
        client.put_many({f"p:head/{i:05}": b"v" * 100 for i in range(3000)})
    for arguments in (["scan", "p:head/", "--values"], ["dump", "p:head/"], ["scan", "p:head/00000"]):
        scan = subprocess.Popen(
            helpers.command(*arguments),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**os.environ, "AGI_DHT_CONNECT": cluster.connect},
        )
        assert scan.stdout is not None
        assert scan.stderr is not None
        if "p:head/" in arguments:
            assert scan.stdout.readline()
        scan.stdout.close()
        err = scan.stderr.read()
        scan.stderr.close()
        assert scan.wait(HANG_S) == 141, arguments
        assert err == b"", arguments


@pytest.mark.linux
def test_a_full_disk_gives_a_one_line_error(helpers: Any, cluster: Any) -> None:
    for arguments in (["put", "p:full", "v"], ["status"], ["--version"]):
        with Path("/dev/full").open("wb") as full:
            done = subprocess.run(
                helpers.command(*arguments),
                stdout=full,
                stderr=subprocess.PIPE,
                timeout=HANG_S,
                env={**os.environ, "AGI_DHT_CONNECT": cluster.connect},
            )
        assert done.returncode == 1, arguments
        assert done.stderr == b"error: stdout: No space left on device\n", arguments


def test_a_partial_write_is_an_error_even_when_unbuffered(helpers: Any, cluster: Any, tmp_path: Path) -> None:
    assert helpers.process(cluster.connect, "put", "p:part", stdin=bytes(200_000)).code == 0
    for arguments in (["get", "p:part"], ["dump", "p:part"]):
        with (tmp_path / "part").open("wb") as file:
            done = subprocess.run(
                ["sh", "-c", 'ulimit -f 100; exec "$@"', "sh", *helpers.command(*arguments)],
                stdout=file,
                stderr=subprocess.PIPE,
                timeout=HANG_S,
                env={**helpers.unmeasured(cluster.connect), "PYTHONUNBUFFERED": "1"},
            )
        assert done.returncode == 1, arguments
        assert done.stderr == b"error: stdout: File too large\n", arguments


def test_interrupted_command_exits_with_130(helpers: Any, cluster: Any) -> None:
    load = subprocess.Popen(
        helpers.command("load", "-"),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=helpers.unmeasured(cluster.connect),
    )
    assert load.stdin is not None
    load.stdin.write(b"".join(b'{"key": "p:int/%d", "value": "v"}\n' % i for i in range(1500)))
    load.stdin.flush()
    with SyncDHTClient() as client:
        client.connect(cluster.cluster.addresses)
        helpers.until(lambda: client.exists("p:int/0"))  # The command is now blocked reading more input.
    load.send_signal(signal.SIGINT)
    out, err = load.communicate(timeout=HANG_S)
    assert load.returncode == 130
    assert out == b""
    assert b"Traceback" not in err


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        (["agi-dht", "lo"], {"load", "locate", "lock"}),
        (["agi-dht", "lock", "st"], {"status"}),
        (["agi-dht", "lock", "status", "--ti"], {"--timeout"}),
        (["agi-dht", "config", ""], {"check", "show"}),
        (["agi-dht", "get", "k", "--cons"], {"--consistency"}),
        (["agi-dht", "get", "k", "--consistency", ""], {"ONE", "QUORUM", "ALL", "LINEARIZABLE"}),
    ],
)
def test_shell_completion(run_cli: Any, typed: list[str], offered: set[str]) -> None:
    words = " ".join(map(shlex.quote, typed))
    press = f'COMP_WORDS=({words}) COMP_CWORD={len(typed) - 1}; _agi_dht_completion agi-dht; echo "${{COMPREPLY[@]}}"'
    done = subprocess.run(
        ["bash", "-c", f"{run_cli('--completion', 'bash').text}\n{press}"],
        capture_output=True,
        timeout=HANG_S,
        env={**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
    )
    assert set(done.stdout.decode().split()) == offered, done.stderr


def test_serve_runs_a_node(helpers: Any, tmp_path: Path) -> None:
    arguments = ["serve", "--port", "0", "--node-id", "alone", "--storage", "memory", "--set", "network.unix_socket="]
    node = subprocess.Popen(
        helpers.command(*arguments),
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        cwd=tmp_path,
        env={name: value for name, value in os.environ.items() if not name.startswith("DHT_")},
    )
    try:
        assert node.stdout is not None
        announced = json.loads(node.stdout.readline())
        connect = f"127.0.0.1:{announced['port']}"
        assert helpers.process(connect, "put", "k", "v").code == 0
        assert helpers.process(connect, "get", "k").out == b"v"
    finally:
        node.terminate()
        code = node.wait(HANG_S)
        assert node.stdout is not None
        node.stdout.close()
    assert code == 0


def test_replacing_a_node_requires_peers(helpers: Any, tmp_path: Path) -> None:
    path = tmp_path / "data"
    told = helpers.process("", "serve", "--port", "0", "--replace", "n1", "--path", str(path))
    assert told.code == 11
    assert told.out == b""
    assert not path.exists()
    assert told.err.startswith("error: dht.cluster.replaces (--replace) is 'n1', but")
    assert "--peers" in told.err


def test_user_text_cannot_inject_output_lines(capsysbinary: Any) -> None:
    output.line("held by a\nfree\x1b[2J \\ [red]")
    output.row("k\t\\", "v\udcff\n")
    output.table(("node", "state"), [("[/]n1\nn2  ready", "\u202eready")])
    assert capsysbinary.readouterr().out.decode().splitlines() == [
        "held by a\\nfree\\x1b[2J \\ [red]",
        "k\\t\\\\\tv\\xff\\n",
        "node              state",
        "[/]n1\\nn2  ready  \\u202eready",
    ]


@pytest.mark.posix
@pytest.mark.parametrize(("command", "option", "name"), [("dump", "--to", "SIGTERM"), ("get", "--out", "SIGHUP")])
def test_a_terminated_export_leaves_no_file(
    dht: Any, cluster: Any, helpers: Any, tmp_path: Path, command: str, option: str, name: str
) -> None:
    program = f"""
import signal
from agi.core.dht import cli, system
signal.signal(signal.{name}, signal.SIG_DFL)
system.sync_file = lambda file: signal.raise_signal(signal.{name})
cli.main()
"""
    dht("put", "terminated", "v")
    arguments = [sys.executable, "-c", program, command, "terminated", option, str(tmp_path / "out.jsonl")]
    done = subprocess.run(arguments, env=helpers.unmeasured(cluster.connect), timeout=HANG_S)
    assert (done.returncode, [*tmp_path.iterdir()]) == (-signal.Signals[name], [])

"""`launch` without a batch system: a local cluster, and a program that uses it."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from waiting import HANG_S, NEVER_S, blocking_until

from agi.core.dht import AccessDenied, ConnectFailed, IdentityRefused
from agi.core.dht.cli import subprocesses
from agi.core.dht.errors import FolderMismatch
from agi.core.dht.launch.messages import MEMBER

pytestmark = pytest.mark.linux

WAIT_S = 60.0
LOOK = """
import sys
from agi.core.dht import SyncDHTClient
with SyncDHTClient() as client:
    client.connect()
    client.put("k", b"v")
    print(len(client.status()), client.get("k"), sys.argv[1:])
sys.exit(5)
"""


ANOTHER_CLUSTER = {"DHT_PEERS": "127.0.0.1:1", "DHT_NODE_ADVERTISE": "127.0.0.1:2", "DHT_NODE_ID": "n1"}


def start(helpers: Any, folder: Path, *arguments: str, **variables: str) -> subprocess.Popen[str]:
    """Runs the command in an environment with settings for a node of another cluster."""
    environment = {
        name: value for name, value in helpers.unmeasured("").items() if not name.startswith(("DHT_", "SLURM_"))
    }
    return subprocess.Popen(
        helpers.command("launch", *arguments),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,  # A terminal would add a process to the program's group.
        cwd=folder,
        env={**environment, **ANOTHER_CLUSTER, **variables, "TMPDIR": str(folder)},
        text=True,
    )


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("options", "variables", "seconds"),
    [((), {}, 30), (("--set", "network.timeout_ms=2000"), {}, 2), ((), {"AGI_DHT_TIMEOUT": "7"}, 7)],
)
def test_tasks_get_a_longer_timeout_unless_the_user_chose_one(helpers, tmp_path, options, variables, seconds):
    program = "from agi.core.dht import SyncDHTClient as C\nwith C() as c: c.connect(); print(c._core.timeout_s)"
    launched = start(helpers, tmp_path, *options, "--", sys.executable, "-c", program, **variables)
    said, notes = launched.communicate(timeout=WAIT_S)
    assert launched.returncode == 0, notes
    assert float(said) == seconds, notes


@pytest.mark.heavy
def test_program_finds_the_cluster_and_its_exit_code_is_propagated(helpers: Any, tmp_path: Path) -> None:
    launched = start(helpers, tmp_path, "--per-host", "2", "--json", "--", sys.executable, "-c", LOOK, "--port", "1")
    said, notes = launched.communicate(timeout=WAIT_S)
    assert (launched.returncode, said) == (5, "2 b'v' ['--port', '1']\n"), notes
    note, document = notes.splitlines()
    assert note.startswith("2 nodes serve on this host (no Slurm job) after ")
    nodes = json.loads(document)["nodes"]
    assert [each["node_id"] for each in nodes] == ["dht-0", "dht-1"]
    assert json.loads(document)["connect"] == ",".join(each["address"] for each in nodes)
    assert list(tmp_path.iterdir()) == [], "it leaves nothing"
    assert not Path(json.loads(document)["identity"]).parent.exists()


@pytest.mark.long
@pytest.mark.parametrize(("options", "code"), [((), IdentityRefused.exit_code), (("--open",), 0)])
def test_only_processes_of_the_job_are_admitted(
    helpers: Any, tmp_path: Path, options: tuple[str, ...], code: int
) -> None:
    """`mpirun` forwards only the variables that the user lists, and existing jobs list only AGI_DHT_CONNECT."""
    dht = shlex.join(helpers.command())
    stranger = f"env -u AGI_DHT_IDENTITY {dht} get k --connect localhost:${{AGI_DHT_CONNECT##*:}}"
    script = f"{dht} put k v && env -u AGI_DHT_IDENTITY {dht} get k && {stranger}"
    launched = start(helpers, tmp_path, *options, "--", "sh", "-c", script, DHT_SECURITY_CERTS="of-another-cluster")
    said, notes = launched.communicate(timeout=WAIT_S)
    assert launched.returncode == code, notes
    assert said.endswith("v" if code else "vv"), notes
    assert "Handshake failed" not in notes, "gRPC is silent about strangers, whom every scan of a site's network brings"


@pytest.mark.heavy
def test_clients_without_certificates_are_refused(helpers: Any, tmp_path: Path) -> None:
    dht = shlex.join(helpers.command())
    script = f"{dht} put k v && {dht} get k && env -u AGI_DHT_IDENTITY {dht} get k"
    launched = start(helpers, tmp_path, "--certs", "certs", "--", "sh", "-c", script)
    said, notes = launched.communicate(timeout=WAIT_S)
    assert launched.returncode == IdentityRefused.exit_code, notes
    assert said.endswith("\nv"), notes


@pytest.mark.heavy
def test_certs_user_issues_identities_for_the_cluster_of_a_launch(helpers: Any, tmp_path: Path) -> None:
    dht = shlex.join(helpers.command())
    steps = (
        "certs user alice --role reader --certs certs",
        "certs user admin --role admin --certs certs --overwrite",
        "put k v --identity certs/admin.pem",
        "get k --identity certs/alice.pem",
        "put k w --identity certs/alice.pem",
    )
    script = " && ".join(f"{dht} {step}" for step in steps)
    launched = start(helpers, tmp_path, "--certs", "certs", "--", "sh", "-c", script)
    said, notes = launched.communicate(timeout=WAIT_S)
    assert launched.returncode == AccessDenied.exit_code, notes
    assert said.endswith("\nv"), notes


@pytest.mark.long
def test_cluster_stops_with_its_launcher_and_keeps_its_data(helpers: Any, tmp_path: Path) -> None:
    for how, code in ((signal.SIGKILL, -signal.SIGKILL), (signal.SIGINT, 0)):
        with start(helpers, tmp_path, "--logs", "logs", "--path", "data") as launched:
            assert launched.stdout is not None
            name, _, connect = launched.stdout.readline().strip().partition("=")
            assert name == "export AGI_DHT_CONNECT"
            assert helpers.process(connect, "incr", "starts").code == 0
            launched.send_signal(how)
        assert launched.returncode == code
        helpers.until(lambda: helpers.process(connect, "get", "k", "--timeout", "0.1").code == ConnectFailed.exit_code)  # noqa: B023  # called here
    program = ["--", *helpers.command("get", "starts")]
    assert start(helpers, tmp_path, "--path", "data", *program).communicate(timeout=WAIT_S)[0] == "2"
    assert '"starting"' in (tmp_path / "logs/dht-0.log").read_text()


@pytest.mark.long
def test_a_second_job_finds_the_cluster_by_its_name(
    helpers: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The jobs share only the home directory. Their other variables and directories differ."""
    monkeypatch.setenv("HOME", str(tmp_path))
    dht = shlex.join(helpers.command())
    begin = ("--name", "lab", "--path", "data", "--", "sh", "-c", f"{dht} put k v && touch ready && cat fifo")
    os.mkfifo(tmp_path / "fifo")
    with start(helpers, tmp_path, *begin) as first:
        blocking_until(lambda: (tmp_path / "ready").exists())
        with (tmp_path / "fifo").open("w"):
            program = f'test -f "$AGI_DHT_IDENTITY" && {dht} get k'
            with monkeypatch.context() as patch:
                patch.setenv("AGI_DHT_IDENTITY", str(tmp_path / "of-another-cluster.pem"))
                second = start(helpers, tmp_path, "--name", "lab", "--", "sh", "-c", program)
            said, notes = second.communicate(timeout=WAIT_S)
            assert (second.returncode, said) == (0, "v"), notes
            assert notes.startswith("reusing the cluster lab, which is running on this host")
            other = start(helpers, tmp_path, "--name", "lab", "--path", "new", "--per-host", "2", "--", "true")
            assert "new cannot be honoured" in other.communicate(timeout=WAIT_S)[1]
            assert other.returncode == 11
            other = start(helpers, tmp_path, "--name", "lab", "--open", "--set", "node.weight=2", "--", "true")
            assert "--set node.weight has no effect" in other.communicate(timeout=WAIT_S)[1]
            assert other.returncode == 0
            said, notes = start(helpers, tmp_path, "--path", "data").communicate(timeout=WAIT_S)
            assert "data is in use on this host" in notes
            assert "AGI_DHT_CONNECT=" in notes
        first.communicate(timeout=WAIT_S)
    third = start(helpers, tmp_path, "--name", "lab", "--path", "data", "--", "sh", "-c", f"{dht} get k")
    said, notes = third.communicate(timeout=WAIT_S)
    assert (third.returncode, said) == (0, "v"), notes
    assert "1 node serves" in notes, notes
    assert not [*(tmp_path / ".cache/agi-dht/named").glob("*.json")]


WARNED = """
import os, signal
warnings = {signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU}
assert {*map(signal.getsignal, warnings)} == {signal.SIG_DFL}
signal.pthread_sigmask(signal.SIG_BLOCK, warnings)
from agi.core.dht import SyncDHTClient
with SyncDHTClient() as client:
    client.connect()
    client.put("k", b"v")
    print(os.getpid(), flush=True)
    while warnings:
        warnings.remove(signal.sigtimedwait(warnings, 50).si_signo)
    print(client.get("k"))
"""


def descendants(process: int) -> list[int]:
    """Starts again if a thread ends during the scan, because its children then move to another thread."""
    while True:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            files = Path(f"/proc/{process}/task").glob("*/children")
            children = [int(each) for file in files for each in file.read_text().split()]
            return [each for child in children for each in (child, *descendants(child))]


@pytest.mark.long
def test_warnings_reach_the_program_and_stop_nothing(helpers: Any, tmp_path: Path) -> None:
    """Some batch systems signal every process of a job. The remote shell stays between launcher and node, like ssh."""
    remote = ("--hosts", os.uname().nodename, "--rsh", """sh -c '"$@"; exit $?'""", "--network", "127.0.0.0/8")
    with start(helpers, tmp_path, *remote, "--", sys.executable, "-c", WARNED) as launched:
        assert launched.stdout is not None
        program = int(launched.stdout.readline())
        others = [each for each in descendants(launched.pid) if each != program]
        assert len(others) == 3
        for process in (*others, launched.pid):
            for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU):
                os.kill(process, number)
        said, notes = launched.communicate(timeout=WAIT_S)
    assert (launched.returncode, said, len(notes.splitlines())) == (0, "b'v'\n", 1), notes


@pytest.mark.long
def test_nodes_outlast_the_signals_that_end_a_job(helpers: Any, tmp_path: Path) -> None:
    remote = ("--hosts", os.uname().nodename, "--rsh", """sh -c '"$@"; exit $?'""", "--network", "127.0.0.0/8")
    with start(helpers, tmp_path, *remote, "--per-host", "2", "--open") as launched:
        assert launched.stdout is not None
        connect = launched.stdout.readline().strip().partition("=")[2]
        others = descendants(launched.pid)
        try:
            for process in others:
                os.kill(process, signal.SIGTERM)
                os.kill(process, signal.SIGINT)
            assert helpers.process(connect, "put", "k", "v").code == 0
            assert descendants(launched.pid) == others
        finally:
            launched.terminate()
        launched.communicate(timeout=WAIT_S)
    assert launched.returncode == 0
    assert not any(Path(f"/proc/{each}").exists() for each in others)


FILL = """
import os, resource
from agi.core.dht import StorageFull, SyncDHTClient
print(resource.getrlimit(resource.RLIMIT_NOFILE)[0], resource.prlimit(os.getppid(), resource.RLIMIT_NOFILE)[0] > 99)
with SyncDHTClient(timeout=50) as client:
    client.connect()
    try:
        for number in range(2000):
            client.put(f"k{number}", os.urandom(500_000))
    except StorageFull:
        print(len(client.get("k0")))
"""


@pytest.mark.long
@pytest.mark.parametrize(("limit", "options"), [("-v 400000", ()), ("-d 400000", ()), ("-f 20000", ("--path", "data"))])
def test_a_node_under_a_resource_limit_fills_up(
    helpers: Any, tmp_path: Path, limit: str, options: tuple[str, ...]
) -> None:
    remote = ("--hosts", os.uname().nodename, "--rsh", f"""sh -c 'ulimit {limit}; exec "$@"'""", "--network", "lo")
    launch = helpers.command("launch", "--open", *remote, *options, "--", sys.executable, "-c", FILL)
    command = ["sh", "-c", 'ulimit -Sn 99; exec "$@"', "sh", *launch]
    done = subprocess.run(
        command, cwd=tmp_path, env=helpers.unmeasured(""), capture_output=True, text=True, timeout=WAIT_S
    )
    assert done.stdout == "99 True\n500000\n", done.stderr


WITH_A_WORKER = """
import signal, subprocess, sys
worker = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
numbers = signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU, signal.SIGTERM
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
for number in numbers:
    print(int(number), flush=True)
    assert signal.sigtimedwait([number], 50)
    worker.stdin.write(b"x")
    assert worker.stdout.read(1) == b"x"
"""


def test_a_warning_spares_the_workers_of_the_program(helpers: Any, tmp_path: Path) -> None:
    with start(helpers, tmp_path, "--open", "--", sys.executable, "-c", WITH_A_WORKER) as launched:
        assert launched.stdout is not None
        for number in launched.stdout:
            launched.send_signal(int(number))
        notes = launched.communicate(timeout=WAIT_S)[1]
    assert launched.returncode == 0, notes


@pytest.mark.parametrize("trap", ["", "trap 'exit 0' USR1;"], ids=["killed", "trapped"])
def test_a_warning_reaches_what_the_program_leaves_behind(tmp_path: Path, trap: str) -> None:
    saved = tmp_path / "saved"
    deadline = time.monotonic() + HANG_S
    inner = f"trap 'touch {saved}; exit' USR1; kill -USR1 {os.getpid()}; while :; do sleep 0.05; done"
    command = ["sh", "-c", f"{trap} ({inner}) & wait"]
    result = subprocesses.run(command, os.environ, lambda: time.monotonic() < deadline, 0.0, [signal.SIGUSR1])
    assert result.allowed
    assert saved.exists()


@pytest.mark.long
def test_with_signal_group_a_script_need_not_pass_sigterm_on(helpers: Any, tmp_path: Path) -> None:
    script = "trap : TERM; sh -c 'touch ready; exec sleep 600'; echo ended"
    launch = start(helpers, tmp_path, "--signal-group", "--", "sh", "-c", script)
    blocking_until(lambda: (tmp_path / "ready").exists())
    launch.send_signal(signal.SIGTERM)
    assert launch.communicate(timeout=WAIT_S)[0] == "ended\n"


@pytest.mark.long
def test_a_launch_without_a_program_reports_a_warning(helpers: Any, tmp_path: Path) -> None:
    with start(helpers, tmp_path, "--open") as launched:
        assert launched.stdout is not None
        assert launched.stderr is not None
        for name in ("AGI_DHT_CONNECT", "AGI_DHT_OPEN_NODES"):
            assert launched.stdout.readline().startswith(f"export {name}=")
        assert "serves" in launched.stderr.readline()
        launched.send_signal(signal.SIGUSR1)
        try:
            assert launched.stderr.readline() == "SIGUSR1 was not passed on, because no program is running\n"
        finally:
            launched.terminate()
    assert launched.returncode == 0


@pytest.mark.long
def test_data_and_certificates_are_found_by_their_contents(helpers: Any, tmp_path: Path) -> None:
    def launch(*arguments: str) -> tuple[int, str]:
        launched = start(helpers, tmp_path, *arguments)
        said = "".join(launched.communicate(timeout=WAIT_S))
        return launched.returncode, said

    put = ("--", *helpers.command("put", "k", "v"))
    get = ("--", *helpers.command("get", "k"))
    assert launch("--path", "data", "--certs", "certs", "--set", "cluster.name=lab", *put)[0] == 0
    for name in ("data", "certs"):
        (tmp_path / name).rename(tmp_path / f"moved-{name}")
    assert launch("--path", "moved-certs/../moved-data", "--certs", "moved-certs", *get)[1].startswith("v1 node")
    assert launch("--path", "new", "--certs", "moved-certs", *put)[0] == 0
    code, said = launch("--path", "new", "--set", "cluster.name=other", *get)
    assert code == 11
    assert said.endswith("new belongs to cluster lab, but --set cluster.name names cluster other\n")
    code, said = launch("--path", "new", "--per-host", "2", *get)
    assert code == FolderMismatch.exit_code
    assert "has the data of 1 node, but this launch starts 2" in said
    assert not (tmp_path / "new/dht-1").exists()


@pytest.mark.parametrize(
    ("arguments", "ignored"),
    [
        ("--rsh ssh", "--rsh"),
        ("--set dht.storage.path=data", "--set storage.path"),
        ("--path data --set storage.backend=memory", "--path"),
        ("--path data --set storage.path=other", "--path"),
        ("--open --set security.certs=certs", "--open"),
        ("--port 7000 --set network.port=7000 --set node.per_host=1", None),
        ("--network lo --set network.host=0.0.0.0", None),
    ],
)
def test_an_option_without_effect_does_not_stop_a_launch(
    arguments: str, ignored: str | None, run_cli: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", {name: v for name, v in os.environ.items() if not name.startswith("SLURM_")})
    with mock.patch("agi.core.dht.cli.commands.launch._run") as run:
        done = run_cli("launch", *arguments.split())
    assert done.code == 0, done.err
    assert run.called, done.err
    assert re.findall("warning: (.*) has no effect", done.err) == ([ignored] if ignored else [])


def test_invalid_arguments_are_refused_before_a_node_starts(run_cli: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", {name: v for name, v in os.environ.items() if not name.startswith("SLURM_")})
    for arguments, code, error in (
        (["no-such-program"], 127, "no-such-program: command not found"),
        (["--hosts", ""], 11, "--hosts must not be empty; is a shell variable unset?"),
        (["--network", "10.0/99"], 11, "--network must be an interface such as ib0"),
        (["--open", "--certs", "c"], 11, "--open cannot be combined with --certs"),
        (["--hosts", "n1", "--rsh", "no-such-shell", "--open"], 11, "cannot run no-such-shell to start the nodes"),
        (["--hosts", "n1", "--rsh", "'"], 11, "--rsh must be a command"),
        (["--wait", "nan"], 11, "--wait must be at least 0; got nan"),
        (["--set", "network.port=7000"], 11, "--set network.port cannot apply to all nodes: use --port"),
        (["--set", "node.weight"], 11, "--set must be KEY=VALUE; got 'node.weight'"),
        (["--set", "node.weight=-1"], 11, "command line: dht.node.weight must be"),
    ):
        refused = run_cli("launch", *arguments)
        assert refused.code == code, refused
        assert refused.err.startswith(f"error: {error}"), refused


@pytest.mark.heavy
@pytest.mark.parametrize("has_home", [True, False])
def test_hosts_without_a_node_get_the_identity_in_the_home_directory(helpers, tmp_path, has_home):
    home = tmp_path / "home"
    (home.mkdir if has_home else home.touch)()
    script = f"echo $AGI_DHT_IDENTITY; HOME={tmp_path} {shlex.join(helpers.command('put', 'k', 'v'))}"
    launched = start(helpers, tmp_path, "--max-hosts", "1", "--", "sh", "-c", script, HOME=str(home))
    out, err = launched.communicate(timeout=WAIT_S)
    assert launched.returncode == 0, err
    assert out.startswith(str(home)) == has_home, err
    assert ("hosts without a node cannot connect" in err) != has_home


@pytest.mark.heavy
def test_reusing_a_cluster_warns_of_variables_that_it_lacks(helpers: Any, tmp_path: Path) -> None:
    again = ("env", "DHT_STORAGE_WAL_SYNC=interval", *helpers.command("launch", "--name", "lab", "--", "true"))
    with start(helpers, tmp_path, "--name", "lab", "--", *again, HOME=str(tmp_path)) as first:
        notes = first.communicate(timeout=WAIT_S)[1]
    assert first.returncode == 0
    assert "reusing" in notes
    assert re.findall(r"(\S+) has no effect", notes) == ["DHT_STORAGE_WAL_SYNC"]


@pytest.mark.parametrize(("program", "code"), [((), 0), (("sleep", f"{NEVER_S:.0f}"), 128 + signal.SIGTERM)])
def test_a_launch_ends_with_its_slurm_job(helpers: Any, tmp_path: Path, program: tuple[str, ...], code: int) -> None:
    """Under `salloc`, Slurm signals only the nodes, because the launcher is outside the job."""
    srun = f'[ "$1" = --help ] && exit; echo $$ > pid; SLURM_PROCID=0 SLURM_LOCALID=0 exec {shlex.join(MEMBER)}'
    for name, script in {"srun": srun, "scontrol": "", "squeue": "echo 7 COMPLETING"}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o700)
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "HOME": str(tmp_path), "SLURM_JOB_ID": "7"}
    with start(helpers, tmp_path, "--open", *program, **variables) as launched:
        try:
            assert launched.stderr is not None
            assert "1 node serves in Slurm job 7" in launched.stderr.readline()
            step = int((tmp_path / "pid").read_text())
            os.killpg(step, signal.SIGTERM)
            assert launched.wait(HANG_S) == code
        finally:
            launched.terminate()
    with pytest.raises(ProcessLookupError):
        os.killpg(step, 0)


@pytest.mark.heavy
def test_a_launch_records_settings_but_no_passwords_from_its_environment(helpers: Any, tmp_path: Path) -> None:
    passwords = {"DHT_STORAGE_REDIS_URL": "redis://:hunter2@127.0.0.1:1", "DHT_DB_ENV_PASSWORD": "hunter2"}
    same = "DHT_NETWORK_TIMEOUT_MS=7000 DHT_STORAGE_WAL_SYNC= DHT_SERVICE_HOST=127.0.0.1"
    again = shlex.join(helpers.command("launch", "--name", "lab", "--", "true"))
    script = f"cat data/launch.json $(find . -name lab.json); {same} {again}"
    options = ("--name", "lab", "--path", "data", "--set", "network.timeout_ms=7000")
    with start(helpers, tmp_path, *options, "--", "sh", "-c", script, HOME=str(tmp_path), **passwords) as first:
        notices, notes = first.communicate(timeout=WAIT_S)
    assert first.returncode == 0
    assert "reusing" in notes
    assert notices.count('"connect"') == 2
    assert (notices.count("hunter2"), "hunter2" in notes, re.findall(r"(\S+) has no effect", notes)) == (0, False, [])

"""Commands act on what the user named: the right cluster and kind of input, and files as their owner left them."""

from __future__ import annotations

import gzip
import importlib
import json
import os
import shlex
import shutil
import stat
import subprocess
import sys
import tarfile
from pathlib import Path
from unittest import mock

import pytest

from agi.core.dht import SyncDHTClient, system
from agi.core.dht.errors import Unavailable
from agi.core.dht.security.dns_and_env_names import IDENTITY_VARIABLE

pytestmark = pytest.mark.posix


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def tree():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}


@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("delete --prefix io:a --prefix io:b", "--prefix may be given only once"),
        ("queue io --retry-dead --delete", "--retry-dead cannot be combined with --delete"),
        ("topology recover --lost a --lost b", "--lost may be given only once"),
        ("search io: --delete --where {} --where {}", "--where may be given only once"),
        ("load ''", "is a shell variable unset?"),
        ("dump io: --to ''", "is a shell variable unset?"),
        ("certs user ann --role reader --certs ''", "is a shell variable unset?"),
        (f"certs node n3 --host {'ü' * 70}", "is not a valid host name"),
    ],
)
def test_refused_command_reports_the_cause_and_creates_no_files(command, said, dht):
    done = dht(*shlex.split(command))
    assert done.code
    assert said in done.err
    assert not tree()


@pytest.mark.parametrize(
    ("command", "option"),
    [
        ("dump io:none --overwrite", "--overwrite"),
        ("load map.json --prefix io:first: --prefix io:last:", "--prefix"),
        ("load map.json --prefix io:map: --key-field id", "--key-field"),
        ("certs show --certs certs certs/admin.pem", "--certs"),
        ("bench --connect {connect} --storage memory --workload c --callers 1 --seconds 0.01 --keys 10", "--storage"),
        ("bench --workload batch_get --callers 4 --seconds 0.01 --keys 10", "--callers"),
    ],
)
def test_an_option_without_effect_causes_one_warning(command, option, dht, cluster):
    Path("map.json").write_text('{"name": 1}')
    assert dht("certs", "node", "n0").code == 0
    done = dht(*command.format(connect=cluster.connect).split())
    assert done.code == 0
    assert done.err.count("has no effect") == 1
    assert f"warning: {option} has no effect" in done.err


def test_a_later_setting_overrides_an_earlier_one(dht, cluster):
    assert dht("put", "io:later", "v", "--connect", "no:port", "--connect", cluster.connect).code == 0


def test_a_subcommand_uses_the_options_of_its_group(dht):
    done = dht("topology", "--connect", "no:port", "recover", "--lost", "n0")
    assert done.code
    assert "no:port" in done.err


BENCH = "bench", "--workload", "a,cas", "--callers", "1", "--seconds", "0.01", "--keys", "10"


def test_bench_leaves_existing_keys_unchanged(dht):
    for key in ("bench:00000007", "bench-cas:00000000"):
        dht("put", key, "mine")
    before = dht("scan", "bench", "--json").lines
    done = dht(*BENCH)
    assert done.code == 0
    assert "measuring the running cluster" in done.err
    assert dht("scan", "bench", "--json").lines == before
    assert len(before) == 2
    assert dht("delete", "bench:00000007", "bench-cas:00000000").code == 0  # Other tests share the cluster.


@pytest.mark.heavy
def test_bench_starts_the_nodes_that_it_was_asked_for(run_cli, monkeypatch):
    monkeypatch.setenv("AGI_DHT_CONNECT", "no:port")
    monkeypatch.setenv(IDENTITY_VARIABLE, "of-another-cluster.pem")
    done = run_cli(*BENCH, "--storage", "memory", "--nodes", "1", "--json")
    assert done.code == 0
    assert [list(row["nodes"]) for row in done.json] == [["n0"]] * 2


@pytest.mark.parametrize(
    ("arguments", "environment", "outcome"),
    [
        ("--storage memory --path data", {}, "warned"),
        ("--storage memory --set storage.path=data", {}, "warned"),
        ("--path data", {"DHT_STORAGE_BACKEND": "memory"}, "warned"),
        ("--leave-timeout 5", {}, "warned"),
        ("--config disk.yaml --storage memory", {}, "started"),
        ("--storage memory", {"DHT_STORAGE_PATH": "data"}, "started"),
        ("--config both.yaml", {}, "started"),
        ("--storage memory --path data --set audit.level=all", {}, "started"),
        ("--node-id a --set node.id=b", {}, "warned"),
        ("--set storage.redis_url=redis://127.0.0.1:1", {}, "warned"),
    ],
)
def test_serve_never_ignores_an_option_silently(arguments, environment, outcome, run_cli):
    Path("both.yaml").write_text("dht:\n  storage:\n    backend: memory\n    path: data\n")
    Path("disk.yaml").write_text("dht:\n  storage:\n    backend: rocksdb\n    path: data\n")
    process = ("configure", "log_level", "faulthandler", "keep_freed_memory", "return_freed_memory_if_short", "_log")
    with (
        mock.patch.dict(os.environ, environment),
        mock.patch.multiple("agi.core.dht.server", run_node=mock.DEFAULT, **dict.fromkeys(process, mock.DEFAULT)) as of,
    ):
        done = run_cli("serve", *arguments.split())
    assert (done.code, of["run_node"].call_count, of["_log"].warning.call_count) == (0, 1, outcome == "warned")


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    """A directory with one of each kind of input."""
    root = tmp_path_factory.mktemp("kinds")
    with SyncDHTClient.open(root / "outer/data") as client:
        client.put("io:stored", b"v")
        name = client.snapshot(max_pause=5)["name"]
        (root / "backups").mkdir()
        client.snapshot(root / "backups/one", max_pause=5)
    (root / "snapshot").symlink_to(root / "outer/data/snapshots" / name)
    (root / "manifest").symlink_to(next(root.glob("backups/one/snapshots/*.json")))
    shutil.copytree(root / "outer/data", root / "launched/dht-0")
    with tarfile.open(root / "backup.tgz", "w:gz") as archive:
        archive.add(root / "backups/one", "one")
    (root / "dump.jsonl").write_text('{"key": "k", "value": "v"}\n')
    (root / "dumped").mkdir()
    (root / "dumped/CURRENT").write_text("a key like any other")
    (root / "dumped/SNAPSHOTS").write_text("")
    return root


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("command", "kind", "advice"),
    [
        ("load", "backups/one", "`agi-dht restore "),
        ("load", "backups", "`agi-dht restore "),
        ("load", "backups/one/files", "`agi-dht restore "),
        ("load", "manifest", "`agi-dht restore "),
        ("load", "backup.tgz", "`agi-dht restore`"),
        ("load", "snapshot", "`agi-dht snapshot --copy "),
        ("load", "outer/data/snapshots", "`agi-dht snapshot --copy "),
        ("load", "outer/data", "`agi-dht serve --path "),
        ("load", "outer", "`agi-dht serve --path "),
        ("load", "launched", "`agi-dht launch --path "),
        *(
            (command, kind, advice)
            for command in ("restore", "verify-backup")
            for kind, advice in {
                "dump.jsonl": "`agi-dht load ",
                "dumped": "`agi-dht load ",
                "backups": "backups/one is one",
                "manifest": "`agi-dht restore ",
                "snapshot": "`agi-dht snapshot --copy ",
            }.items()
        ),
        ("verify-backup", "outer/data", "`agi-dht serve --path "),
        ("restore-folder", "dump.jsonl", "`agi-dht load "),
        ("restore-folder", "backups", "no cluster data"),
        ("dump --overwrite --to", "outer/data", "is a data directory"),
    ],
)
def test_the_wrong_kind_of_input_is_refused_with_the_right_command(command, kind, advice, stored, run_cli, monkeypatch):
    monkeypatch.setenv("AGI_DHT_CONNECT", "./new")
    done = run_cli(*command.split(), str(stored / kind))
    assert done.code
    assert advice in done.err
    assert not tree()


@pytest.mark.heavy
def test_files_that_only_resemble_a_store_or_are_selected_are_loaded(stored, dht):
    assert dht("load", str(stored / "dumped"), "--prefix", "io:like:", "--json").json["loaded"] == 2
    assert dht("load", str(stored), "--prefix", "io:glob:", "--glob", "*.jsonl", "--json").json["loaded"] == 1


@pytest.mark.heavy
def test_a_directory_with_a_backup_among_its_files_is_loaded_with_a_warning(stored, dht):
    shutil.copytree(stored / "backups", "project")
    Path("project/notes.txt").write_text("mine")
    done = dht("load", "project", "--prefix", "io:project:")
    assert done.code == 0
    assert "project/one is a backup" in done.err
    assert dht("get", "io:project:notes.txt").text == "mine"


WRITERS = {
    "get io:out/file --out {}": "out/file",
    "get io:out/file --fence io:1 --out {}": "out/file",
    "dump io:out/ --to {}": "out/file",
    "dump io:out/ --to out --overwrite": "out/file",
    "key-file {} --rotate": "out/key",
    "certs user ann --role reader --certs out": "out/ann.pem",
    "certs node n3 --certs out": "out/n3.pem",
    "certs rotate --certs out": "out/ca.crt",
    "certs rotate --certs out --json": "out/ca.key",
}
"""Each command that replaces a file, and that file."""


@pytest.mark.parametrize("linked", [False, True])
@pytest.mark.parametrize(("command", "name"), WRITERS.items())
def test_a_replaced_file_keeps_its_mode_and_owner(command, name, linked, dht):
    dht("put", "io:out/file", "secret")
    path = real = Path(name)
    system.make_private_directory(path.parent)
    if command.startswith("certs"):
        assert dht(*command.split(), *["--days", "1"] * name.endswith(".pem")).code == 0
        if name == "out/ca.crt":
            assert dht(*command.split()).code == 0
            command += " --drop-old"
    elif command.startswith("key-file"):
        dht("key-file", name)
    else:
        path.write_text("old")
    if linked:
        real = path.rename("out/real")
        path.symlink_to("real")
    real.chmod(0o400 if name.endswith("key") else 0o640)
    if os.geteuid() == 0:
        os.chown(real, 12345, 54321)
    before = real.stat()
    old = real.read_bytes()
    assert dht(*command.format(name).split()).code == 0
    after = real.stat()
    assert (after.st_mode, after.st_uid, after.st_gid) == (before.st_mode, before.st_uid, before.st_gid)
    if "--overwrite" not in command or not linked:  # A dump into a directory follows no symlink.
        assert real.read_bytes() != old
        assert path.is_symlink() == linked


@pytest.mark.parametrize("command", [command for command in WRITERS if "io:" in command])
def test_a_file_whose_owner_cannot_be_copied_is_overwritten_in_place(command, dht, monkeypatch):
    dht("put", "io:out/file", "secret")
    path = Path("out/file")
    path.parent.mkdir()
    path.write_text("old" * 100)
    inode = path.stat().st_ino
    monkeypatch.setattr(system, "copy_access", mock.Mock(side_effect=PermissionError))
    assert dht(*command.format(path).split()).code == 0
    assert path.stat().st_ino == inode
    assert "secret" in path.read_text()
    assert "old" not in path.read_text()
    assert [*path.parent.iterdir()] == [path]


def test_an_identity_whose_owner_cannot_be_copied_is_renewed_in_place(run_cli, monkeypatch):
    issue = ("certs", "user", "app", "--role", "writer", "--certs", "certs")
    assert run_cli(*issue).code == 0
    path = Path("certs/app.pem")
    inode = path.stat().st_ino
    old = path.read_bytes()
    files = set(tree())
    monkeypatch.setattr(system, "copy_access", mock.Mock(side_effect=PermissionError))
    assert run_cli(*issue).code == 0
    assert path.stat().st_ino == inode
    assert path.read_bytes() != old
    assert set(tree()) == files


@pytest.mark.parametrize(("name", "decode"), [("pipe.json", json.loads), ("pipe.jsonl.gz", gzip.decompress)])
def test_a_failed_dump_into_a_pipe_does_not_look_complete(name, decode, dht, monkeypatch):
    dump = importlib.import_module("agi.core.dht.cli.commands.dump")
    values = dump._values

    def interrupted(*arguments):
        yield from values(*arguments)
        raise Unavailable("the node has stopped")

    dht("put", "io:out/file", "secret")
    monkeypatch.setattr(dump, "_values", interrupted)
    os.mkfifo(name)
    reader = os.open(name, os.O_RDONLY | os.O_NONBLOCK)
    try:
        assert dht("dump", "io:out/", "--to", name).code == Unavailable.exit_code
        with pytest.raises((json.JSONDecodeError, EOFError)):
            decode(os.read(reader, 4096))
    finally:
        os.close(reader)


STREAMS = {"get io:out/file --out": b"secret", "dump io:out/ --to": b'{"key":"io:out/file","value":"secret"}\n'}


@pytest.mark.parametrize("command", [*STREAMS, "key-file"])
def test_an_output_may_be_a_fifo_or_an_inherited_descriptor(command, dht):
    dht("put", "io:out/file", "secret")
    expected = STREAMS.get(command, b"# Encryption keys")
    os.mkfifo("fifo")
    reader = os.open("fifo", os.O_RDONLY | os.O_NONBLOCK)
    try:
        assert dht(*command.split(), "fifo").code == 0
        assert os.read(reader, 4096).startswith(expected)
        assert stat.S_ISFIFO(Path("fifo").stat().st_mode)
    finally:
        os.close(reader)
    with Path("log").open("ab", buffering=0) as log:
        log.write(b"kept ")
        assert dht(*command.split(), f"/dev/fd/{log.fileno()}").code == 0
    assert Path("log").read_bytes().startswith(b"kept " + expected)


@pytest.mark.parametrize("name", ["-", "/dev/stdout", "link"])
@pytest.mark.parametrize(("command", "expected"), STREAMS.items())
def test_stdout_gets_only_the_content(command, expected, name, dht):
    dht("put", "io:out/file", "secret")
    Path("link").symlink_to("/dev/stdout")
    assert dht(*command.split(), name)[:2] == (0, expected)


@pytest.mark.parametrize("command", ["user admin --role reader", "node n_3", "node n_3 --host a --cluster other"])
def test_reissuing_an_identity_with_other_contents_warns(command, run_cli):
    for _ in range(2):
        done = run_cli("certs", "node", "n_3", "--host", "a")
        assert done.code == 0
        assert "warning" not in done.err
    before = tree()
    done = run_cli("certs", *command.split())
    assert done.code == 0
    assert "warning: replacing" in done.err
    assert tree() != before


@pytest.mark.parametrize(
    "command", ["node admin", "user n_3 --role reader", "node n/3 --host a", "user foreign --role reader"]
)
def test_the_file_of_another_identity_is_replaced_only_with_overwrite(command, run_cli):
    assert run_cli("certs", "node", "n_3", "--host", "a").code == 0
    Path("certs/foreign.pem").write_text("the key of another system")
    before = tree()
    done = run_cli("certs", *command.split())
    assert done.code == 10
    assert "--overwrite" in done.err
    assert tree() == before
    assert run_cli("certs", *command.split(), "--overwrite").code == 0
    assert tree() != before


def test_concurrently_created_key_file_is_not_replaced(run_cli, monkeypatch):
    monkeypatch.setattr(system, "sync_file", lambda descriptor: Path("node.key").write_text("the other key"))
    assert run_cli("key-file", "node.key").code == 31
    assert tree().keys() == {Path(".gitignore"), Path("node.key")}
    assert Path("node.key").read_bytes() == b"the other key"


def test_a_new_ca_replaces_no_identity(run_cli):
    Path("certs").mkdir()
    Path("certs/admin.pem").write_text("a copy from the cluster")
    before = tree()
    done = run_cli("certs", "user", "ann", "--role", "reader")
    assert done.code == 11
    assert "admin.pem" in done.err
    assert tree() == before


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        "bench --nodes 1 --storage memory --workload c --callers 1 --keys 10 --batch 10 --seconds 0.1 {certs}",
        "launch --set network.host=127.0.0.1 --set cluster.name=dht {certs} -- true",
    ],
    ids=["bench", "launch"],
)
def test_a_command_that_starts_nodes_with_certificates_uses_the_identity(command, run_cli, tmp_path):
    assert run_cli("certs", "user", "me", "--role", "admin", "--certs", "certs").code == 0
    words = command.format(certs=f"--set security.certs={tmp_path}/certs").split()
    homes = dict.fromkeys(("HOME", "XDG_RUNTIME_DIR"), str(tmp_path))
    program = [sys.executable, "-m", "agi.core.dht.cli", "--identity", tmp_path / "certs/me.pem", *words]
    done = subprocess.run(program, env=os.environ | homes, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    assert "--identity" not in done.stderr, done.stderr


@pytest.mark.parametrize("store", ["./state", "./sub/state"])
def test_load_leaves_out_the_store_that_it_writes_to(store, run_cli):
    Path("sub").mkdir()
    Path("sub/a.txt").write_text("text")
    for _ in ("creates the store", "finds it"):
        done = run_cli("load", ".", "--connect", store, "--json")
        assert (done.code, done.json["loaded"], done.json["skipped"]) == (0, 1, [])
        assert "warning" not in done.err

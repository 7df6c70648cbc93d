"""What a command writes belongs to its user alone, and git ignores the keys among it."""

import os
import shutil
import stat
import subprocess

import pytest

from agi.core.dht import SyncDHTClient
from agi.core.dht.local import LocalCluster
from agi.core.dht.security.files import rewrite_file, write_file
from agi.core.dht.storage.files import make_data_directory

pytestmark = pytest.mark.posix


@pytest.fixture(autouse=True)
def usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


def directory_with(mode, path):
    path.mkdir()
    path.chmod(mode)
    return path


@pytest.mark.parametrize(
    ("before", "after"),
    [(0o755, 0o700), (0o750, 0o700), (0o711, 0o700), (0o775, 0o770), (0o777, 0o770), (0o2755, 0o2750),
     (0o2770, 0o2770), (0o700, 0o700)],
)  # fmt: skip
def test_a_data_directory_stays_open_only_to_a_group_that_shares_it(tmp_path, before, after):
    notice = make_data_directory(directory_with(before, tmp_path / "data"))
    assert mode_of(tmp_path / "data") == after
    assert notice.startswith("closed") == (before != after)


def test_a_directory_like_tmp_is_not_taken_from_the_other_users(tmp_path):
    assert "cannot be closed" in make_data_directory(directory_with(0o1777, tmp_path / "tmp"))
    assert mode_of(tmp_path / "tmp") == 0o1777


@pytest.mark.heavy
async def test_a_node_creates_or_closes_its_directory(tmp_path):
    directory_with(0o755, tmp_path / "n0")
    directory_with(0o1777, tmp_path / "n1")
    async with LocalCluster(3, tmp_path, storage="rocksdb") as cluster:
        assert [mode_of(tmp_path / f"n{i}") for i in range(3)] == [0o700, 0o1777, 0o700]
        assert {mode_of(path) & 0o077 for path in (tmp_path / "n1").glob("*.log")} == {0}
        assert ["directory_was_open" in cluster.log(i).read_text() for i in range(3)] == [True, True, False]
        assert mode_of(cluster.log(0)) == 0o600


@pytest.mark.heavy
def test_a_published_store_stays_readable_and_its_copies_are_private(run_cli, tmp_path):
    store = directory_with(0o755, tmp_path / "store")
    for name in ("existing", "restored"):
        directory_with(0o755, tmp_path / name)
    with SyncDHTClient.open(store) as client:
        client.put("a/b", b"secret")
    store.chmod(0o755)
    with SyncDHTClient.open(store) as client:
        client.snapshot()
        client.snapshot(tmp_path / "backup")
        for name in ("dump.jsonl", "new", "existing"):
            assert run_cli("dump", "--to", str(tmp_path / name), "--connect", str(store)).code == 0
    assert run_cli("restore", str(tmp_path / "backup"), "--into", str(tmp_path / "restored")).code == 0
    assert (mode_of(store), mode_of(store / "CURRENT")) == (0o755, 0o644)
    private = [
        "dump.jsonl",
        "new",
        "existing/a",
        "existing/a/b",
        "backup",
        "restored",
        "store/snapshots",
        "store/dht.log",
    ]
    assert [name for name in private if mode_of(tmp_path / name) & 0o077] == []


@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
def test_git_stages_no_key(run_cli, tmp_path):
    (tmp_path / ".gitignore").write_text("*.log")
    (tmp_path / "certs").mkdir()
    for name in ("app.log", "app.py", "ab.key", "certs/node.key"):
        (tmp_path / name).touch()
    for name in ("node.key", "#1.key", "!.key", "a[b].key", "a*.key", "space ", "back\\slash", "two\nlines"):
        assert run_cli("key-file", str(tmp_path / name)).code == 0
    assert run_cli("key-file", str(tmp_path / "node.key"), "--rotate").code == 0
    write_file(tmp_path / "certs" / "admin.pem", b"key", 0o600)
    rewrite_file(tmp_path / "certs" / "ann.pem", b"key", 0o600)
    write_file(tmp_path / "certs" / "ca.crt", b"public", 0o644)

    script = "git init -q . && git add . && git ls-files"
    staged = subprocess.run(script, shell=True, cwd=tmp_path, check=True, capture_output=True, text=True).stdout.split()
    assert staged == [".gitignore", "ab.key", "app.py", "certs/.gitignore", "certs/ca.crt", "certs/node.key"]
    assert (tmp_path / ".gitignore").read_text().count("/node.key") == 1

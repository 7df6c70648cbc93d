"""Every writer of a user's file makes its content durable before its name, and its name before it returns."""

import os
import stat

import pytest

from agi.core.dht import system
from agi.core.dht.cli.transfer import files
from agi.core.dht.runtime import atomic_file
from agi.core.dht.security.files import rewrite_file, write_file
from agi.core.dht.storage.key_file import new_key, write_keys

pytestmark = [pytest.mark.posix, pytest.mark.real_time]


def dump(path):
    with files.replacing(path, files.PRIVATE) as file:
        file.write(b"new")


WRITERS = {
    "dump": dump,
    "key file": lambda path: write_keys(path, [new_key()]),
    "certificate": lambda path: write_file(path, b"new", 0o600),
    "identity": lambda path: rewrite_file(path, b"new", 0o600),
}


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("writer", WRITERS)
def test_the_content_is_synced_before_the_rename_and_the_directory_after_it(tmp_path, monkeypatch, writer, exists):
    path = tmp_path / "file"
    if exists:
        path.touch(0o600)
    syncs = []

    def record(descriptor):
        is_in_place = path.exists() and path.stat().st_size > 0
        syncs.append((os.fstat(descriptor).st_ino, os.fstat(descriptor).st_size, is_in_place))

    monkeypatch.setattr(system, "sync_file", record)
    WRITERS[writer](path)
    file, directory = path.stat(), tmp_path.stat()
    assert syncs == [(file.st_ino, file.st_size, False), (directory.st_ino, directory.st_size, True)]
    assert stat.S_IMODE(file.st_mode) == 0o600
    assert {each.name for each in tmp_path.iterdir()} <= {"file", ".gitignore"}


def test_a_dump_into_a_directory_syncs_every_file_and_directory(tmp_path, monkeypatch):
    synced = set()
    monkeypatch.setattr(system, "sync_file", lambda descriptor: synced.add(os.fstat(descriptor).st_ino))
    writer = files.DirectoryWriter(tmp_path / "new" / "dump", overwrite=False)
    for number in range(100):
        writer.write(f"{number // 30}/deeper/{number}", b"value")
    writer.finish()
    writer.close()
    assert synced >= {each.stat().st_ino for each in (tmp_path, *tmp_path.rglob("*"))}


def test_an_error_or_an_exclusive_write_leaves_the_old_file(tmp_path):
    path = tmp_path / "file"
    path.write_bytes(b"old")
    with pytest.raises(KeyError), atomic_file.replacing(path, 0o600):
        raise KeyError
    with pytest.raises(FileExistsError), atomic_file.replacing(path, 0o600, exclusive=True) as file:
        file.write(b"new")
    assert [(each.name, each.read_bytes()) for each in tmp_path.iterdir()] == [("file", b"old")]

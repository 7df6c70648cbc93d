"""Import and export never read or write outside the directory, whatever the keys and file names."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agi.core.dht import system
from agi.core.dht.cli.transfer import files
from agi.core.dht.cli.transfer.files import SYNCS_AT_ONCE, DirectoryWriter, UnusablePath
from agi.core.dht.errors import InvalidRequest


def _tree(folder: Path) -> dict[str, bytes]:
    found = [path for path in folder.rglob("*") if path.is_file() and not path.is_symlink()]
    return {str(path.relative_to(folder)): path.read_bytes() for path in found}


def _open_files() -> int:
    return len(list(Path("/dev/fd").iterdir()))


names = st.lists(st.sampled_from(["a", "b", ".", "..", "/", "é", "\0", "~", "\n", "\\", "x" * 90]), max_size=8)


@settings(max_examples=200)
@given(keys=st.lists(names.map("".join), max_size=12))
def test_key_is_exported_to_its_own_file_or_refused_without_side_effects(keys: list[str]) -> None:
    with TemporaryDirectory() as around:
        folder = Path(around, "in", "folder")
        with contextlib.closing(DirectoryWriter(folder, overwrite=False)) as writer:
            written: dict[str, bytes] = {}
            for number, key in enumerate(keys):
                try:
                    writer.write(key, b"%d" % number)
                except UnusablePath:
                    continue
                written[key] = b"%d" % number
        found = {each.name: each.path.read_bytes() for each in files.walk(folder)}
        assert found == written
        assert _tree(Path(around)) == {f"in/folder/{name}": value for name, value in written.items()}
        plain = [key for key in keys if key and set(key) <= {"a", "b", "é"}]
        assert set(written) >= {key for key in plain if not any(other.startswith(f"{key}/") for other in keys)}


@pytest.mark.parametrize(
    ("name", "why"),
    [
        ("", "the key is empty"),
        ("/etc/passwd", "the key has an empty path segment"),
        ("a//b", "the key has an empty path segment"),
        ("a/", "the key has an empty path segment"),
        ("../up", "the key has the path segment . or .."),
        ("a/../../up", "the key has the path segment . or .."),
        ("./a", "the key has the path segment . or .."),
        ("..", "the key has the path segment . or .."),
        ("a\0b", "the key contains a NUL character"),
        ("n" * 256, "too long for this file system"),
        ("d/" + "é" * 128, "too long for this file system"),
        ("file/below", "is a file or a symlink"),
        ("file/below/that", "is a file or a symlink"),
        ("folder", "already exists"),
        ("file", "already exists"),
    ],
)
def test_unusable_paths_are_refused_with_a_reason(tmp_path: Path, name: str, why: str) -> None:
    folder = tmp_path / "out"
    with contextlib.closing(DirectoryWriter(folder, overwrite=False)) as writer:
        writer.write("file", b"1")
        writer.write("folder/file", b"2")
        with pytest.raises(UnusablePath, match=why):
            writer.write(name, b"x")
        writer.write("folder/next", b"3")
    assert _tree(tmp_path) == {"out/file": b"1", "out/folder/file": b"2", "out/folder/next": b"3"}


def test_links_in_the_directory_are_not_followed(tmp_path: Path) -> None:
    folder = tmp_path / "out"
    outside = tmp_path / "outside"
    folder.mkdir()
    outside.mkdir()
    (outside / "precious").write_bytes(b"1")
    (folder / "way").symlink_to(outside)
    (folder / "file").symlink_to(outside / "precious")
    (folder / "old").write_bytes(b"old")
    with pytest.raises(InvalidRequest, match="not empty"):
        DirectoryWriter(folder, overwrite=False)
    with contextlib.closing(DirectoryWriter(folder, overwrite=True)) as writer:
        with pytest.raises(UnusablePath, match="a file or a symlink"):
            writer.write("way/precious", b"x")
        writer.write("file", b"2")  # The file replaces the symlink itself.
        writer.write("old", b"3")
        with pytest.raises(UnusablePath):
            writer.write("old/deep", b"x")
    assert _tree(outside) == {"precious": b"1"}
    assert _tree(folder) == {"file": b"2", "old": b"3"}
    with pytest.raises(InvalidRequest, match=r"old: File exists|old: Not a directory"):
        DirectoryWriter(folder / "old", overwrite=True)


@pytest.mark.parametrize("overwrite", [False, True])
@pytest.mark.parametrize("names", [("Readme", "readme"), ("Docs/a", "docs/b"), ("x/Docs/a", "x/docs/a")])
def test_keys_that_differ_only_in_case_never_share_a_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, names: tuple[str, str], overwrite: bool
) -> None:
    def folded(call: Callable[..., object], *arguments: object, **options: object) -> object:
        return call(*(each.lower() if isinstance(each, str) else each for each in arguments), **options)

    with contextlib.closing(DirectoryWriter(tmp_path, overwrite=overwrite)) as writer, monkeypatch.context() as patch:
        for call in ("open", "mkdir", "stat", "rename"):
            patch.setattr(os, call, partial(folded, getattr(os, call)))
        writer.write(names[0], b"first")
        with pytest.raises(UnusablePath):
            writer.write(names[1], b"second")
    assert _tree(tmp_path) == {names[0].lower(): b"first"}


@pytest.mark.linux
def test_disk_error_is_raised_and_leaves_no_partial_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    writer = DirectoryWriter(tmp_path / "out", overwrite=False)
    real = os.open

    def full(path: str, *args: int, **kwargs: int) -> int:
        number = real(path, *args, **kwargs)
        if path == "full":
            os.close(number)
            return real("/dev/full", os.O_WRONLY)
        return number

    monkeypatch.setattr(os, "open", full)
    with contextlib.closing(writer), pytest.raises(OSError, match="No space left"):
        writer.write("full", b"x")
    assert _tree(tmp_path) == {}


def _full(monkeypatch: pytest.MonkeyPatch) -> None:
    real = os.open

    def opened(path: str, flags: int, *args: int, **kwargs: int) -> int:
        number = real(path, flags, *args, **kwargs)
        if flags & os.O_CREAT:
            os.dup2(real("/dev/full", os.O_WRONLY), number)
        return number

    monkeypatch.setattr(os, "open", opened)


def _interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    def sync(_: int) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(system, "sync_file", sync)


@pytest.mark.parametrize(
    ("fail", "error"), [pytest.param(_full, OSError, marks=pytest.mark.linux), (_interrupted, KeyboardInterrupt)]
)
def test_the_old_file_stays_until_its_replacement_is_synced(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    fail: Callable[[pytest.MonkeyPatch], None],
    error: type[BaseException],
) -> None:
    name = "n" * 255
    (tmp_path / name).write_bytes(b"old")
    with contextlib.closing(DirectoryWriter(tmp_path, overwrite=True)) as writer:
        with monkeypatch.context() as patched:
            fail(patched)
            with pytest.raises(error):
                writer.write(name, b"new")
        assert _tree(tmp_path) == {name: b"old"}
        writer.write(name, b"new")
        assert _tree(tmp_path) == {name: b"new"}
        (tmp_path / "folder").mkdir()
        with pytest.raises(UnusablePath, match="already exists"):
            writer.write("folder", b"x")
    assert _tree(tmp_path) == {name: b"new"}


@pytest.mark.fresh_interpreter
def test_export_closes_directories_that_it_has_finished(tmp_path: Path) -> None:
    before = _open_files()
    with contextlib.closing(DirectoryWriter(tmp_path / "out", overwrite=False)) as writer:
        for i in range(300):
            writer.write(f"d{i}/e/f", b"")
        assert _open_files() <= before + 3 + SYNCS_AT_ONCE
        deep = "/".join("d" * 400)
        writer.write(deep, b"")
    assert _open_files() == before
    (tmp_path / "out" / deep).unlink()  # pytest would need an open file for each level to delete this.
    os.removedirs((tmp_path / "out" / deep).parent)


def test_walk_yields_files_in_order_and_reports_skipped_entries(tmp_path: Path) -> None:
    root = tmp_path / "root"
    outside = tmp_path / "outside"
    (root / "b" / "deep").mkdir(parents=True)
    outside.mkdir()
    (outside / "secret").write_bytes(b"s")
    for name in ("a.txt", "b/deep/c.txt", "b/x.bin", "c"):
        (root / name).write_bytes(name.encode())
    (root / "l-dir").symlink_to(root / "b")
    (root / "l-in").symlink_to("b/x.bin")
    (root / "l-out").symlink_to(outside / "secret")
    (root / "l-up").symlink_to("../outside/secret")
    (root / "l-gone").symlink_to("nowhere")
    (root / "l-loop").symlink_to("l-loop")
    os.mkfifo(root / "pipe")
    (root / ".agi-dht-0f").write_bytes(b"half")
    found = list(files.walk(root))
    assert [each.name for each in found] == [
        ".agi-dht-0f", "a.txt", "b/deep/c.txt", "b/x.bin", "c",
        "l-dir", "l-gone", "l-in", "l-loop", "l-out", "l-up", "pipe",
    ]  # fmt: skip
    skipped = {each.name: each.skipped for each in found if each.skipped}
    assert set(skipped) == {".agi-dht-0f", "l-dir", "l-gone", "l-loop", "l-out", "l-up", "pipe"}
    assert skipped["l-out"] == skipped["l-up"] == "a symlink that leads outside the directory"
    read = {each.name: b"".join(files.read_blocks(each.path, 100)) for each in found if not each.skipped}
    assert read == {
        "a.txt": b"a.txt",
        "b/deep/c.txt": b"b/deep/c.txt",
        "b/x.bin": b"b/x.bin",
        "c": b"c",
        "l-in": b"b/x.bin",
    }
    assert [each.name for each in files.walk(root, "*.txt")] == ["a.txt", "b/deep/c.txt"]
    assert [each.name for each in files.walk(root, "b/*")] == ["b/deep/c.txt", "b/x.bin"]
    link = tmp_path / "to-root"
    link.symlink_to(root)
    assert [each.name for each in files.walk(link)] == [each.name for each in found]
    with pytest.raises(InvalidRequest, match="nowhere: No such file"):
        list(files.walk(tmp_path / "nowhere"))


def test_an_unreadable_directory_has_its_own_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "closed").mkdir()
    (tmp_path / "open").write_bytes(b"")
    real = os.scandir

    def denied(path: str) -> object:
        if str(path).endswith("closed"):
            raise PermissionError(13, "Permission denied")
        return real(path)

    monkeypatch.setattr(os, "scandir", denied)
    found = list(files.walk(tmp_path))
    assert [(each.name, each.error) for each in found] == [("closed", "Permission denied"), ("open", "")]


def test_reading_is_bounded_and_replacing_is_all_or_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    big = tmp_path / "big"
    with big.open("wb") as file:
        file.truncate((8 << 20) + 1)
    assert [len(block) for block in files.read_blocks(big, 8 << 20)] == [8 << 20, 1]
    with pytest.raises(InvalidRequest, match="Is a directory"):
        next(files.read_blocks(tmp_path, 1))
    target = tmp_path / "target"
    target.write_bytes(b"old")
    with pytest.raises(RuntimeError), files.replacing(target) as file:
        file.write(b"half")
        raise RuntimeError
    assert _tree(tmp_path).keys() == {"big", "target"}
    assert target.read_bytes() == b"old"
    with monkeypatch.context() as patched:
        _interrupted(patched)
        with pytest.raises(KeyboardInterrupt), files.replacing(target) as file:
            file.write(b"new")
    assert _tree(tmp_path).keys() == {"big", "target"}
    assert target.read_bytes() == b"old"


@pytest.mark.linux
def test_a_device_is_written_in_place() -> None:
    with pytest.raises(OSError, match="No space left"), files.replacing(Path("/dev/full")) as file:
        file.write(b"x")

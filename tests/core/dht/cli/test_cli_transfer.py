"""load and dump: round trips through directories and JSON lines, and the reports of skipped keys."""

from __future__ import annotations

import base64
import gzip
import io
import json
import os
import random
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.core.dht.contract.storage_harness import redis_server

from agi.core.dht import BatchError, SyncDHTClient, Unavailable
from agi.core.dht.cli.commands import dump as dump_command
from agi.core.dht.cli.commands import load
from agi.core.dht.cli.output import keys_text
from agi.core.dht.cli.progress import ProgressBar
from agi.core.dht.cli.transfer import formats
from agi.core.dht.client.api.multi_key import stored_values
from agi.core.dht.client.sync.bridge import runner_of, unwrap
from agi.core.dht.cognitive import SyncSessions
from agi.core.dht.parts import journals
from agi.core.dht.redis.model.values import Scores, name_of, prefix_of
from agi.core.dht.redis.model.values import load as from_redis_value
from lab.chunked import put_chunked


def _tree(folder: Path) -> dict[str, bytes]:
    found = [path for path in folder.rglob("*") if path.is_file() and not path.is_symlink()]
    return {str(path.relative_to(folder)): path.read_bytes() for path in found}


@pytest.fixture
def puts(monkeypatch: pytest.MonkeyPatch) -> list[tuple[list[str], int, float | None]]:
    """Lists every put_many: its keys, bytes and time to live."""
    seen: list[tuple[list[str], int, float | None]] = []
    real = SyncDHTClient.put_many

    def put_many(self: SyncDHTClient, items: dict[str, bytes], *, ttl_seconds: float | None = None) -> dict[str, int]:
        seen.append((list(items), sum(map(len, items.values())), ttl_seconds))
        return real(self, items, ttl_seconds=ttl_seconds)

    monkeypatch.setattr(SyncDHTClient, "put_many", put_many)
    return seen


@pytest.fixture
def files(tmp_path: Path) -> Path:
    """Creates a directory with all kinds of files and names."""
    folder = tmp_path / "files"
    for name, value in {
        "a.txt": b"text\n",
        "sub/raw": bytes(range(256)),
        "sub/deep/empty": b"",
        "sub.txt": b"sorts before sub/",
        "with space é\n'\"": b"v",
        ".hidden": b"h",
        "%41": b"no escape",
    }.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(value)
    return folder


def test_a_directory_survives_a_round_trip(dht: Any, files: Path, tmp_path: Path) -> None:
    went = dht("load", str(files), "--prefix", "t:f/")
    assert went == (0, b"loaded 7 keys, 289 B\n", "")
    assert dht("get", "t:f/sub/raw").out == bytes(range(256))
    assert dht("get", "t:f/sub/deep/empty").out == b""
    out = tmp_path / "out"
    assert dht("dump", "t:f/", "--to", str(out)) == (0, b"dumped 7 keys, 289 B\n", "")
    assert _tree(out) == _tree(files)
    assert dht("dump", "t:f/", "--to", str(tmp_path / "json"), "--json").json == {
        "dumped": 7, "bytes": 289, "locks": 0, "refused": 0, "refused_keys": [], "incomplete_keys": [],
        "consistent": True, "dropped_ttls": 0,
    }  # fmt: skip
    whole = dht("dump", "t:f/")
    assert whole.code == 0
    assert whole.err == "dumped 7 keys, 289 B\n"
    again = dht("load", "-", "--prefix", "t:copy/", stdin=whole.out)
    assert again.code == 0
    copied = [{**line, "key": line["key"].removeprefix("t:copy/")} for line in dht("dump", "t:copy/").lines]
    assert copied == whole.lines
    assert [line["key"] for line in copied] == sorted(f"t:f/{name}" for name in _tree(files))
    assert dht("dump", "t:copy/t:f/", "--to", str(tmp_path / "third")).code == 0
    assert _tree(tmp_path / "third") == _tree(files)


def test_special_files_in_a_directory_are_reported(
    dht: Any, files: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    outside = tmp_path / "outside"
    outside.write_bytes(b"secret")
    (files / "out").symlink_to(outside)
    (files / "in").symlink_to("a.txt")
    os.mkfifo(files / "pipe")
    (files / "bad\udcff").write_bytes(b"")
    (files / "closed").write_bytes(b"")
    real = os.open

    def denied(path: Any, *args: Any, **kwargs: Any) -> int:
        if str(path).endswith("closed"):
            raise PermissionError(13, "Permission denied")
        return real(path, *args, **kwargs)

    monkeypatch.setattr(os, "open", denied)
    went = dht("load", str(files), "--prefix", "t:n/")
    assert went.code == 26
    assert went.text == "loaded 8 keys, 294 B, 2 skipped\n"
    assert went.err.splitlines() == [
        "failed: bad\\xff: key must be valid Unicode: surrogates not allowed at index 7",
        "failed: closed: Permission denied",
        "skipped: out: a symlink that leads outside the directory",
        "skipped: pipe: not a regular file",
        "error: 2 of the files, rows or keys could not be imported; see above",
    ]
    assert dht("get", "t:n/in").out == b"text\n"
    assert dht("get", "t:n/out").code == 3
    went = dht("load", str(files), "--prefix", "t:n/", "--json")
    assert went.code == 26
    assert went.json == {
        "loaded": 8,
        "bytes": 294,
        "expired": 0,
        "repeated": 0,
        "failed": [
            {"source": "bad\\udcff", "error": "key must be valid Unicode: surrogates not allowed at index 7"},
            {"source": "closed", "error": "Permission denied"},
        ],
        "skipped": [
            {"source": "out", "reason": "a symlink that leads outside the directory"},
            {"source": "pipe", "reason": "not a regular file"},
        ],
        "stopped": None,
    }
    for name in ("bad\udcff", "closed"):
        (files / name).unlink()
    # Entries that are not regular files do not count as failures.
    assert dht("load", str(files), "--prefix", "t:n/").code == 0
    assert dht("load", str(files), "--prefix", "t:g/", "--glob", "*.txt").text == "loaded 2 keys, 22 B\n"
    assert dht("scan", "t:g/", "--keys-only").text == "t:g/a.txt\nt:g/sub.txt\n"


def test_json_lines_are_loaded_and_each_invalid_one_is_reported(dht: Any, tmp_path: Path) -> None:
    lines = [
        b'{"key": "t:l/text", "value": "caf\xc3\xa9 \\u2028 \\ud83d\\ude00"}',
        b'{"key": "t:l/raw", "value_base64": "/wA="}',
        b"",
        b'{"key": "t:l/ttl", "value": "v", "ttl_seconds": 500}',
        b'{"key": "t:l/none"}',
        b'{"key": "t:l/both", "value": "v", "value_base64": "/w=="}',
        b'{"key": "t:l/64", "value_base64": "*"}',
        b'{"key": "", "value": "v"}',
        b'{"key": "t:l/more", "value": "v", "ttl_ms": 1}',
        b'{"key": "t:l/past", "value": "v", "ttl_seconds": -1}',
        b'{"key": "t:l/half", "value": "\\ud800"}',
        b'{"key": "t:l/open", "value": "v"',
        b"key,value",
        b'{"key": "t:l/' + b"k" * 1025 + b'", "value": "v"}',
        b'{"key": "t:l/twice", "value": "1"}',
        b'{"key": "t:l/twice", "value": "2", "ttl_seconds": null}\r',
        b'{"value": "last", "key": "t:l/last"}',
    ]
    file = tmp_path / "lines.jsonl"
    file.write_bytes(b"\n".join(lines))
    went = dht("load", str(file))
    assert went.code == 26
    assert went.text == "loaded 5 keys, 23 B\n"
    named = [line.split(": ")[1] for line in went.err.splitlines() if line.startswith("failed: ")]
    assert named == [f"{file}:{number}" for number in (5, 6, 7, 8, 9, 10, 11, 12, 13, 14)]
    assert went.err.splitlines()[-1] == "error: 10 of the files, rows or keys could not be imported; see above"
    assert dht("get", "t:l/text").text == "café \u2028 😀"
    assert dht("get", "t:l/raw").out == b"\xff\0"
    assert dht("get", "t:l/twice").out == b"2"
    assert dht("get", "t:l/last").out == b"last"
    assert dht("get", "t:l/ttl", "--json").json["expires_at"] is not None
    assert dht("get", "t:l/twice", "--json").json["expires_at"] is None
    assert dht("load", str(file), "--json").json["failed"][0] == {
        "source": f"{file}:5", "error": "there is no field 'value'"
    }  # fmt: skip


def test_unterminated_oversized_line_is_skipped(dht: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(formats, "LINE_MAX", 50)
    long, short = (b'{"key": "t:%s", "value": "%s"}\n' % each for each in ((b"long", b"x" * 500), (b"short", b"v")))
    went = dht("load", "-", stdin=short + long + short + long)
    assert went.code == 26
    assert went.err.splitlines()[:2] == [
        "failed: -:2: the line is too long",
        "failed: -:4: the line is too long",
    ]
    assert dht("get", "t:short").out == b"v"
    assert dht("get", "t:long").code == 3


def test_batches_respect_their_limits_and_are_split_by_ttl(dht: Any, puts: list[Any]) -> None:
    def line(key: str, value: bytes, **more: object) -> bytes:
        return msgspec.json.encode({"key": key, "value_base64": base64.b64encode(value).decode(), **more}) + b"\n"

    many = b"".join(line(f"t:b/{i:05}", b"v") for i in range(2500))
    assert dht("load", "-", stdin=many).code == 0
    assert [len(keys) for keys, _, _ in puts] == [1000, 1000, 500]
    puts.clear()
    large = b"".join(line(f"t:large/{i}", bytes(900_000)) for i in range(5)) + line("t:large/5", bytes(8 << 20))
    assert dht("load", "-", stdin=large).code == 0
    assert [(len(keys), size) for keys, size, _ in puts] == [(2, 1_800_000), (2, 1_800_000), (1, 900_000), (1, 8 << 20)]
    puts.clear()
    mixed = b"".join(line(f"t:m/{i}", b"v", ttl_seconds=[None, 60, 90.5][i % 3]) for i in range(9))
    assert dht("load", "-", stdin=mixed).code == 0
    assert {ttl: len(keys) for keys, _, ttl in puts} == {None: 3, 60.0: 3, 90.5: 3}
    assert len(puts) == 3
    assert dht("delete", *(f"t:large/{i}" for i in range(6))).code == 0


def test_key_that_fails_in_a_batch_is_reported_and_the_rest_is_loaded(
    dht: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = SyncDHTClient.put_many

    def put_many(self: SyncDHTClient, items: dict[str, bytes], **options: Any) -> Any:
        real(self, {key: value for key, value in items.items() if key not in bad}, **options)
        if failed := {key: Unavailable("too few", needed=2, answered=1) for key in items if key in bad}:
            raise BatchError(failed)

    monkeypatch.setattr(SyncDHTClient, "put_many", put_many)
    lines = b"".join(b'{"key": "t:p/%04d", "value": "v"}\n' % i for i in range(3000))
    bad = {"t:p/0007", "t:p/2999"}
    went = dht("load", "-", stdin=lines)
    why = "too few (needed 2 replicas, 1 answered)"
    assert went.code == 26
    assert went.text == "loaded 2998 keys, 2.9 KiB\n"
    assert went.err == (
        f"failed: -:8 (t:p/0007): {why}\nfailed: -:3000 (t:p/2999): {why}\n"
        "error: 2 of the files, rows or keys could not be imported; see above\n"
    )
    bad = {f"t:p/{i:04}" for i in range(1000, 2000)}
    went = dht("load", "-", stdin=lines)
    assert went.code == 26
    assert went.text == "loaded 1000 keys, 1000 B\n"
    assert went.err.splitlines() == [
        f"failed: all 1000 keys from -:1001 (t:p/1000) to -:2000 (t:p/1999): {why}",
        "error: 1000 of the files, rows or keys could not be imported; see above",
        f"error: the import stopped after 2000 items: {why}",
    ]
    told = dht("load", "-", "--json", stdin=lines).json
    assert told["stopped"] == why
    assert len(told["failed"]) == 1000
    assert told["failed"][-1] == {"source": "-:2000 (t:p/1999)", "error": why}


def test_loading_expiring_keys_fails_fast_if_the_cluster_is_down(dht: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[int] = []

    def put_many(self: SyncDHTClient, items: dict[str, bytes], **_: Any) -> Any:
        calls.append(len(items))
        raise BatchError(dict.fromkeys(items, Unavailable("nobody answers")))

    monkeypatch.setattr(SyncDHTClient, "put_many", put_many)
    lines = b"".join(b'{"key": "t:x/%d", "value": "v", "ttl_seconds": %d}\n' % (i, 60 + i) for i in range(1500))
    went = dht("load", "-", stdin=lines)
    assert went.code == 26
    assert went.err.endswith("error: the import stopped after 1000 items: nobody answers\n")
    assert went.err.startswith("failed: all 1000 keys from -:1 ")
    assert sum(calls) < 2 * load.CALLS


def test_wholly_unreadable_file_gives_one_error_message(dht: Any, tmp_path: Path) -> None:
    file = tmp_path / "table.csv"
    for text, said in (
        (b"1,2,3\n" * 5000, "line 1 is not a header: there is no field 'key' and no 'value', only '1', '2', '3'"),
        (b'{"key": "t:half", "value": "v"}\n{"key": "t:half2"\n'.replace(b"}\n{", b"},\n{"), "line 3: invalid JSON"),
        (b'{"id": "t:half", "value": "v"}\n' * 3, "as in --key-field id"),
        (b"key;value\nt:half;caf\xe9\n", "line 2 is not UTF-8"),
    ):
        file.write_bytes(text)
        went = dht("load", str(file), "--json")
        assert went.code == 10, went
        assert went.out == b"", went
        assert went.err.startswith(f"error: {file}:"), went
        assert went.err.count("\n") == 1, went.err
        assert said in went.err, went.err
    assert dht("scan", "t:half").out == b""


def test_a_truncated_file_reports_how_much_was_loaded(dht: Any) -> None:
    rows = b",\n".join(b'{"key": "t:cut/%04d", "value": "v"}' % i for i in range(1500))
    went = dht("load", "-", stdin=b"[" + rows)
    assert went.code == 26
    assert went.text == "loaded 1500 keys, 1.5 KiB\n"
    assert went.err == (
        "error: the import stopped after 1500 items: -: line 1500: the file ends inside an array, so it is truncated. "
        "The import got as far as -:1500\n"
    )
    assert dht("load", "-", stdin=b"[" + rows + b"]") == (0, went.out, "")


def test_load_stops_after_too_many_failures(dht: Any) -> None:
    went = dht("load", "-", stdin=b'{"key": "t:f", "value": "v"}\n' + b"1,2,3\n" * 5000)
    assert went.code == 26
    assert went.text == "loaded 0 keys, 0 B\n"
    assert went.err.count("\n") == load.FAILURES_MAX + 2
    assert went.err.splitlines()[-1] == "error: the import stopped after 1000 items: 1000 failures"


HOSTILE = {
    "t:h/../up": "the key has the path segment . or ..",
    "t:h//abs": "the key has an empty path segment",
    "t:h/a//b": "the key has an empty path segment",
    "t:h/slash/": "the key has an empty path segment",
    "t:h/.": "the key has the path segment . or ..",
    "t:h/nul\0": "the key contains a NUL character",
    "t:h/" + "n" * 300: "a path segment is too long for this file system",
    "t:h/file/below": "one of its parent directories is a file or a symlink",
    "t:h/": "the key is empty without the prefix",
}


def test_hostile_keys_are_refused_in_a_directory_and_kept_in_lines(dht: Any, cluster: Any, tmp_path: Path) -> None:
    fine = {"t:h/file": b"1", "t:h/ok/deep": b"2", "t:h/~": b"3", "t:h/\\": b"4"}
    with SyncDHTClient() as client:
        client.connect(cluster.cluster.addresses)
        client.put_many({**dict.fromkeys(HOSTILE, b"evil"), **fine})
    out = tmp_path / "in" / "out"
    went = dht("dump", "t:h/", "--to", str(out), "--json")
    assert went.code == 26
    assert _tree(tmp_path) == {f"in/out/{key[4:]}": value for key, value in fine.items()}
    told = went.json
    assert (told["dumped"], told["bytes"], told["refused"]) == (4, 4, len(HOSTILE))
    assert {each["key"]: each["reason"] for each in told["refused_keys"]} == HOSTILE
    assert went.err.count("refused: ") == len(HOSTILE)
    assert "error: 9 keys cannot be written as files: use --to FILE.jsonl to export every key" in went.err
    file = tmp_path / "all.jsonl"
    assert dht("dump", "t:h/", "--to", str(file)) == (0, b"dumped 13 keys, 40 B\n", "")
    first = file.read_bytes()
    with SyncDHTClient() as client:
        client.connect(cluster.cluster.addresses)
        client.delete_many([*HOSTILE, *fine])
    assert dht("scan", "t:h/").out == b""
    assert dht("load", str(file)).code == 0
    assert dht("dump", "t:h/", "--to", str(file)).code == 0
    assert file.read_bytes() == first
    assert sorted(path.name for path in tmp_path.iterdir()) == ["all.jsonl", "in"]


def test_dump_and_load_skip_locks(dht: Any, cluster: Any, tmp_path: Path) -> None:
    everything = tmp_path / "all.jsonl"
    locks = tmp_path / "locks.jsonl"
    dht("put", "loc", "v")
    with SyncDHTClient() as client:
        client.connect(cluster.cluster.addresses)
        with client.lock("t:backup", ttl=30):
            told = dht("dump", "loc", "--to", str(everything), "--json")
            assert told.json["dumped"] == 1
            assert told.json["locks"] >= 1
            assert told.err == f"skipped locks ({keys_text(told.json['locks'])}): `agi-dht dump lock:` exports them\n"
            assert [line["key"] for line in map(msgspec.json.decode, everything.read_bytes().splitlines())] == ["loc"]
            told = dht("dump", "lock:t:b", "--to", str(locks), "--json")
            assert (told.json["dumped"], told.json["locks"], told.err) == (1, 0, "")
        told = dht("load", str(locks))
        assert told.code == 0
        assert told.text == "loaded 0 keys, 0 B, 1 skipped\n"
        assert told.err == f"skipped: {locks}:1: 'lock:t:backup' is a lock\n"
        free = client.lock_status("t:backup")
        assert free is not None
        assert free.holder == ""


def test_dump_writes_to_a_non_empty_directory_only_on_request(dht: Any, tmp_path: Path) -> None:
    dht("put", "t:o/file", "new")
    out = tmp_path / "out"
    out.mkdir()
    (out / "file").write_bytes(b"old")
    (out / "other").write_bytes(b"other")
    went = dht("dump", "t:o/", "--to", str(out))
    assert went.code == 10
    assert went.out == b""
    assert "the directory is not empty" in went.err
    assert dht("dump", "t:o/", "--to", str(out), "--overwrite").code == 0
    assert _tree(out) == {"file": b"new", "other": b"other"}


def test_ttls_are_kept_in_json_lines_and_reported_lost_in_directories(dht: Any, tmp_path: Path) -> None:
    dht("put", "t:e/1", "v", "--ttl", "1000")
    dht("put", "t:e/2", "v")
    first, second = dht("dump", "t:e/").lines
    assert 990 < first.pop("ttl_seconds") <= 1000
    assert first.pop("expires_at") == dht("get", "t:e/1", "--json").json["expires_at"]
    assert first == {"key": "t:e/1", "value": "v"}
    assert second == {"key": "t:e/2", "value": "v"}
    went = dht("dump", "t:e/", "--to", str(tmp_path / "out"))
    assert went.code == 26
    assert went.err == "error: dropped the TTL of 1 key: use --to FILE.jsonl to keep TTLs, or --drop-ttls\n"


def test_a_dump_that_fails_leaves_the_old_file(dht: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "file.jsonl"
    dht("put", "t:k/1", "v")
    assert dht("dump", "t:k/", "--to", str(file)).code == 0
    real = dump_command._values

    def broken(*arguments: Any) -> Any:
        yield from real(*arguments)
        raise Unavailable("a part of the ring is not covered", needed=2, answered=1)

    monkeypatch.setattr(dump_command, "_values", broken)
    before = file.read_bytes()
    went = dht("dump", "t:k/", "--to", str(file))
    assert went.code == 12
    assert went.out == b""
    assert went.err.startswith("error: a part of the ring is not covered")
    assert file.read_bytes() == before
    assert [path.name for path in tmp_path.iterdir()] == ["file.jsonl"]


def test_the_file_name_selects_the_output_format(dht: Any, tmp_path: Path) -> None:
    assert dht("load", "-", stdin=b'{"t:n/1": "caf\xc3\xa9", "t:n/2": "v"}').code == 0
    lines = dht("dump", "t:n/").out
    for name, unpack in {
        "b.jsonl": bytes,
        "b.NDJSON": bytes,
        "b.jsonl.gz": gzip.decompress,
        "b.gz": gzip.decompress,
    }.items():
        assert dht("dump", "t:n/", "--to", str(tmp_path / name)).code == 0
        assert unpack((tmp_path / name).read_bytes()) == lines, name
    for name, read in {"b.json": open, "b.json.gz": gzip.open}.items():
        assert dht("dump", "t:n/", "--to", str(tmp_path / name)).code == 0
        with read(tmp_path / name, "rb") as file:
            assert json.load(file) == [json.loads(line) for line in lines.splitlines()], name
        dht("delete", "t:n/1", "t:n/2")
        assert dht("load", str(tmp_path / name)).code == 0
        assert dht("dump", "t:n/").out == lines
    assert dht("dump", "t:none", "--to", str(tmp_path / "b.json")).code == 0
    assert (tmp_path / "b.json").read_bytes() == b"[]\n"
    refused = dht("dump", "t:n/", "--to", str(tmp_path / "b.csv"))
    assert refused.code == 2
    assert "use b.jsonl or b.json" in refused.err
    assert not (tmp_path / "b.csv").exists()


def test_progress_is_a_few_plain_lines_without_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    def lines(work: Callable[[ProgressBar], None], total: int | None) -> list[str]:
        with ProgressBar("loaded", total) as progress:
            work(progress)
        return capsys.readouterr().err.splitlines()

    def all_of(count: int) -> Callable[[ProgressBar], None]:
        return lambda progress: [progress.advance(1) for _ in range(count)] and None

    assert lines(all_of(900), 900) == []
    tenths = lines(all_of(100_000), 100_000)
    assert len(tenths) == 10
    assert tenths[0] == "loaded 10000 of 100000"
    assert tenths[-1] == "loaded 100000 of 100000"
    assert lines(all_of(100_000), None) == [f"loaded {10_000 * 2**i}" for i in range(4)]
    assert len(lines(lambda progress: progress.advance(10**9), None)) == 1


def test_progress_is_a_bar_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = io.StringIO()
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr(sys, "stderr", terminal)
    monkeypatch.setenv("TERM", "xterm")
    with ProgressBar("loaded", 10) as progress:
        progress.advance(4)
        progress.note("skipped: [red]\x1b[1m: a pipe")
        progress.advance(6)
    shown = terminal.getvalue()
    assert "10/10" in shown
    assert "skipped: [red]\\x1b[1m: a pipe\n" in shown


def test_large_values_are_exported_whole(dht: Any, tmp_path: Path) -> None:
    values = {"joined": os.urandom(3_000_000), "split": os.urandom(9_000_001), "name": b"small"}
    with SyncDHTClient.open(os.environ["AGI_DHT_CONNECT"]) as client:
        for name, value in values.items():
            put_chunked(client, f"t:w/{name}", value)
    file = tmp_path / "all.jsonl"
    folder = tmp_path / "folder"
    assert dht("dump", "t:w/", "--to", str(file)).text == "dumped 3 keys, 11.4 MiB\n"
    assert dht("dump", "t:w/", "--to", str(folder)).code == 0
    assert _tree(folder) == values
    assert dht("load", str(file), "--prefix", "t:w2/").text == "loaded 3 keys, 11.4 MiB\n"
    assert dht("load", str(folder), "--prefix", "t:w3/").text == "loaded 3 keys, 11.4 MiB\n"
    for name, value in values.items():
        assert dht("get", f"t:w2/t:w/{name}").out == dht("get", f"t:w3/{name}").out == value
    lines = file.read_bytes().splitlines(keepends=True)
    assert len(lines) == 5
    assert json.loads(lines[-1])["piece"] == "3/3"
    for kept, said in (
        (lines[:-1], "the piece after piece 2 of 't:w/split' is missing"),
        ([*lines[:2], lines[3]], "the pieces before piece 2 of 't:w/split' are missing"),
        ([*lines[:3], lines[4], lines[0]], "the piece after piece 1 of 't:w/split' is missing"),
    ):
        went = dht("load", "-", "--prefix", "t:w4/", stdin=b"".join(kept))
        assert went.code == 26
        assert said.replace("t:w/", "t:w4/t:w/") in went.err
    assert dht("get", "t:w4/t:w/split").code == 3


def test_a_value_is_reported_if_its_part_failed_in_an_earlier_batch(
    dht: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    head = journals.JournalHead([journals.RecordRun(1, 1, journals.new_id(journals.RECORDS))])
    [part] = journals.named("t:late", head)
    rows = {"t:before": b"1", part: b"2", "t:late": journals.packed(head), "t:after": b"3"}
    file = tmp_path / "keys.json"
    file.write_bytes(msgspec.json.encode([{"key": key, "value_base64": value} for key, value in rows.items()]))

    def put_many(self: SyncDHTClient, items: dict[str, bytes], **options: Any) -> None:
        if part in items:
            raise BatchError({part: Unavailable("no")})

    monkeypatch.setattr(SyncDHTClient, "put_many", put_many)
    for size in (4, 2):
        monkeypatch.setattr(load, "BATCH_KEYS", size)
        went = dht("load", str(file), "--json")
        assert (went.code, went.json["loaded"], len(went.json["failed"])) == (26, 2, 2)


def test_a_value_is_not_loaded_without_its_parts(
    dht: Any, cluster: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with SyncDHTClient() as client:
        client.connect(cluster.connect)
        sessions = SyncSessions(client)
        for name in ("t1", "t2"):
            sessions.create(name)
            sessions.append(name, [{"turn_id": f"{name}-{i}", "text": "x" * 50} for i in range(90)])
        file = tmp_path / "sessions.jsonl"
        assert dht("dump", "session:t", "--to", str(file)).text.startswith("dumped 6 keys")
        went = dht("dump", "session:t", "--to", str(tmp_path / "folder"))
        assert went.code == 26
        assert "refused: 'session:t1': the value spans several keys, and some are outside the prefix" in went.err
        assert client.delete_prefix("session:t") == 2
        assert not list(client.iterate_keys("session-part:t"))
        real = SyncDHTClient.put_many

        def put_many(self: SyncDHTClient, items: dict[str, bytes], **options: Any) -> dict[str, int]:
            if refused := {key: Unavailable("no") for key in items if key.startswith("session-part:t1:")}:
                real(self, {key: value for key, value in items.items() if key not in refused}, **options)
                raise BatchError(refused)
            return real(self, items, **options)

        with monkeypatch.context() as patched:
            patched.setattr(SyncDHTClient, "put_many", put_many)
            went = dht("load", str(file))
        assert went.code == 26
        assert "part of its value failed to import: 'session-part:t1:" in went.err
        assert len(sessions.turns("t2")) == 90
        assert sessions.get("t1") is None
        assert dht("load", str(file)).code == 0
        assert len(sessions.turns("t1")) == 90
        client.delete(next(client.iterate_keys("session-part:t1:")))
        went = dht("dump", "session:t", "--to", str(file), "--json")
        assert went.code == 26
        assert went.json["dumped"] == 5
        assert [each["key"] for each in went.json["incomplete_keys"]] == ["session:t1"]
        client.delete_prefix("session:t")


def test_load_reports_missing_parts(dht: Any, cluster: Any, tmp_path: Path) -> None:
    """Older dumps contain the raw stored keys, and omit the parts when made with a prefix."""
    with SyncDHTClient() as client:
        client.connect(cluster.connect)
        put_chunked(client, "t:o/weights", bytes(3_000_000))
        client.put("t:o/name", b"v")
        stored = [key for key in client.iterate_keys() if "t%3Ao/" in key or key.startswith("t:o/")]
        rows = {key: {"key": key, "value_base64": base64.b64encode(value or b"").decode()}
                for key, value in runner_of(client)(stored_values(unwrap(client), stored, None)).items()}  # fmt: skip
        client.delete_prefix("t:o/")

        def load(keys: list[str]) -> Any:
            return dht("load", "-", stdin=b"".join(msgspec.json.encode(rows[key]) + b"\n" for key in keys))

        went = load(["t:o/name", "t:o/weights"])
        assert went.code == 26
        assert went.err.splitlines()[0] == "failed: -:2: 3 of its parts are neither in the file nor in the cluster"
        for order in (stored, stored[::-1], ["t:o/weights"]):  # The last one finds them in the cluster.
            assert load(order).code == 0
            assert client.get("t:o/weights", consistency="linearizable") == bytes(3_000_000)
        client.delete_prefix("t:o/")


def _rows(*rows: dict[str, object]) -> bytes:
    return b"".join(msgspec.json.encode(row) + b"\n" for row in rows)


@pytest.mark.parametrize("options", [(), ("--atomic",)])
def test_an_incomplete_value_does_not_replace_an_intact_one(dht: Any, cluster: Any, options: tuple[str, ...]) -> None:
    with SyncDHTClient() as client:
        client.connect(cluster.connect)
        sessions = SyncSessions(client)
        sessions.create("whole")
        sessions.append("whole", [{"text": "x"}] * 100)
        lines = dht("dump", "session:whole").out.splitlines(keepends=True)
        client.delete_prefix("session:whole")
        sessions.create("whole")
        went = dht("load", "-", *options, stdin=b"".join(lines[1:]))
        assert went.code != 0
        assert "1 of its parts is neither in the file nor in the cluster" in went.err
        assert SyncSessions(client).turns("whole") == []
        assert dht("load", "-", *options, stdin=b"".join(lines[::-1])).code == 0
        assert len(SyncSessions(client).turns("whole")) == 100
        client.delete_prefix("session:whole")


def test_atomic_load_reads_the_whole_input(dht: Any, tmp_path: Path) -> None:
    rows = _rows(*({"key": f"t:all/{i}", "value": random.Random(i).randbytes(2000).hex()} for i in (0, *range(200))))
    went = dht("load", "--atomic", "-", stdin=rows)
    assert went.code == 10
    assert "at most 128 keys" in went.err
    (tmp_path / "cut.jsonl.gz").write_bytes(gzip.compress(rows)[:200_000])
    went = dht("load", "--atomic", str(tmp_path / "cut.jsonl.gz"))
    assert went.code == 10
    assert "nothing was loaded" in went.err
    assert dht("dump", "t:all/").out == b""


def test_the_addresses_of_redis_ports_are_not_copied(dht: Any) -> None:
    assert dht("put", "resp:port:n0", "7").code == 0
    assert b"resp:port:" not in dht("dump", "resp:").out
    assert dht("delete", "resp:port:n0").code == 0
    went = dht("load", "-", stdin=_rows({"key": "resp:port:n0", "value": "7"}))
    assert went.code == 0
    assert "belongs to a Redis port" in went.err
    assert dht("dump", "resp:port:").out == b""


def test_ttls_follow_the_clock_of_the_nodes(dht: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now + 300)
    assert dht("load", "-", stdin=_rows({"key": "t:skew", "value": "v", "expires_at": int(now + 280) * 1000})).code == 0
    assert 200 < json.loads(dht("dump", "t:skew").out)["ttl_seconds"] <= 281
    assert dht("delete", "t:skew").code == 0


def test_redis_import_keeps_types_and_ttls(dht: Any, tmp_path: Path) -> None:
    redis = pytest.importorskip("redis")
    values = {
        b"s": b"text",
        b"h": {b"f": b"1"},
        b"l": [b"a", b"b", b"a"],
        b"set": {b"x", b"y"},
        b"z": Scores({b"m": 1.5}),
    }
    with redis_server(tmp_path) as server, redis.Redis(port=server.port, db=3) as source:
        source.set("s", "text", ex=1000)
        source.hset("h", "f", 1)
        source.rpush("l", "a", "b", "a")
        source.sadd("set", "x", "y")
        source.zadd("z", {"m": 1.5})
        source.set(b"\xff odd", "v")
        source.xadd("log", {"a": 1})
        for i in range(1200):
            source.set(f"many:{i}", i)
        loaded = dht("load", f"{server.url}/3", "--json")
        report = json.loads(loaded.out)
        assert report["loaded"] == 1207
        assert not report["skipped"]
        missing = dht("load", "redis://127.0.0.1:1")
    assert missing.code == 23
    assert "cannot read from redis://127.0.0.1:1" in missing.err
    for key, value in {**values, b"\xff odd": b"v"}.items():
        assert from_redis_value(dht("get", name_of(key, prefix_of(3))).out) == value
    expires_at = dht("get", name_of(b"s", prefix_of(3)), "--json").json["expires_at"]
    assert 900 < expires_at / 1000 - time.time() <= 1000
    assert dht("get", "resp:db3:many:1199").out == b"1199"


def test_an_atomic_load_stores_all_keys_or_none(dht: Any) -> None:
    lines = [json.dumps({"key": f"once:{i}", "value": str(i)}) for i in range(5)]
    assert dht("load", "-", "--atomic", "--json", stdin="\n".join(lines).encode()).json["loaded"] == 5
    assert dht("get", "once:4").out == b"4"
    for wrong, reason in (
        ([*lines[:2], '{"key": "", "value": "x"}'], "nothing was loaded"),
        ([json.dumps({"key": f"many:{i}", "value": ""}) for i in range(129)], "at most 128 keys"),
    ):
        done = dht("load", "-", "--atomic", "--prefix", "new:", stdin="\n".join(wrong).encode())
        assert done.code == 10
        assert reason in done.err
    assert dht("scan", "new:").out == b""

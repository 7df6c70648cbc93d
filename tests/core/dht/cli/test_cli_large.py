"""Large values, values that look like their manifests, and pipes: the commands lose nothing silently."""

from __future__ import annotations

import gzip
import io
import os
import select
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from agi.core.dht import SyncDHTClient, SyncValueWriter, cli
from agi.core.dht.cli import output
from agi.core.dht.cli.transfer import files
from agi.core.dht.parts import large
from lab.chunked import put_chunked


@pytest.fixture
def client(cluster: Any) -> Iterator[SyncDHTClient]:
    with SyncDHTClient() as client:
        client.connect(cluster.connect)
        yield client
        client.delete_prefix("big:")


def test_a_dump_reports_an_expiring_value_that_lacks_a_chunk(dht: Any, client: SyncDHTClient) -> None:
    put_chunked(client, "big:damaged", bytes(2 << 20), ttl_seconds=1000)
    client.delete(next(iter(client.iterate_keys(large.chunk_prefix("big:damaged")))))
    went = dht("dump", "big:")
    assert went.code == 26
    assert "incomplete: 'big:damaged'" in went.err


def test_directory_markers_become_directories(dht: Any, client: SyncDHTClient, tmp_path: Path) -> None:
    client.put_many({"big:r/": b"", "big:r/a/": b"", "big:r/a/f": b"1", "big:r/b/empty/": b""})
    assert dht("dump", "big:r/", "--to", str(tmp_path / "out")).code == 0
    assert (tmp_path / "out/a/f").read_bytes() == b"1"
    assert (tmp_path / "out/b/empty").is_dir()
    client.put("big:r/../", b"")
    assert dht("dump", "big:r/", "--to", str(tmp_path / "again")).code == 26


@pytest.mark.parametrize("value", [large.MARK + b"hello", large.packed(large.LargeHead(1, 1, small=b"x"))])
def test_a_value_may_look_like_a_manifest(value: bytes, dht: Any, client: SyncDHTClient) -> None:
    assert dht("put", "big:m", stdin=value).code == 0
    assert dht("get", "big:m").out == value
    dumped = dht("dump", "big:").out
    client.delete("big:m")
    atomic = dht("load", "-", "--atomic", stdin=dumped).code, client.get("big:m")
    assert atomic == ((10, None) if large.head_of(value) else (0, value))
    assert dht("load", "-", stdin=dumped).code == 0
    assert client.get("big:m") == value


def test_only_valid_manifests_of_old_dumps_are_loaded_as_such(dht: Any, client: SyncDHTClient, tmp_path: Path) -> None:
    marked = large.MARK + b"hello"
    size = len(marked)
    head = large.LargeHead(2 * size, size, "0" * 16)
    rows = {"big:old": large.packed(head), **dict.fromkeys(head.chunk_names("big:old"), marked), "big:plain": marked}
    dumped = msgspec.json.encode([{"key": key, "value_base64": value} for key, value in rows.items()])
    (tmp_path / "file").write_bytes(marked)
    assert dht("load", "-", stdin=dumped).code == dht("load", str(tmp_path), "--prefix", "big:").code == 0
    assert dict(client.iterate("big:")) == {"big:old": 2 * marked, "big:plain": marked, "big:file": marked}


def test_load_takes_a_row_with_a_large_value(dht: Any, client: SyncDHTClient) -> None:
    value = b"a" * (9 << 20)
    assert dht("load", "-", stdin=b'{"key": "big:row", "value": "%b"}\n' % value).code == 0
    assert client.get("big:row") == value


def test_load_streams_large_values(
    dht: Any, client: SyncDHTClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    value = bytes(9 << 20)
    sizes = []
    write = SyncValueWriter.write
    monkeypatch.setattr(SyncValueWriter, "write", lambda self, data: sizes.append(len(data)) or write(self, data))
    (tmp_path / "f").write_bytes(value)
    assert dht("load", str(tmp_path), "--prefix", "big:").code == 0
    dumped = dht("dump", "big:").out
    client.put("big:f", b"old")
    truncated = gzip.compress(dumped, 1)
    assert dht("load", "-", stdin=truncated[: len(truncated) * 3 // 4]).code == 10
    assert client.get("big:f") == b"old"
    assert dht("load", "-", stdin=dumped).code == 0
    assert client.get("big:f") == value
    assert max(sizes) < len(value)


@pytest.mark.posix
@pytest.mark.parametrize(
    ("arguments", "first", "second"),
    [
        (["put", "big:k"], b"1", b"2"),
        (["cas", "big:k", "--absent"], b"1", b"2"),
        (["load", "-"], b"key,value\nbig:k,1", b"2\n"),
        (["queue", "paused-pipe", "--add", "-"], b"1", b"2\n"),
    ],
)
def test_a_pause_is_not_the_end_of_a_non_blocking_pipe(
    arguments: list[str],
    first: bytes,
    second: bytes,
    cluster: Any,
    client: SyncDHTClient,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    with os.fdopen(reading) as stdin, os.fdopen(writing, "wb", buffering=0) as pipe:

        def send_the_rest(*lists: Any) -> Any:
            pipe.write(second), pipe.close()
            return select.select(*lists)

        pipe.write(first)
        monkeypatch.setattr(sys, "stdin", stdin)
        monkeypatch.setattr(files, "select", type("Select", (), {"select": send_the_rest}))
        assert cli.main([*arguments, "--connect", cluster.connect]) == 0
    if arguments[0] == "queue":
        job = client.queue("paused-pipe").take(timeout=10)
        job.done()
        assert job.body == b"12"
    else:
        assert client.get("big:k") == b"12"


@pytest.mark.posix
def test_out_may_be_a_pipe(dht: Any, client: SyncDHTClient) -> None:
    client.put("big:k", b"v")
    reading, writing = os.pipe()
    with os.fdopen(reading, "rb") as pipe:
        with os.fdopen(writing, "wb"):
            assert dht("get", "big:k", "--out", f"/dev/fd/{writing}").code == 0
        assert pipe.read() == b"v"


@pytest.mark.posix
@pytest.mark.parametrize("buffering", [0, 1 << 12, 1 << 20])
def test_output_waits_for_the_reader_of_a_non_blocking_pipe(buffering: int, monkeypatch: pytest.MonkeyPatch) -> None:
    data = bytes(range(251)) * 1000
    received = bytearray()
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    monkeypatch.setattr(output, "select", type("Select", (), {"select": lambda *_: received.extend(pipe.read(5000))}))
    with os.fdopen(reading, "rb", buffering=0) as pipe:
        with io.TextIOWrapper(os.fdopen(writing, "wb", buffering=buffering)) as stdout, monkeypatch.context() as patch:
            patch.setattr(sys, "stdout", stdout)
            output.write(data)
            output.flush()
        assert received + pipe.readall() == data

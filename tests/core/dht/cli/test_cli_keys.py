"""get, put, delete, cas, incr, scan on three real nodes."""

from __future__ import annotations

import base64
import subprocess
import sys
import time
from importlib.metadata import version
from pathlib import Path
from typing import Any

import msgspec
import pytest
from waiting import HANG_S

from agi.core.dht import InvalidKey, Json, SyncDHTClient, SyncValueReader
from agi.core.dht.cli.output import exact
from agi.core.dht.cli.transfer import streams
from agi.core.dht.cognitive import SyncPlanCache, SyncSessions
from agi.core.dht.parts.large import chunk_prefix, work_under
from lab.chunked import put_chunked


def test_put_prints_the_version_and_get_the_bytes(dht: Any) -> None:
    stored = dht("put", "d:1", "hello")
    assert stored.code == 0
    assert stored.err == ""
    assert stored.text.endswith("\n")
    assert dht("get", "d:1") == (0, b"hello", "")
    shown = dht("get", "d:1", "--json").json
    assert shown.pop("created_at") == shown.pop("updated_at") == int(stored.text) >> 16
    assert shown == {
        "key": "d:1",
        "found": True,
        "value": "hello",
        **exact("version", int(stored.text)),
        "expires_at": None,
    }
    second = dht("put", "d:1", "again", "--json").json
    assert second == {"key": "d:1", **exact("version", second["version"]), "bytes": 5}
    assert second["version"] > int(stored.text)


def test_put_reads_the_exact_bytes_from_a_single_source(dht: Any, tmp_path: Path) -> None:
    raw = bytes(range(256))
    file = tmp_path / "value"
    file.write_bytes(raw)
    for arguments, stdin in (
        (["--file", str(file)], None),
        ([], raw),
        (["-"], raw),
        (["--file", "-"], raw),
    ):
        assert dht("put", "d:source", *arguments, stdin=stdin).code == 0
        assert dht("get", "d:source").out == raw, arguments
        assert dht("put", "d:source", "").code == 0
        assert dht("get", "d:source").out == b""
    assert dht("put", "d:source", "--", "-42").code == 0
    assert dht("get", "d:source").out == b"-42"
    # The interpreter passes bytes that are not UTF-8 like this.
    assert dht("put", "d:source", "é\udcff\udc80").code == 0
    assert dht("get", "d:source").out == "é".encode() + b"\xff\x80"
    assert dht("get", "d:source", "--json").json["value_base64"] == "w6n/gA=="
    for arguments, stdin in ((["v", "--file", str(file)], None), ([], None), (["-", "--file", str(file)], b"")):
        refused = dht("put", "d:source", *arguments, stdin=stdin)
        assert refused.code == 2
        assert refused.out == b""
        assert "Error: " in refused.err
    assert dht("get", "d:source").out == "é".encode() + b"\xff\x80"


def test_a_missing_key_has_an_exit_code_of_its_own(dht: Any, tmp_path: Path) -> None:
    assert dht("get", "d:none") == (3, b"", "not found: 'd:none'\n")
    missing = dht("get", "d:none", "--json")
    assert missing.code == 3
    assert missing.json == {"key": "d:none", "found": False}
    out = tmp_path / "out"
    out.write_bytes(b"old")
    assert dht("get", "d:none", "--out", str(out)).code == 3
    assert out.read_bytes() == b"old"


def test_get_writes_the_value_to_an_output_file(dht: Any, tmp_path: Path) -> None:
    out = tmp_path / "out"
    link = tmp_path / "link"
    out.write_bytes(b"old")
    link.symlink_to(out)
    dht("put", "d:out", stdin=b"\0new")
    assert dht("get", "d:out", "--out", str(link)) == (0, b"", "")
    assert out.read_bytes() == b"\0new"
    assert link.is_symlink()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["link", "out"]
    for target in (tmp_path, tmp_path / "nowhere" / "out"):
        refused = dht("get", "d:out", "--out", str(target))
        assert refused.code == 10
        assert refused.err.startswith(f"error: {target}: ")
        assert refused.out == b""
    assert dht("get", "d:out", "--out", str(out), "--json").code == 2


def test_missing_final_newline_is_added_on_stderr_for_a_terminal(dht: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    dht("put", "d:tty", "text")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert dht("get", "d:tty") == (0, b"text", "\n")


def test_control_characters_are_escaped_on_a_terminal(dht: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    value = "a\tb\r\n\x1b[2J\x9b1m\u202ec \\ [red]\r".encode() + b"\xff\n"
    dht("put", "d:\x1b[31m\u200f", stdin=value)
    assert dht("get", "d:\x1b[31m\u200f").out == value
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert dht("get", "d:\x1b[31m\u200f").out == b"a\tb\n\\x1b[2J\\u009b1m\\u202ec \\ [red]\\r\\xff\n"
    assert "d:\\x1b[31m\\u200f" in dht("scan", "d:\x1b").text
    for arguments in (["scan", "--json"], ["dump"]):
        shown = dht(*arguments, "d:\x1b")
        assert shown.out.isascii()
        assert b"\x1b" not in shown.out
        assert shown.json["key"] == "d:\x1b[31m\u200f"


def test_put_with_a_ttl(dht: Any) -> None:
    before = time.time()
    assert dht("put", "d:ttl", "v", "--ttl", "1000.5").code == 0
    shown = dht("get", "d:ttl", "--json").json
    assert before + 1000 < shown["expires_at"] / 1000 < time.time() + 1001


def test_delete_reports_which_keys_existed(dht: Any) -> None:
    dht("put", "d:del1", "v")
    gone = dht("delete", "d:del1", "d:del\n2", "d:del1")
    assert gone == (0, b"deleted\td:del1\nnot found\td:del\\n2\n", "")
    assert dht("get", "d:del1").code == 3
    dht("put", "d:del1", "v")
    assert dht("delete", "d:none", "d:del1", "--json").json == {"existed": {"d:none": False, "d:del1": True}}


def test_conditional_put(dht: Any) -> None:
    first = dht("put", "d:if", "1", "--if-absent", "--ttl", "1000").text.strip()
    refused = dht("put", "d:if", "x", "--if-absent")
    assert refused == (27, b"", f"error: the key exists: the key is at version {first}\n")
    shown = dht("put", "d:if", "x", "--if-absent", "--json")
    assert shown.code == 27
    assert shown.json == {"key": "d:if", "conflict": True, **exact("version", int(first))}
    second = dht("put", "d:if", "22", "--if-version", first, "--json").json
    assert second == {"key": "d:if", **exact("version", second["version"]), "bytes": 2}
    assert second["version"] > int(first)
    refused = dht("put", "d:if", "x", "--if-version", first)
    assert refused.code == 27
    assert refused.out == b""
    assert f"at version {second['version']}, not at {first}\n" in refused.err
    shown = dht("put", "d:if", "x", "--if-version", first, "--json")
    assert shown.code == 27
    assert shown.json["version"] == second["version"]
    assert shown.err == refused.err
    shown = dht("get", "d:if", "--json", "--consistency", "linearizable").json
    assert (shown["value"], shown["version"], shown["expires_at"]) == ("22", second["version"], None)


def test_a_version_survives_programs_that_round_numbers(cluster: Any, dht: Any) -> None:
    with SyncDHTClient() as client:
        client.connect(cluster.cluster.addresses)
        version = client.put("d:round", b"1")
        while version == int(float(version)):  # Some versions happen to survive rounding.
            version = client.put("d:round", b"1")
    shown = dht("get", "d:round", "--json").json
    assert shown["version"] != int(float(shown["version"]))
    assert shown["version_text"] == str(shown["version"])
    rounded = str(int(float(shown["version"])))
    refused = dht("put", "d:round", "2", "--if-version", rounded)
    assert refused.code == 27
    assert refused.err.count("\n") == 1
    assert refused.err.endswith(": the given version was rounded, probably by jq or JavaScript; use version_text\n")
    # jq prints it like this.
    second = dht("put", "d:round", "2", "--json", "--if-version", f'"{shown["version_text"]}"')
    assert second.code == 0
    for line in (*dht("scan", "d:round", "--json").lines, dht("get", "d:round", "--json").json):
        assert line["version_text"] == str(line["version"]) == second.json["version_text"]
    assert dht("delete", "d:round", "--if-version", second.json["version_text"]).code == 0


def test_delete_by_prefix(dht: Any) -> None:
    for key in ("d:pre:1", "d:pre:2", "d:pre"):
        dht("put", key, "v")
    assert dht("delete", "--prefix", "d:pre:") == (0, b"deleted 2 keys\n", "")
    assert dht("delete", "--prefix", "d:pre:", "--json").json == {"deleted": 0}
    assert dht("get", "d:pre").out == b"v"
    for wrong in (["k", "--prefix", "d:"], ["--prefix", "d:", "--large"], ["--prefix", ""], []):
        assert dht("delete", *wrong).code in (2, 10)


def test_delete_if_version(dht: Any) -> None:
    first, second = (dht("put", "d:del-if", value).text.strip() for value in "12")
    assert dht("delete", "d:del-if", "--if-version", first).code == 27
    assert dht("get", "d:del-if").out == b"2"
    assert dht("delete", "d:del-if", "--if-version", second) == (0, b"deleted\td:del-if\n", "")
    assert dht("get", "d:del-if").code == 3
    gone = dht("delete", "d:del-if", "--if-version", second)
    assert gone.code == 27
    assert gone.err == f"error: the key is absent, not at {second}\n"
    shown = dht("delete", "d:del-if", "--if-version", second, "--json")
    assert shown.code == 27
    assert shown.json == {"key": "d:del-if", "conflict": True, **exact("version", 0)}
    third = dht("put", "d:del-if", "3").text.strip()
    assert dht("delete", "d:del-if", "--if-version", third, "--json").json == {"existed": {"d:del-if": True}}


def test_cas_replaces_only_the_expected_value(dht: Any, tmp_path: Path) -> None:
    assert dht("cas", "d:cas", "1", "2") == (
        27,
        b"",
        "error: the current value does not match the expected value: the key is absent\n",
    )
    assert dht("cas", "d:cas", "1", "2", "--json").json == {"key": "d:cas", "conflict": True, **exact("version", 0)}
    first = dht("cas", "d:cas", "--absent", "1")
    refused = dht("cas", "d:cas", "2", "3")
    assert refused == (
        27,
        b"",
        f"error: the current value does not match the expected value: the key is at version {first.text.strip()}\n",
    )
    assert first.code == 0
    assert dht("get", "d:cas", "--json").json["version"] == int(first.text)
    assert dht("cas", "d:cas", "--absent", "2").code == dht("cas", "d:cas", "", "2").code == 27
    second = dht("cas", "d:cas", "1", "-", "--json", "--ttl", "1000", stdin=b"\0two").json
    assert second == {"key": "d:cas", **exact("version", second["version"]), "bytes": 4}
    assert second["version"] > int(first.text)
    assert dht("get", "d:cas").out == b"\0two"
    assert dht("get", "d:cas", "--json").json["expires_at"]
    dht("put", "d:cas", "\udcff")  # This is a byte that is not UTF-8.
    file = tmp_path / "value"
    file.write_bytes(b"from a file")
    assert dht("cas", "d:cas", "\udcff", "--file", str(file)).code == 0
    assert dht("get", "d:cas").out == b"from a file"
    assert dht("put", "d:cas", "").code == 0
    assert dht("cas", "d:cas", "--", "", "-1").code == 0
    assert dht("get", "d:cas").out == b"-1"


def test_incr_increments_a_counter(dht: Any) -> None:
    assert dht("incr", "d:n") == (0, b"1\n", "")
    assert dht("incr", "d:n", "41") == (0, b"42\n", "")
    assert dht("incr", "d:n", "--json", "--", "-50").json == {"key": "d:n", **exact("value", -8)}
    assert dht("get", "d:n").out == b"-8"
    assert dht("get", "d:n", "--json").json["expires_at"] is None
    dht("incr", "d:n", "0", "--ttl", "1000")
    assert dht("get", "d:n", "--json").json["expires_at"]
    dht("incr", "d:n", "0", "--ttl", "0")
    assert dht("get", "d:n", "--json").json["expires_at"] is None
    dht("put", "d:word", "word")
    refused = dht("incr", "d:word")
    assert refused == (10, b"", "error: the value is not a counter (a decimal 64-bit integer)\n")
    assert dht("get", "d:word").out == b"word"


def test_touch_changes_only_the_expiry(dht: Any) -> None:
    dht("put", "d:t", "value", "--ttl", "1000")
    expires = dht("get", "d:t", "--json").json["expires_at"]
    dht("put", "d:t", "other", "--keep-ttl")
    dht("cas", "d:t", "other", "value", "--keep-ttl")
    assert dht("get", "d:t", "--json").json["expires_at"] == expires > 0
    assert dht("touch", "d:t", "--ttl", "0") == (0, b"", "")
    assert dht("get", "d:t", "--json").json["expires_at"] is None
    assert dht("touch", "d:t", "--ttl", "60", "--json").json == {"key": "d:t", "found": True}
    assert dht("get", "d:t", "--json").json["expires_at"]
    assert dht("get", "d:t").out == b"value"
    assert dht("touch", "d:none", "--ttl", "60") == (3, b"", "not found: 'd:none'\n")


def test_values_of_any_size(dht: Any, tmp_path: Path) -> None:
    value = bytes(range(256)) * 40_000
    (tmp_path / "big").write_bytes(value)
    stored = dht("put", "d:big", "--file", str(tmp_path / "big"), "--if-absent", "--ttl", "600", "--json").json
    assert stored["bytes"] == len(value)
    assert dht("put", "d:big", "--if-absent", stdin=value).code == 27
    listed = dht("scan", "d:big", "--json").json
    assert (listed["bytes"], listed["version"]) == (len(value), stored["version"])
    assert listed["expires_at"]
    assert int(dht("put", "d:big", "--if-version", stored["version_text"], stdin=value[1:]).text) > stored["version"]
    assert dht("get", "d:big") == (0, value[1:], "")
    assert base64.b64decode(dht("get", "d:big", "--json").json["value_base64"]) == value[1:]
    assert dht("put", "d:big", "--file", str(tmp_path / "big")).code == 0
    assert dht("get", "d:big").out == value
    assert dht("get", "d:big", "--out", str(tmp_path / "again")).code == 0
    assert (tmp_path / "again").read_bytes() == value
    assert dht("put", "d:big", "--json", stdin=value[:-1]).json["bytes"] == len(value) - 1
    assert dht("delete", "d:big", "--large", "--json").json == {"existed": {"d:big": True}}
    assert dht("get", "d:big").code == 3
    assert dht("scan", chunk_prefix("d:big")) == dht("scan", work_under("d:big")) == (0, b"", "")


def test_get_never_mixes_versions_of_a_concurrently_replaced_value(
    dht: Any, cluster: Any, tmp_path: Path, monkeypatch: Any
) -> None:
    read = SyncValueReader.read
    replacements = list[bytes]()

    def read_and_replace(reader: SyncValueReader, offset: int, size: int) -> bytes:
        block = read(reader, offset=offset, size=size)
        if replacements:
            put_chunked(client, "d:big", replacements.pop())
        return block

    monkeypatch.setattr(streams, "BLOCK_BYTES", 1 << 20)
    monkeypatch.setattr(SyncValueReader, "read", read_and_replace)
    with SyncDHTClient.open(cluster.connect) as client:
        put_chunked(client, "d:big", b"a" * 1_100_000)
        replacements.append(b"b" * 1_100_000)
        assert dht("get", "d:big", "--out", str(tmp_path / "out")).code == 0
        assert (tmp_path / "out").read_bytes() == b"b" * 1_100_000
        replacements.append(b"c")
        piped = dht("get", "d:big")
        assert (piped.code, piped.out) == (27, b"b" * (1 << 20))
        assert "was replaced" in piped.err
        client.delete("d:big")


def test_long_transfers_show_progress_on_a_terminal(dht: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    value = b"word " * 2_000_000
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    assert "stored" in dht("put", "d:big", stdin=value).err
    read = dht("get", "d:big")
    assert read.out == value
    assert "9.5/9.5 MiB" in read.err
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert "9.5 MiB  word word" in dht("scan", "d:big").text
    assert dht("delete", "d:big", "--large").code == 0


def test_scan_shows_keys_sizes_or_values_in_order(dht: Any) -> None:
    for key, value in {"s:b": b"two\nlines\\", "s:a": b"1", "s:\xe9": b"\xff", "s:\x1b[1m": b""}.items():
        dht("put", key, stdin=value)
    assert dht("scan", "s:").text == "s:\\x1b[1m\t0\ns:a\t1\ns:b\t10\ns:é\t1\n"
    assert dht("scan", "s:", "--keys-only").text == "s:\\x1b[1m\ns:a\ns:b\ns:é\n"
    assert dht("scan", "s:", "--values").text == "s:\\x1b[1m\t\ns:a\t1\ns:b\ttwo\\nlines\\\\\ns:é\t\\xff\n"
    assert dht("scan", "s:", "--keys-only", "--json").lines == [
        {"key": key} for key in ("s:\x1b[1m", "s:a", "s:b", "s:é")
    ]
    shown = dht("scan", "s:", "--json").lines
    assert [(line["key"], line["bytes"], line["expires_at"]) for line in shown] == [
        ("s:\x1b[1m", 0, None), ("s:a", 1, None), ("s:b", 10, None), ("s:é", 1, None)
    ]  # fmt: skip
    with_values = dht("scan", "s:", "--json", "--values").lines
    assert [line.get("value", line.get("value_base64")) for line in with_values] == ["", "1", "two\nlines\\", "/w=="]
    assert all(set(line) - {"value", "value_base64"} == set(shown[0]) for line in with_values)
    assert dht("scan", "s:", "--values", "--keys-only").code == 2
    assert dht("scan", "s:nothing") == (0, b"", "")


def test_scan_pages_through_everything_and_stops_at_the_limit(dht: Any, cluster: Any) -> None:
    keys = [f"page:{i:05}" for i in range(2500)]
    with SyncDHTClient() as client:
        client.connect(cluster.cluster.addresses)
        client.put_many(dict.fromkeys(keys, b"v"))
    for options in (["--keys-only"], []):
        found = dht("scan", "page:", *options).text.splitlines()
        assert [line.split("\t")[0] for line in found] == keys
        for limit in (1, 999, 1001, 2499):
            found = dht("scan", "page:", *options, "--limit", str(limit)).text.splitlines()
            assert [line.split("\t")[0] for line in found] == keys[:limit]
        found = dht("scan", "page:", *options, "--limit", "1001", "--reverse").text.splitlines()
        assert [line.split("\t")[0] for line in found] == keys[:-1002:-1]
    ranged = dht("scan", "--start", "page:00010", "--end", "page:00012", "--keys-only")
    assert ranged.text == "page:00010\npage:00011\n"
    assert dht("scan", "page:", "--start", "page:02499", "--keys-only").text == "page:02499\n"


def test_scan_output_can_be_piped_to_delete(dht: Any, helpers: Any, cluster: Any) -> None:
    keys = ["-x:", "-x:\n", "-x: a  'b' \"", "-x:back\\slash\\n", "-x:\x1b[1m", "-x:é\u2028"]
    with SyncDHTClient() as client:
        client.connect(cluster.cluster.addresses)
        client.put_many(dict.fromkeys(keys, b"v"))
        listed = dht("scan", "--keys-only", "-0", "--", "-x:")
        assert listed.code == 0
        assert sorted(listed.text.split("\0")) == ["", *sorted(keys)]
        deleted = subprocess.run(
            ["xargs", "-0", "-r", *helpers.command("delete", "--connect", cluster.connect, "--")],
            input=listed.out,
            capture_output=True,
            timeout=HANG_S,
        )
        assert deleted.returncode == 0, deleted
        assert deleted.stdout.count(b"deleted\t") == len(keys), deleted
        assert client.scan("-x:") == []
        client.put("-x:a\0-x:b", b"v")
        refused = dht("scan", "--keys-only", "--null", "--", "-x:")
        assert refused == (10, b"", "error: '-x:a\\x00-x:b' contains NUL, so it cannot be printed with -0\n")
        client.delete("-x:a\0-x:b")


LONG = "k" * 1025


@pytest.mark.parametrize(
    ("arguments", "code", "said"),
    [
        (["get", ""], 10, "key must not be empty"),
        (["get", LONG], 10, "key must be at most 1024 bytes"),
        (["get", "\udcff"], 10, "key must be valid Unicode"),
        (["put", "\ud800", "v"], 10, "key must be valid Unicode"),
        (["put", "k", "\ud800"], 10, "the value cannot be encoded"),
        (["put", LONG, "v"], 10, "key must be at most"),
        (["put", "k", "v", "--ttl", "-1"], 10, "ttl_seconds must not be negative"),
        (["put", "k", "v", "--ttl", "nan"], 10, "ttl_seconds must be at most"),
        (["put", "k", "v", "--ttl", "1e300"], 10, "ttl_seconds must be at most"),
        (["put", "k", "v", "--consistency", "TWO"], 10, "unknown consistency 'TWO'"),
        (["put", "k", "v", "--if-version", "0"], 10, "version must be a positive integer"),
        (["put", "k", "v", "--if-version", "-1"], 10, "version must be a positive integer"),
        (["put", "k", "v", "--if-version", str(1 << 63)], 10, "version must be a positive integer"),
        (["put", "k", "v", "--if-absent", "--ttl", "-1"], 10, "ttl_seconds must not be negative"),
        (["delete", "k", "--if-version", "0"], 10, "version must be a positive integer"),
        (["cas", "", "1", "2"], 10, "key must not be empty"),
        (["cas", "k", "\ud800", "2"], 10, "the value cannot be encoded"),
        (["cas", "k", "1", "\ud800"], 10, "the value cannot be encoded"),
        (["cas", "k", "1", "2", "--ttl", "-1"], 10, "ttl_seconds must not be negative"),
        (["cas", "k", "1", "--file", "/nowhere/at/all"], 10, "/nowhere/at/all: No such file"),
        (["incr", LONG], 10, "key must be at most"),
        (["incr", "k", str(1 << 63)], 10, "a signed 64-bit integer"),
        (["incr", "k", "--ttl", "nan"], 10, "ttl_seconds must be at most"),
        (["touch", "k", "--ttl", "-1"], 10, "ttl_seconds must not be negative"),
        (["put", "k", "--file", "/"], 10, "/: Is a directory"),
        (["put", "k", "--file", "/nowhere/at/all"], 10, "/nowhere/at/all: No such file"),
        (["delete", "a", ""], 10, "key must not be empty"),
        (["delete", "\udc80"], 10, "key must be valid Unicode"),
        (["scan", LONG], 10, "key must be at most"),
        (["scan", "--start", "\udcff"], 10, "key must be valid Unicode"),
        (["scan", "--end", LONG], 10, "key must be at most"),
        (["locate", ""], 10, "key must not be empty"),
        (["get", "k", "--timeout", "0"], 10, "timeout must be greater than 0"),
        (["get", "k", "--timeout", "nan"], 10, "timeout must be greater than 0"),
        (["status", "--timeout", "-1"], 10, "timeout must be greater than 0"),
        (["get", "k", "--connect", "::1:7000"], 10, "write an IPv6 address as [::1]:7000"),
        (["get", "k", "--connect", "[::1]:99999"], 10, "the port must be 1 to 65535"),
        (["get", "k", "--connect", "h\udcff:1"], 10, "is not host:port"),
        (["get", "k", "--connect", ", ,"], 10, "--connect must be HOST:PORT"),
        (["get", "k", "--connect", ""], 10, "is a shell variable unset?"),
        (["get", "k", "--connect", "http://localhost:7000/"], 10, "is not host:port: write localhost:7000"),
        (["get", "k", "--connect", "127.0.0.1:7000,box"], 10, "'box' is not host:port: write box:7000"),
        (["get", "k", "--connect", "7001"], 10, "'7001' is not host:port: write localhost:7001"),
        (["status", "--connect", "h:p"], 10, "'h:p' is not host:port"),
        (["load", "/nowhere/at/all"], 10, "/nowhere/at/all: No such file"),
        (["load", "/", "--prefix", "\udcff"], 10, "key must be valid Unicode"),
        (["dump", LONG], 10, "key must be at most"),
        (["dump", "zz:", "--to", "/nowhere/at/all.jsonl"], 10, "/nowhere/at/all.jsonl: No such file"),
        (["dump", "zz:", "--to", "/dev/null/folder"], 10, "/dev/null/folder: "),
    ],
)  # fmt: skip
def test_bad_input_is_one_line_and_an_exit_code(
    dht: Any, monkeypatch: pytest.MonkeyPatch, arguments: list[str], code: int, said: str
) -> None:
    if "--to" not in arguments:  # All other errors are detected before connecting.
        monkeypatch.setenv("AGI_DHT_CONNECT", "127.0.0.1:1")
    ended = dht(*arguments, stdin=b"")
    assert ended.code == code
    assert ended.out == b""
    assert ended.err.startswith("error: "), ended.err
    assert ended.err.count("\n") == 1, ended.err
    assert said in ended.err, ended.err


@pytest.mark.parametrize(
    "arguments",
    [
        ["get"], ["get", "a", "b"], ["put"], ["delete"], ["nothing"], ["get", "k", "--nothing"], ["load"],
        ["scan", "--limit", "0"], ["scan", "--limit", "x"], ["put", "k", "v", "--ttl", "soon"], ["config"], [],
        ["put", "k", "v", "--large"], ["delete", "k", "--large", "--if-version", "1"],
        ["put", "k", "v", "--ttl", "1", "--keep-ttl"],
        ["put", "k", "v", "--if-version", "1", "--if-absent"], ["put", "k", "v", "--if-version", "one"],
        ["delete", "a", "b", "--if-version", "1"], ["cas", "k"], ["cas", "k", "--absent", "1", "2"],
        ["cas", "k", "1", "2", "3"], ["cas", "k", "1", "2", "--file", "f"], ["incr"], ["incr", "k", "one"],
        ["touch", "k"],
        ["get", "k", "--timeout", "soon"], ["load", "-", "--glob", "*"], ["config", "nothing"],
        ["scan", "-0"], ["scan", "-0", "--keys-only", "--json"], ["load", "/", "--encoding", "cp1252"],
    ],
)  # fmt: skip
def test_usage_error_exits_with_code_2(dht: Any, arguments: list[str]) -> None:
    ended = dht(*arguments, stdin=b"")
    assert ended.code == 2
    assert "Usage: agi-dht" in ended.err + ended.text
    assert "Traceback" not in ended.err


@pytest.mark.skipif(version("click") < "8.4", reason="older ones do not look for it")
@pytest.mark.parametrize(("typed", "meant"), [("gett", "get"), ("set", "put"), ("ls", "scan"), ("statsu", "status")])
def test_an_unknown_command_gets_a_suggestion(dht: Any, typed: str, meant: str) -> None:
    assert dht(typed, "k").err.endswith(f"Error: No such command '{typed}'. Did you mean '{meant}'?\n")


def test_cas_and_keep_ttl_take_a_large_value(dht: Any, tmp_path: Path) -> None:
    def run(*arguments: str, stdin: bytes | None = None) -> Any:
        done = dht(*arguments, "--timeout", "30", stdin=stdin)
        assert done.code == 0, done.err
        return done

    file = tmp_path / "big"
    value = bytes(9 << 20)
    file.write_bytes(value)
    run("cas", "d:big", "--absent", "--file", str(file), "--ttl", "1000")
    assert run("get", "d:big").out == value
    run("put", "d:big", "--keep-ttl", stdin=value + b"1")
    assert run("get", "d:big").out == value + b"1"
    assert run("scan", "d:big", "--json").json["expires_at"]
    file.write_bytes(bytes(8 << 20))
    run("put", "d:big", "--file", str(file))
    assert run("get", "d:big").out == bytes(8 << 20)
    run("delete", "d:big", "--large")


def test_an_unreachable_cluster_is_reported(dht: Any) -> None:
    ended = dht("get", "k", "--connect", "127.0.0.1:1", "--timeout", "0.3")
    assert ended.code == 23
    assert ended.out == b""
    assert ended.err.startswith("error: ")
    assert "127.0.0.1:1" in ended.err
    # The error gives the real cause, not the final attempt's timeout.
    assert ended.err.count("\n") == 1
    assert "Connection refused" in ended.err


def test_consistency_option_and_failover_past_a_dead_address(dht: Any, cluster: Any) -> None:
    for level in ("one", "QUORUM", "All", "linearizable"):
        assert dht("put", "d:level", level, "--consistency", level).code == 0
        assert dht("get", "d:level", "--consistency", level).out == level.encode()
    assert dht("get", "d:level", "--connect", f"127.0.0.1:1, {cluster.cluster.addresses[1]} ,").out == b"linearizable"


def test_a_bench_of_a_running_cluster_leaves_no_key(dht: Any) -> None:
    sizes = ("--keys", "100", "--batch", "10", "--seconds", "0.05", "--callers", "2")
    ran = dht("bench", "--workload", "a,batch,cas", *sizes, "--json")
    assert ran.code == 0
    assert {row["workload"] for row in ran.json} == {"a", "batch_put", "batch_get", "cas"}
    assert dht("scan", "bench") == (0, b"", "")


def test_records_of_agents_are_shown_as_json(dht: Any, cluster: Any) -> None:
    with SyncDHTClient() as client:
        client.connect(cluster.cluster.addresses)
        SyncSessions(client).create("s1", user_id="ada", data={"step": 3})
        SyncSessions(client).append("s1", [{"turn_id": "t1", "text": "hello"}])
        SyncPlanCache(client, codec=Json()).put({"plan_id": "p1", "steps": [1]})
    shown = dht("record", "session:s1").json
    assert (shown["user_id"], shown["data"], shown["recent"][0]["text"]) == ("ada", {"step": 3}, "hello")
    assert dht("record", "plan:p1").json == {"plan_id": "p1", "steps": [1]}
    assert dht("record", "plan:p1", "--json").text == '{"plan_id":"p1","steps":[1]}\n'
    assert dht("record", "session:none").code == 3
    dht("put", "session:wrong", "text")
    assert dht("record", "session:wrong").err == "error: the stored value is not a valid Session\n"
    dht("put", "other", "text")
    ended = dht("record", "other")
    assert ended.code == 10
    assert "key must start with one of session:, " in ended.err


def test_watch_prints_current_values_and_then_each_change(dht: Any, helpers: Any, cluster: Any) -> None:
    dht("put", "w:a", "1")
    assert dht("watch", "w:", "--limit", "1") == (0, b"w:a\t1\n", "")
    with subprocess.Popen(
        helpers.command("watch", "w:", "--json"), stdout=subprocess.PIPE, env=helpers.unmeasured(cluster.connect)
    ) as child:
        assert child.stdout is not None
        read = map(msgspec.json.decode, child.stdout)
        assert next(read)["value"] == "1"
        assert next(read) == {"complete": True}
        version = dht("put", "w:b", "two\nlines", "--json").json["version"]
        assert next(read) == {"key": "w:b", **exact("version", version), "value": "two\nlines"}
        dht("delete", "w:a")
        gone = next(read)
        assert gone["gone"]
        assert gone["key"] == "w:a"
        child.terminate()
    assert dht("watch", "p" * 1025).code == InvalidKey.exit_code


def test_watch_prints_a_change_that_arrives_among_the_current_values(dht: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    watch = SyncDHTClient.watch

    def after_a_change(client: SyncDHTClient, **options: Any) -> Any:
        time.sleep(0.05)  # noqa: TID251  # Versions count milliseconds.
        client.put("early:b", b"new")
        return watch(client, **options)

    dht("put", "early:a", "old")
    monkeypatch.setattr(SyncDHTClient, "watch", after_a_change)
    assert dht("watch", "early:", "--new", "--limit", "1") == (0, b"early:b\tnew\n", "")


def test_watch_waits_for_one_change(dht: Any, helpers: Any, cluster: Any) -> None:
    dht("put", "turn:1", "ann")
    with subprocess.Popen(
        helpers.command("watch", "turn:", "--new", "--limit", "1"),
        stdout=subprocess.PIPE,
        env=helpers.unmeasured(cluster.connect),
    ) as child:
        number = 0
        while child.poll() is None:  # The watch may not have started before the first writes.
            number = number + 1
            dht("put", "turn:1", f"bob{number}")
        assert child.stdout is not None
        assert child.stdout.read().startswith(b"turn:1\tbob")
        assert child.returncode == 0

"""`agi-dht stream`."""

from __future__ import annotations

import os
import subprocess
import sys

from waiting import HANG_S


def test_lines_are_appended_printed_and_listed(dht):
    last = dht("stream", "cli:a", "--append", "-", "--max-length", "4", "--json", stdin=b"0\na\tb\r\n\n\xff\nend").json
    assert last["appended"] == 5
    first = last["last_offset"] - 3
    assert dht("stream", "cli:a", "--limit", "2").text == f"{first}\t\ta\\tb\n{first + 1}\t\t\n"
    assert dht("stream", "cli:a", "--after", str(first + 1), "--json").lines == [
        {"offset": first + 2, "writer": "", "begins": False, "value_base64": "/w=="},
        {"offset": first + 3, "writer": "", "begins": False, "value": "end"},
    ]
    dropped = dht("stream", "cli:a", "--after", str(first - 2))
    assert (dropped.code, dropped.out) == (1, b"")
    assert "dropped" in dropped.err

    assert dht("put", "stream:cli:own", "value").code == 0
    (listed,) = dht("stream", "--prefix", "cli:", "--json").lines
    assert listed.items() >= {"name": "cli:a", "events": 4, "last_offset": first + 3, "max_length": 4}.items()
    assert "cli:a" in dht("stream").text
    assert dht("stream", "cli:own", "--delete").code != 0
    assert dht("stream", "cli:a", "--delete", "--json").json == {"deleted": True}
    assert dht("stream", "--prefix", "cli:").out == b""


def test_misuse_is_refused(dht):
    assert dht("stream", "--follow").code == 2
    assert dht("stream", "misused", "--delete", "--close").code == 2
    endless = dht("stream", "misused", "--append", "-", stdin=b"short\n" + bytes(5 << 20))
    assert endless.code != 0
    assert "appended 1 line before" in endless.err


def test_a_follower_prints_each_line_as_soon_as_it_enters_the_pipe(cluster):
    command = [sys.executable, "-m", "agi.core.dht.cli", "stream", "piped"]
    options = {"env": os.environ | {"AGI_DHT_CONNECT": cluster.connect}, "stdout": subprocess.PIPE, "bufsize": 0}
    with (
        subprocess.Popen([*command, "--follow"], **options) as follower,
        subprocess.Popen([*command, "--append", "-", "--close"], stdin=subprocess.PIPE, **options) as appender,
    ):
        try:
            for line in (b"one\n", b"two\n"):
                appender.stdin.write(line)
                assert follower.stdout.readline().endswith(b"\t\t" + line)
            appender.stdin.close()
            assert (appender.wait(HANG_S), follower.wait(HANG_S)) == (0, 0)
        finally:
            appender.kill()
            follower.kill()

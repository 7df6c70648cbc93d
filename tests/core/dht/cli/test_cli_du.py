"""`du` adds up sizes by the next segment of the keys."""

from __future__ import annotations

import json
from typing import Any

from agi.core.dht import AccessDenied, SyncDHTClient
from agi.core.dht.cli.commands.du import usage_by_segment
from agi.core.dht.parts.escaping import escaped


def test_du_counts_a_chunked_value_under_its_own_key(cluster: Any, run_cli: Any) -> None:
    def du(*arguments: str) -> Any:
        return json.loads(run_cli("du", *arguments, "--json", "--connect", cluster.connect).out)

    with SyncDHTClient.open(cluster.connect) as client:
        client.put("du:big", bytes(9 << 20))
        client.put_many({"du:a/1": bytes(5000), "du:a/2:x": b"12", "du:a": b"1"})
        client.incr("du:n")
        counter = len(client.get("du:n") or b"")
    found = du("du:")
    expected = [("du:big", 1, 6 + (9 << 20)), ("du:a/", 2, 5016), ("du:n", 1, 4 + counter), ("du:a", 1, 5)]
    assert sorted(tuple(row.values()) for row in found["largest"]) == sorted(expected)
    assert (found["keys"], found["bytes"]) == (5, sum(size for _, _, size in expected))
    assert du("du:", "--limit", "1") == {**found, "largest": found["largest"][:1]}
    everything = {row["name"]: row["bytes"] for row in du("--limit", "1000")["largest"]}
    assert everything["du:"] == found["bytes"]
    assert "large:" not in everything
    shown = run_cli("du", "du:", "--limit", "1", "--connect", cluster.connect).out.decode()
    assert [line.split()[2:] for line in shown.splitlines()[1:]] == [
        ["1", "du:big"],
        ["4", "(3", "more)"],
        ["5", "(total)"],
    ]


def test_chunks_that_the_user_may_not_list_cause_one_warning() -> None:
    def scan(prefix: str) -> Any:
        if prefix != "a:":
            raise AccessDenied("no")
        return iter([("a:1", 7)])

    warnings: list[str] = []
    assert list(usage_by_segment(scan, "a:", warnings.append)) == [("a:1", 1, 7)]
    (warning,) = warnings
    assert "journal:" in warning


def test_each_part_counts_once_under_its_manifest() -> None:
    def chunk_of(key: str) -> str:
        return f"journal:{escaped(key)}:0123456789abcder"

    sizes = {"a:log": 1, "a:x": 2, "journal:2026": 4, chunk_of("a:log"): 8, chunk_of("a:gone"): 16, chunk_of("b"): 32}

    def usage(prefix: str) -> list[tuple[str, int, int]]:
        def scan(start: str) -> Any:
            return ((key, sizes[key]) for key in sorted(sizes) if key.startswith(start))

        return sorted(usage_by_segment(scan, prefix, print))

    assert usage("") == [("a:", 2, 27), ("b", 0, 32), ("journal:", 1, 4)]
    assert usage("a:") == [("a:gone", 0, 16), ("a:log", 1, 9), ("a:x", 1, 2)]
    assert sum(size for _, _, size in usage("journal:")) == 60

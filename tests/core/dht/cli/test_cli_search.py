"""agi-dht search: defines collections, lists them, and finds items."""

from __future__ import annotations

from datetime import date
from pathlib import Path
from typing import Any

import msgspec

from agi.core.dht import NewItem, SyncDHTClient


def test_collections_are_defined_listed_and_searched(dht: Any, cluster: Any, tmp_path: Path) -> None:
    assert dht("search", "cli:", "--dims", 2, "--model", "m").text == "cli:\t2 dimensions\tcosine\tm\n"
    with SyncDHTClient.open(cluster.connect) as client:
        notes = client.collection("cli:", dims=2)
        notes.put("a:1", [1, 0], b"tea", fields={"year": 2026})
        notes.put_many({"a:2": NewItem([1, 0.1], b"coffee"), "b:1": NewItem([1, 0], b"cake"), "c": NewItem([0, 1])})
        assert [hit.key for hit in notes.search([0, 1], 1)] == ["c"]
        assert notes.delete("c")
        assert notes.delete_many(["b:1"]) == {"b:1": True}
        assert notes.get("b:1") is None
        item = notes.get_many(["a:2"])["a:2"]
        assert item is not None
        assert item.value == b"coffee"
        assert "cli:" in repr(notes)
    assert dht("search", "cli:", "--like", "a:1").text == "1.000\ta:1\ttea\n0.995\ta:2\tcoffee\n"
    (tmp_path / "vector").write_text("[1, 0]")
    found = dht("search", "cli:", "--vector", tmp_path / "vector", "--where", '{"year": 2026}', "--json").text
    assert msgspec.json.decode(found) == {"key": "a:1", "score": 1, "value": "tea", "fields": {"year": 2026}}
    listed = [msgspec.json.decode(line) for line in dht("search", "--json").text.splitlines()]
    assert {"collection": "cli:", "dims": 2, "metric": "cosine", "model": "m"} in listed
    assert dht("search", "cli:", "--dims", 3).code == 10
    assert dht("search", "--like", "a").code == 2
    assert dht("search", "cli:", "--like", "nobody").code == 1
    assert dht("search", "nothing:").code == 1


def test_a_refused_action_does_not_create_the_collection(dht: Any, tmp_path: Path) -> None:
    (tmp_path / "vector").write_text("[1, 0, 0]")
    for wrong in (
        ("--count", "--where", '{"a": {"$like": 1}}'),
        ("--vector", tmp_path / "vector"),
        ("--list", "--limit", 0),
        ("--delete",),
    ):
        assert dht("search", "refused:", "--dims", 2, *wrong).code == 10
    assert dht("put", "vectors:own", "an application's key").code == 0
    listed = dht("search")
    assert listed.code == 0
    assert "refused:" not in listed.text


def test_items_are_counted_listed_and_deleted_by_filter(dht: Any, cluster: Any) -> None:
    with SyncDHTClient.open(cluster.connect) as client:
        notes = client.collection("days:", dims=1)
        notes.put_many({str(n): NewItem([1], b"text", {"on": {"day": date(2026, 1, n)}}) for n in range(1, 6)})
        assert notes.update_fields("5", {"n": 1}, remove=["on"])
    late = ("--where", '{"on.day": {"$gt": {"$date": "2026-01-02"}}}')
    assert dht("search", "days:", "--count", *late).text == "2\n"
    assert dht("search", "days:", "--list", "--limit", 2, "--after", 1).text == "2\ttext\n3\ttext\n"
    found = msgspec.json.decode(dht("search", "days:", "--list", "--limit", 1, "--json", *late).text)
    assert found == {"key": "3", "value": "text", "fields": {"on": {"day": {"$date": "2026-01-03"}}}}
    for wrong in (("--drop", *late), ("--delete", "--limit", 1, *late), ("--delete", "--drop"), late):
        assert dht("search", "days:", *wrong).code == 2
    assert dht("search", "days:", "--delete", "--where", "[]").code == 2
    assert dht("search", "days:", "--delete").code
    assert msgspec.json.decode(dht("search", "days:", "--delete", "--json", *late).text) == {"deleted": 2}
    assert dht("search", "days:", "--count").text == "3\n"
    changes = ("--fields", '{"due": {"$date": "2026-02-01"}}', "--remove", "on")
    assert [dht("search", "days:", "--update", key, *changes).code for key in ("1", "nobody")] == [0, 1]
    found = msgspec.json.decode(dht("search", "days:", "--list", "--limit", 1, "--json").text)
    assert found == {"key": "1", "value": "text", "fields": {"due": {"$date": "2026-02-01"}}}
    for wrong in (("--update", "1"), changes, ("--update", "1", "--fields", "[]"), ("--drop", "--model", "m")):
        assert dht("search", "days:", *wrong).code == 2
    assert dht("search", "days:", "--update", "1", *changes, "--json").json == {"updated": "1"}
    assert dht("search", "days:", "--drop", "--json").json == {"dropped": "days:"}
    assert dht("search", "days:", "--drop").code == 1

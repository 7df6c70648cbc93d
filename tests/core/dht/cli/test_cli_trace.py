"""`trace` shows the path of one request."""

from __future__ import annotations

from typing import Any


def test_a_put_and_a_get_name_the_replicas(dht: Any) -> None:
    told = dht("trace", "put", "traced", "hello", "--json")
    assert told.code == 0
    assert told.err == ""
    first, *parts = told.json["spans"]
    assert (first["name"], first["node_id"], first["parent_id"]) == ("put", "", "")
    assert sorted(part["node_id"] for part in parts if part["parent_id"] == first["span_id"]) == ["n0", "n1", "n2"]
    lines = dht("trace", "get", "traced", "--consistency", "ALL").text.splitlines()
    assert [line.split("  ")[0] for line in lines[:2]] == ["request", "get"]
    assert lines[2].startswith("  coordinate get")
    assert lines[3].startswith("    replica read")
    assert dht("get", "traced").text.strip() == "hello"


def test_trace_requires_a_value_for_put_and_refuses_one_for_get(dht: Any) -> None:
    for wrong in (("put", "k"), ("get", "k", "v")):
        refused = dht("trace", *wrong)
        assert refused.code == 10
        assert "put requires KEY and VALUE" in refused.err

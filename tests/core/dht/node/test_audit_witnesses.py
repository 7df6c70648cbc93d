"""Nodes witness each other's audit chain heads, so that a log cannot be rewritten unnoticed."""

from __future__ import annotations

import hashlib
import json
import re
import shutil
from pathlib import Path

import pytest
from cluster import Cluster
from node.audit_witnesses_support import audited, made_again, tell

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.node.auth.audit_witnesses import HEAD
from agi.core.dht.observability.audit import AuditLog
from agi.core.dht.observability.audit_check import Log, check, find_files
from agi.core.dht.observability.audit_heads import SignedHead, pack_head
from agi.core.dht.protocol.wire.messages import Query


def problems(folder: Path) -> dict[str, list[str]]:
    logs: list[Log] = check(find_files(sorted(folder.iterdir())))
    return {log.node: log.problems for log in logs}


async def test_witnesses_detect_a_rewritten_log(tmp_path: Path) -> None:
    logs = tmp_path / "logs"
    async with Cluster(3, auditor=audited(logs)) as cluster:
        client = await cluster.client()
        for number in range(5):
            await client.put(f"secret {number}", b"v")
        assert await tell(cluster.nodes[0]) == 2
        await client.put("later", b"v")
        assert await tell(cluster.nodes[1]) == 2
    assert problems(logs) == {"n0": [], "n1": [], "n2": []}
    log = logs / "n0" / "audit-000001.log"
    whole = log.read_bytes()

    made_again(log, 3)
    assert check([log])[0].problems == [], "alone the log seems whole"
    [told, *_] = problems(logs)["n0"]
    assert "the log was rewritten: n1 witnessed a different line" in told

    log.write_bytes(b"".join(whole.splitlines(keepends=True)[:4]))
    [told] = problems(logs)["n0"]
    assert told.startswith("its end is missing: n1 witnessed line ")

    shutil.rmtree(logs / "n0")
    fresh = AuditLog(logs / "n0", 1 << 30)
    fresh.open("n0")
    fresh.close()
    [told] = problems(logs)["n0"]
    assert re.fullmatch(r"n[12] witnessed line \d+ in another log of n0, which is not here", told)


async def test_chain_head_is_accepted_only_from_its_own_node(tmp_path: Path) -> None:
    async with Cluster(2, factor=1, auditor=audited(tmp_path)) as cluster:
        n0, n1 = cluster.nodes
        assert n0 is not None
        assert n1 is not None
        head = SignedHead("n0", "log", 7, "0" * 64)
        reply = await (await cluster.wire(1)).ask(Query(0, HEAD, 5000, pack_head(head)))
        assert "only nodes may send audit log heads" in reply.error[1]
        for of, packed in (("n2", pack_head(SignedHead("n2", "log", 7, "0" * 64))), ("n0", b"garbage")):
            with pytest.raises(InvalidRequest, match=r"own audit log head; got that of n2|invalid audit log head"):
                await n0.calls.call("n1", Query(0, HEAD, 5000, packed))
            assert of not in (tmp_path / "n1" / "audit-000001.log").read_text()


async def test_nodes_without_a_log_keep_no_heads(tmp_path: Path) -> None:
    async with Cluster(2, factor=1, auditor=audited(tmp_path)) as cluster:
        n1 = cluster.nodes[1]
        assert n1 is not None
        n1.audit_witnesses = None
        assert await tell(cluster.nodes[0]) == 0


def test_chain_hash_covers_the_previous_hash_and_the_entry(tmp_path: Path) -> None:
    log = AuditLog(tmp_path, 1 << 30)
    log.open("n")
    log.write("put", "ann")
    log.close()
    lines = [json.loads(line) for line in (tmp_path / "audit-000001.log").read_text().splitlines()]
    body = json.dumps({name: value for name, value in lines[1].items() if name != "chain"}, separators=(",", ":"))[:-1]
    assert lines[1]["chain"] == hashlib.sha256((lines[0]["chain"] + body).encode()).hexdigest()

"""The effects of the settings of the audit log."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import grpc
import pytest
from effects import effect_of, failure, get, put
from end_to_end.process_harness import asking, node, refused

from agi.core.dht.config import load_config
from agi.core.dht.errors import FolderUnusable
from agi.core.dht.node.lifecycle.process import _auditor
from agi.core.dht.observability.audit_check import check, find_files
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.proto.dht_pb2_grpc import DHTStub
from agi.core.dht.protocol.wire.messages import Query


def lines(folder: Path) -> list[dict[str, Any]]:
    files = find_files([folder])
    assert all(log.problems == [] for log in check(files))
    return [json.loads(line) for path in files for line in path.read_text("utf-8").splitlines()]


@pytest.mark.real_time
@effect_of("audit.level")
async def test_the_level_decides_what_is_logged(tmp_path: Path) -> None:
    for certs, level in (("", "off"), ("certs", "access")):
        assert load_config(None, {}, {"dht.security.certs": certs}).audit_level == level
    for level, expected in (
        ("off", []),
        ("access", ["file", "start", "login", "repair", "login", "stop"]),
        ("writes", ["file", "start", "login", "put", "repair", "login", "put", "stop"]),
        ("all", ["file", "start", "login", "put", "get", "repair", "login", "put", "get", "stop"]),
    ):
        async with (
            node(tmp_path, "--set", f"audit.level={level}", name=level) as running,
            asking(running.address) as asker,
        ):
            await asker.until_status(lambda status: status["ready"])
            assert failure(await asker.ask(put(1, "native"))) is None
            await asker.ask(get(2, "native"))
            await asker.ask(Query(3, "repair", 5000))
            async with grpc.aio.insecure_channel(running.address) as channel:
                stub: Any = DHTStub(channel)
                await stub.Put(pb.PutRequest(key="over gRPC", value=b"v", client_id="me", sequence=1))
                await stub.Get(pb.GetRequest(key="over gRPC"))
        folder = tmp_path / level / "audit"
        assert folder.exists() == (level != "off")
        told = [line for line in lines(folder) if line["what"] not in ("status", "topology")] if expected else []
        assert [line["what"] for line in told] == expected
        if level == "writes":
            by_native, by_grpc = (line for line in told if line["what"] == "put")
            assert (by_native["who"], by_native["keys"], by_native["trace"]) == ("asker", ["native"], "asker:1")
            assert (by_grpc["who"], by_grpc["keys"]) == ("me", ["over gRPC"])
            assert "127.0.0.1" in by_native["from"]
            assert "127.0.0.1" in by_grpc["from"]


@pytest.mark.real_time
@effect_of("audit.path")
async def test_the_log_is_stored_at_the_path(tmp_path: Path) -> None:
    arguments = ["--set", "audit.level=access", "--set", f"audit.path={tmp_path / 'deep' / 'log'}"]
    async with node(tmp_path, *arguments):
        pass
    assert [line["what"] for line in lines(tmp_path / "deep" / "log")] == ["file", "start", "stop"]
    assert not (tmp_path / "n").exists()
    (tmp_path / "file").touch()
    arguments[-1] = f"audit.path={tmp_path / 'file' / 'log'}"
    ended = await refused(tmp_path, "--port", 0, "--storage", "memory", *arguments)
    assert ended.code == FolderUnusable.exit_code
    assert ended.error.startswith(f"cannot keep the audit log in {tmp_path}/file/log: Not a directory; set audit.path")


def test_two_nodes_cannot_share_an_audit_path(tmp_path: Path) -> None:
    config = load_config(None, {}, {"dht.audit.level": "all", "dht.audit.path": str(tmp_path)})
    first = _auditor(config, 7000)
    second = _auditor(config, 7001)
    assert first is not None
    assert second is not None
    first.start("a")
    with pytest.raises(FolderUnusable, match="another node is writing"):
        second.start("b")
    first.stop()
    second.start("b")
    second.stop()


@effect_of("audit.keep_mb")
def test_audit_log_stays_within_its_size_limit(tmp_path: Path) -> None:
    for keep_mb in (4, 8):
        folder = tmp_path / str(keep_mb)
        settings = {"dht.audit.level": "all", "dht.audit.keep_mb": keep_mb, "dht.audit.path": str(folder)}
        auditor = _auditor(load_config(None, {}, settings), 7000)
        assert auditor is not None
        auditor.start("n")
        for _ in range(120):
            auditor.log.write("put", keys=["k" * 100_000])
            auditor.log.turn()
        auditor.stop()
        size = sum(path.stat().st_size for path in find_files([folder]))
        assert keep_mb << 19 < size <= keep_mb << 20

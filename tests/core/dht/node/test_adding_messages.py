"""Follows CONTRIBUTING.md's steps for adding a message or a gRPC call, in a copy of the source tree."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.real_time
ROOT = Path(__file__).parents[4]

CALL = """
import asyncio

from cluster import Cluster
from served import serving

from agi.core.dht.proto import dht_pb2 as pb

async def count():
    async with Cluster(1, factor=1) as cluster, serving(cluster.node(0)) as served:
        for key in ("a1", "a2", "b"):
            await served.put(key)
        counted = await served.stub.Count(pb.ScanRequest(prefix="a"))
        print(counted.keys, cluster.node(0).client_calls.operations["scan"].keys)
        print((await served.stub.Persist(pb.PersistRequest(key="b"))).found)

asyncio.run(count())
"""
MESSAGE = """
import asyncio

from cluster import Cluster

from agi.core.dht.protocol.wire.messages import Echo

async def echo():
    async with Cluster(1, factor=1) as cluster:
        await cluster.connected()
        wire = await cluster.wire(0, "c")
        wire.link.send(Echo(7, b"k"))
        while not wire.heard:
            await asyncio.sleep(0)
        print(wire.heard[-1])

asyncio.run(echo())
"""


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    shutil.copytree(ROOT / "src", tmp_path / "src", ignore=shutil.ignore_patterns("__pycache__"))
    return tmp_path


def _put_before(path: Path, line: str, more: str) -> None:
    text = path.read_text(encoding="utf-8")
    assert text.count(line) == 1, f"{path.name} has no single {line!r}"
    path.write_text(text.replace(line, more + line), encoding="utf-8")


def _run(copy: Path, program: str) -> subprocess.CompletedProcess[str]:
    tests = ROOT / "tests/core/dht"
    # Coverage of the copy would count its lines as untested.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("COVERAGE")}
    environment |= {"PYTHONPATH": os.pathsep.join(map(str, (copy / "src", tests, tests / "node")))}
    return subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, timeout=60)


def test_new_message_needs_a_catalog_entry(copy: Path) -> None:
    dht = copy / "src/agi/core/dht"
    _put_before(
        dht / "protocol/wire/messages.py",
        "class Get(Request):",
        "class Echo(Request):\n    key: bytes\n\n\n"
        "class EchoReply(Message):\n    id: int\n    key: bytes = b''\n    error: WireError | None = None\n\n\n",
    )
    _put_before(
        dht / "node/handlers/client_requests.py",
        "    def follow(",
        "    def echo(self, session, link, request):\n"
        "        link.send(type(refuse(request, None))(request.id, request.key))\n\n",
    )
    catalog = dht / "protocol/catalog.py"
    assert "a catalog entry with a unique wire number; missing for: Echo" in _run(copy, MESSAGE).stderr
    _put_before(catalog, "    11: m.GetReply,", "    251: m.EchoReply,\n")
    audit = '_untraced(ALL, "echo", lambda e: (e.key,))'
    row = '    MessageRow(250, m.Echo, "client_requests.echo", denies_wait, ' + audit + "{}),\n"
    _put_before(catalog, "    MessageRow(10, ", row.format(""))
    assert "missing 1 required positional argument: 'refusal'" in _run(copy, MESSAGE).stderr
    whole = catalog.read_text(encoding="utf-8").replace(row.format(""), row.format(", _whole(m.EchoReply)"))
    catalog.write_text(whole, encoding="utf-8")
    done = _run(copy, MESSAGE)
    assert done.stdout.splitlines()[-1] == "EchoReply(id=7, key=b'k', error=None)", done.stderr


@pytest.mark.linux  # The imitation of macOS has no code generators.
def test_a_grpc_call_needs_a_proto_entry_and_a_table_row(copy: Path) -> None:
    dht = copy / "src/agi/core/dht"
    _put_before(dht / "proto/dht.proto", "  rpc BatchGet(", "  rpc Count(ScanRequest) returns (CountResponse);\n")
    _put_before(dht / "proto/dht.proto", "message ScanRequest {", "message CountResponse {\n  uint64 keys = 1;\n}\n\n")
    # A conditional write whose request has none of the fields that identify a retry.
    _put_before(dht / "proto/dht.proto", "  rpc BatchGet(", "  rpc Persist(PersistRequest) returns (TouchResponse);\n")
    _put_before(dht / "proto/dht.proto", "message ScanRequest {", "message PersistRequest {\n  string key = 1;\n}\n\n")
    subprocess.run(
        [ROOT / "scripts/make_proto", "--write", Path(sys.executable).parent], cwd=copy, check=True, timeout=60
    )
    assert "calls of dht.proto without a row in CALLS: Count, Persist" in _run(copy, CALL).stderr
    calls = dht / "node/grpc/calls.py"
    _put_before(
        dht / "node/grpc/keys.py",
        "async def scan(",
        "async def count(gateway: Gateway, asked: messages.Scan, call: ServiceCall) -> pb.CountResponse:\n"
        "    return pb.CountResponse(keys=len((await scan(gateway, asked, call)).entries))\n\n\n",
    )
    _put_before(
        calls,
        '    "BatchGet": CallRow(',
        '    "Count": CallRow(requests.scan, keys.count, "scan", ALL, "count", lambda it: [it.prefix]),\n',
    )
    _put_before(
        dht / "node/grpc/requests.py",
        "def batch_get(",
        "def persist(request: pb.PersistRequest, call: ServiceCall) -> messages.Update:\n"
        "    return update(pb.TouchRequest(key=request.key), call)\n\n\n",
    )
    _put_before(
        calls,
        '    "BatchGet": CallRow(',
        '    "Persist": CallRow(requests.persist, keys.touch, "update", WRITES, "touch", _key),\n',
    )
    done = _run(copy, CALL)
    assert done.stdout.splitlines()[-2:] == ["2 1", "True"], done.stderr

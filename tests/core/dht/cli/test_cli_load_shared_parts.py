"""`load` restores a multi-key value even if clients delete the live value's parts meanwhile."""

from __future__ import annotations

import json
from base64 import b64encode
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from cluster import Cluster
from redis_callers import Caller, empty_cache, pairs, quiet

from agi.core.dht import DHTClient
from agi.core.dht.cli.transfer.rows import LoadItem
from agi.core.dht.cli.transfer.shared_parts import copy_shared_parts
from agi.core.dht.cognitive.sessions import Sessions
from agi.core.dht.errors import Unavailable
from agi.core.dht.integrations import journal
from agi.core.dht.jobs.backup import CHUNKS
from agi.core.dht.parts.redis_lists import LONG_LIST, MARK, SequenceHead
from agi.core.dht.protocol.formats.chunked_list import PIECE, Segment, encode_chunk
from agi.core.dht.protocol.registers.queues import QueueHead, RequeuedJob, head_of, place_of

STREAM = [f"XADD k {number}-1 f {'v' * 200}" for number in range(1, 200)]


def client_with(keys: list[str]) -> Any:
    return SimpleNamespace(iterate_keys=lambda prefix, page_size: (key for key in keys if key.startswith(prefix)))


def unavailable(prefix: str, page_size: int) -> None:
    raise Unavailable("no quorum")


@pytest.mark.parametrize(
    ("writes", "reads"),
    [
        ([f"HSET k {pairs(range(3000))}"], ["HGETALL k"]),
        ([f"HSET old {pairs(range(3000))}", "RENAME old k"], ["HGETALL k"]),
        ([f"RPUSH k {pairs(range(1500))}"], ["LRANGE k 0 -1"]),
        (
            [*STREAM, "XGROUP CREATE k g 0", "XREADGROUP GROUP g c STREAMS k >"],
            ["XRANGE k - +", "XRANGE k 100 101", "XPENDING k g"],
        ),
    ],
    ids=["hash", "renamed", "list", "stream"],
)
async def test_a_loaded_collection_shares_no_parts_with_the_live_one(writes: list[str], reads: list[str]) -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        for command in writes:
            await ask(command)
        await quiet(ask)
        before = [await ask(command) for command in reads]
        [whole] = [whole async for whole in client.iterate_whole("k")]
        live = [entry.key for entry in whole.parts]
        dumped = [LoadItem("-", entry.key, entry.value) for entry in (*whole.parts, whole.entry)]
        assert live
        assert list(copy_shared_parts(client_with([]), dumped)) == dumped
        assert list(copy_shared_parts(client_with(live), dumped[1:]))[-1] == dumped[-1]
        cannot_scan: Any = SimpleNamespace(iterate_keys=unavailable)
        assert list(copy_shared_parts(cannot_scan, dumped))[-1] != dumped[-1]

        await client.put_many({item.key: item.value for item in copy_shared_parts(client_with(live), dumped)})
        await client.delete_many(live)
        empty_cache()
        assert [await ask(command) for command in reads] == before


@pytest.mark.parametrize("options", [(), ("--atomic",)], ids=["batches", "atomic"])
def test_load_renames_the_chunks_only_of_a_list_that_exists(dht: Any, tmp_path: Path, options: tuple[str, ...]) -> None:
    name = f"reloaded{len(options)}"
    chunk = f"resp:piece:{name}:" + "03" * 9
    manifest = MARK + LONG_LIST + msgspec.msgpack.encode(SequenceHead([Segment(1, PIECE, b"\3" * 9)]))
    rows = {chunk: encode_chunk([b"a"]), name: manifest}
    file = tmp_path / "keys.jsonl"
    file.write_text(
        json.dumps([{"key": key, "value_base64": b64encode(value).decode()} for key, value in rows.items()])
    )
    for copies in (1, 2):
        assert dht("load", *options, str(file)).code == 0
        after = tmp_path / f"{copies}.jsonl"
        assert dht("dump", "--to", str(after), name).code == 0
        keys = [json.loads(line).get("key") for line in after.read_text().splitlines()]
        assert name in keys
        assert (chunk in keys) == (copies == 1)


async def load_while_the_parts_are_deleted(client: DHTClient, key: str) -> list[str]:
    """Loads a dump of a value over it, and then deletes the previous parts as a writer would. Returns their keys."""
    [whole] = [whole async for whole in client.iterate_whole(key)]
    live = [entry.key for entry in whole.parts]
    dumped = [LoadItem("-", entry.key, entry.value) for entry in (*whole.parts, whole.entry)]
    assert live
    assert list(copy_shared_parts(client_with([]), dumped)) == dumped
    assert list(copy_shared_parts(client_with(live), dumped[1:]))[-1] == dumped[-1]
    await client.put_many({item.key: item.value for item in copy_shared_parts(client_with(live), dumped)})
    await client.delete_many(live)
    return live


@pytest.mark.parametrize("id_kind", ["r", "0"], ids=["current", "hexadecimal"])
async def test_a_loaded_journal_shares_no_parts_with_the_live_one(
    monkeypatch: pytest.MonkeyPatch, id_kind: str
) -> None:
    for name, value in {
        "CHUNK_BYTES": 100,
        "LARGE_BYTES": 200,
        "UNINDEXED_SEGMENTS_MAX": 3,
        "RECORDS": id_kind,
    }.items():
        monkeypatch.setattr(journal, name, value)
    records = [bytes([number]) * (5, 80, 250)[number % 3] for number in range(40)]
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        log = journal.Journal(client, "chat:1", small_bytes=10)
        for record in records:
            await log.append([record])
        live = await load_while_the_parts_are_deleted(client, "chat:1")
        assert any(key.endswith("x") for key in live) == (id_kind == "r")
        assert await log.newest() == records


async def test_a_loaded_session_shares_no_parts_with_the_live_one() -> None:
    turns = [{"turn_id": f"t{number}", "text": "hello"} for number in range(200)]
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        sessions = Sessions(client)
        await sessions.create("a:1")
        for first in range(0, len(turns), 20):
            await sessions.append("a:1", turns[first : first + 20])
        live = await load_while_the_parts_are_deleted(client, "session:a:1")
        assert any(key.endswith(":i") for key in live)
        await sessions.append("a:1", [turns[0], {"turn_id": "t200", "text": "later"}])
        assert [turn.turn_id for turn in await sessions.turns("a:1", 300)] == [f"t{number}" for number in range(201)]


def test_a_requeued_job_keeps_its_attempts_in_a_renamed_chunk() -> None:
    run = Segment(1, PIECE, b"\3" * 8)
    head = QueueHead(again=[RequeuedJob(run, 2)], reported_failures={place_of(run): 1})
    dumped = [
        LoadItem("-", f"queue:q:piece:{run.id.hex()}", encode_chunk([b"job"])),
        LoadItem("-", "queue:q:head", msgspec.msgpack.encode(head)),
    ]
    assert list(copy_shared_parts(client_with([]), dumped)) == dumped
    copy, _, loaded = copy_shared_parts(client_with([dumped[0].key]), dumped)
    run.id = bytes.fromhex(copy.key.removeprefix("queue:q:piece:"))
    assert head_of(loaded.value) == QueueHead(again=[RequeuedJob(run, 2)], reported_failures={place_of(run): 1})


def test_an_index_of_a_queue_may_precede_its_chunks_but_must_not_lack_one() -> None:
    chunk = Segment(1, PIECE, b"\3" * 8)
    index = Segment(1, PIECE + 1, b"\4" * 8)
    dumped = [
        LoadItem("-", f"queue:q:piece:{index.id.hex()}", msgspec.msgpack.encode([chunk])),
        LoadItem("-", f"queue:q:piece:{chunk.id.hex()}", encode_chunk([b"job"])),
        LoadItem("-", "queue:q:head", msgspec.msgpack.encode(QueueHead(runs=[index]))),
    ]
    client = client_with([dumped[0].key])
    index_copy, _, chunk_copy, _, head = copy_shared_parts(client, dumped)
    assert CHUNKS.references(head.key, head.value) == [index_copy.key] != [dumped[0].key]
    assert CHUNKS.references(index_copy.key, index_copy.value) == [chunk_copy.key] != [dumped[1].key]
    assert list(copy_shared_parts(client, dumped[::2]))[-1] == dumped[-1]


@pytest.mark.parametrize("is_complete", [True, False])
def test_a_value_is_loaded_only_if_its_streamed_part_is(dht: Any, tmp_path: Path, is_complete: bool) -> None:
    name = f"streamed-part-{is_complete}"
    manifest = MARK + LONG_LIST + msgspec.msgpack.encode(SequenceHead([Segment(1, PIECE, b"\3" * 9)]))
    piece = {"piece": "1/1" if is_complete else "1/2", "piece_base64": encode_chunk([b"a"])}
    rows = [{"key": f"resp:piece:{name}:" + "03" * 9, **piece}, {"key": name, "value_base64": manifest}]
    file = tmp_path / "keys.json"
    file.write_bytes(msgspec.json.encode(rows))
    dht("put", name, "intact")
    assert dht("load", str(file)).code == (0 if is_complete else 26)
    after = dht("dump", name)
    assert after.code == 0
    assert ("intact" in after.text) != is_complete


def test_a_load_continues_after_a_value_whose_streamed_part_failed(dht: Any) -> None:
    manifest = MARK + LONG_LIST + msgspec.msgpack.encode(SequenceHead([Segment(1, PIECE, b"\3" * 9)]))
    rows = [
        {"key": "resp:piece:torn:" + "03" * 9, "piece": "1/2", "piece_base64": b"a"},
        {"key": "torn", "value_base64": manifest},
        {"key": "torn-next", "piece": "1/1", "piece_base64": b"a"},
        {"key": "torn-last", "value": "stored"},
    ]
    assert dht("load", "-", stdin=msgspec.json.encode(rows)).code == 26
    assert dht("get", "torn-last").out == b"stored"

"""`load` restores a large Redis collection even if clients delete the live value's parts meanwhile."""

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

from agi.core.dht.cli.transfer.rows import LoadItem
from agi.core.dht.cli.transfer.shared_parts import with_own_parts
from agi.core.dht.errors import Unavailable
from agi.core.dht.parts.redis_lists import LONG_LIST, MARK, SequenceHead
from agi.core.dht.protocol.formats.chunked_list import PIECE, Segment, encode_chunk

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
        assert live and list(with_own_parts(client_with([]), dumped)) == dumped
        assert list(with_own_parts(client_with(live), dumped[1:]))[-1] == dumped[-1]
        cannot_scan: Any = SimpleNamespace(iterate_keys=unavailable)
        assert list(with_own_parts(cannot_scan, dumped))[-1] != dumped[-1]

        await client.put_many({item.key: item.value for item in with_own_parts(client_with(live), dumped)})
        await client.delete_many(live)
        empty_cache()
        assert [await ask(command) for command in reads] == before


def test_load_renames_the_chunks_only_of_a_list_that_exists(dht: Any, tmp_path: Path) -> None:
    chunk = "resp:piece:reloaded:" + "03" * 9
    manifest = MARK + LONG_LIST + msgspec.msgpack.encode(SequenceHead([Segment(1, PIECE, b"\3" * 9)]))
    rows = {chunk: encode_chunk([b"a"]), "reloaded": manifest}
    file = tmp_path / "keys.jsonl"
    file.write_text(
        json.dumps([{"key": key, "value_base64": b64encode(value).decode()} for key, value in rows.items()])
    )
    for copies in (1, 2):
        assert dht("load", str(file)).code == 0
        after = tmp_path / f"{copies}.jsonl"
        assert dht("dump", "--to", str(after), "reloaded").code == 0
        keys = [json.loads(line).get("key") for line in after.read_text().splitlines()]
        assert "reloaded" in keys and (chunk in keys) == (copies == 1)

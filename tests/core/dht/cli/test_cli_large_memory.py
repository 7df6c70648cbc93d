"""Exports hold no large value in memory, and imports never store one without its chunks."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from agi.core.dht import SyncDHTClient
from agi.core.dht.cli.commands import dump
from agi.core.dht.client.api import parts
from agi.core.dht.client.sync.bridge import runner_of, unwrap
from agi.core.dht.integrations.journal import Journal
from agi.core.dht.parts import journals, large
from lab.chunked import delete_chunked, put_chunked

KEY = "spooled:k"


@pytest.fixture
def client(cluster: Any) -> Iterator[SyncDHTClient]:
    with SyncDHTClient() as client:
        client.connect(cluster.connect)
        yield client
        delete_chunked(client, KEY)
        client.delete_prefix(large.chunk_prefix(KEY))


def test_exports_stream_a_value_and_restart_if_it_is_replaced(
    dht: Any, client: SyncDHTClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    value = random.Random(1).randbytes((8 << 20) + 1)
    sizes = list[int]()
    read = large.read_range
    put_chunked(client, KEY, bytes(9 << 20))

    async def read_range(*given: Any) -> bytes | None:
        sizes.append(given[-1])
        if len(sizes) == 2:
            await asyncio.to_thread(put_chunked, client, KEY, value)
        return await read(*given)

    monkeypatch.setattr(large, "read_range", read_range)
    monkeypatch.setattr(dump, "IN_MEMORY_BYTES_MAX", 1 << 20)
    assert dht("dump", "spooled:", "--live", "--to", str(tmp_path / "out")).code == 0
    assert (tmp_path / "out/k").read_bytes() == value
    with client.lock("spooled") as lock:
        former = lock.fence.token
    with client.lock("spooled") as lock:
        assert dht("get", KEY, "--fence", f"spooled:{lock.fence.token}").out == value
    assert dht("get", KEY, "--fence", f"spooled:{former}").code == 28
    assert max(sizes) < len(value)


@pytest.mark.parametrize("name", [large.new_id(KEY, "0" * 16), "0" * 16])
def test_a_manifest_is_loaded_only_with_all_of_its_chunks(name: str, dht: Any, client: SyncDHTClient) -> None:
    head = large.LargeHead(3, 2, name)
    manifest = KEY, large.packed(head)
    first, last = zip(head.chunk_names(KEY), (b"ab", b"c"), strict=True)

    def load(*rows: tuple[str, bytes]) -> tuple[int, bytes | None]:
        lines = msgspec.json.encode([{"key": key, "value_base64": value} for key, value in rows])
        return dht("load", "-", "--allow-repeats", stdin=lines).code, client.get(KEY)

    client.put(KEY, b"old")
    assert load(last, manifest) == (26, b"old"), "the first chunk has been collected"
    assert load(manifest, (KEY, b"later")) == (0, b"later")
    assert load(first, manifest, last) == (0, b"abc")
    assert client.exists(first[0]) == (name != "0" * 16), "the nodes collect only chunks that name their key"
    client.delete_many([first[0], last[0]])  # A collector had already chosen them.
    assert client.get(KEY) == b"abc"


def test_values_that_look_like_manifests_are_copied_exactly_or_refused(
    dht: Any, client: SyncDHTClient, tmp_path: Path
) -> None:
    values = {
        "chunked": large.packed(large.LargeHead(3, 2, large.new_id("x", "0" * 16))),
        "inline": large.packed(large.LargeHead(2, 2, small=b"hi")),
    }
    for name, value in values.items():
        put_chunked(client, f"marked:{name}", value)
    assert dht("load", "-", "--prefix", "marked:rows:", stdin=dht("dump", "marked:").out).code == 0
    assert {name: client.get(f"marked:rows:marked:{name}") for name in values} == values
    client.delete_prefix("marked:rows:")
    dumped = dht("dump", "marked:", "--to", str(tmp_path))
    assert dumped.code == 26
    assert "refused: 'marked:inline'" in dumped.err
    assert dht("load", str(tmp_path), "--prefix", "marked:files:").code == 0
    assert dict(client.iterate("marked:files:")) == {"marked:files:chunked": values["chunked"]}
    client.delete_prefix("marked:")


def test_journals_are_exported_in_parts_and_reported_if_one_is_missing(
    dht: Any, client: SyncDHTClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    wait = runner_of(client)
    records = [bytes([number]) * 9000 for number in range(5)]
    held = list[int]()
    chats = [Journal(unwrap(client), f"chats:{name}", ttl_seconds=3600) for name in "ab"]
    for number, chat in enumerate(chats):
        for record in records[number:]:
            wait(chat.append([record]))

    def entries_of(whole: parts.EntryWithParts) -> Any:
        held.extend(len(part.value) for part in whole.parts)
        return parts.entries_of(whole)

    monkeypatch.setattr(dump, "entries_of", entries_of)
    monkeypatch.setattr(dump, "IN_MEMORY_BYTES_MAX", 10_000)
    monkeypatch.setattr(parts, "PARTS_AT_ONCE", 2)
    rows = dht("dump", "chats:").out
    assert held == [0] * 9
    client.delete_prefix("chats:")
    assert dht("load", "-", stdin=rows).code == 0
    assert [wait(chat.newest()) for chat in chats] == [records, records[1:]]
    client.delete(next(iter(client.iterate_keys(journals.chunk_key("chats:a", "")))))
    dumped = dht("dump", "chats:")
    assert dumped.code == dht("load", "-", stdin=dumped.out).code == 26
    client.delete_prefix("chats:")

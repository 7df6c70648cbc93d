"""Values that consist of several keys are read and deleted together with their parts."""

from __future__ import annotations

import asyncio
import doctest
import io
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster

from agi.core.dht import ConfigError, Consistency, DHTClient, InvalidKey, parts
from agi.core.dht.client.api import large_values
from agi.core.dht.client.api.admin.rescue import RescuingPartsStore
from agi.core.dht.client.api.parts import EntryWithParts, PartsStore
from agi.core.dht.client.api.scan import ScanCursor
from agi.core.dht.cognitive import Sessions
from agi.core.dht.parts.large import CHUNKS, MARK, chunk_prefix, new_id
from lab.chunked import put_chunked

PACKAGE = """
import json
from agi.core.dht import Parts

ALBUMS = Parts(
    prefix="photo:",
    heads="album:",
    named=lambda key, value: [f"photo:{key[6:]}:{name}" for name in json.loads(value)],
    head=lambda part: "album:" + part.split(":")[1],
)
NOTHING = 7
"""


@pytest.fixture
async def client() -> AsyncIterator[DHTClient]:
    async with Cluster(3) as cluster:
        yield await cluster.client()


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Installs a package that declares the parts of its values."""
    info = tmp_path / "my_albums-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: my-albums\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[agi_dht.parts]\nalbums = my_albums:ALBUMS\n")
    (tmp_path / "my_albums.py").write_text(PACKAGE)
    monkeypatch.syspath_prepend(tmp_path)
    parts.declared.cache_clear()
    yield info
    sys.modules.pop("my_albums", None)
    parts.declared.cache_clear()


async def wholes(client: DHTClient, prefix: str = "") -> dict[str, EntryWithParts]:
    return {whole.entry.key: whole async for whole in client.iterate_whole(prefix)}


async def keys(client: DHTClient) -> list[str]:
    return [key async for key in client.iterate_keys()]


async def talk(client: DHTClient, name: str, count: int) -> None:
    sessions = Sessions(client)
    await sessions.create(name, exist_ok=True)
    await sessions.append(name, [{"turn_id": f"{i}", "text": "x"} for i in range(count)])


async def test_each_value_is_yielded_with_its_parts(client: DHTClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_values, "CHUNK_BYTES", 1000)
    await client.put_many({f"{letter}{i}": b"plain" for letter in "amz" for i in range(40)})
    await put_chunked(client, "model:w", bytes(5500), ttl_seconds=500)
    await talk(client, "s1", 100)
    found = await wholes(client)
    assert len(found) == 122
    assert list(found) == sorted(found)
    assert not any(whole.lacks for whole in found.values())
    weights = found["model:w"]
    session = found["session:s1"]
    assert weights.entry.value == bytes(5500)
    assert weights.parts == []
    assert weights.entry.expires_ms
    assert [part.key.startswith("session-part:s1:") for part in session.parts] == [True, True]
    assert list(await wholes(client, "session")) == ["session:s1"]
    assert list(await wholes(client, "session-part:s1:")) == [part.key for part in session.parts], (
        "the prefix selects them"
    )


async def test_ordinary_keys_among_parts_are_yielded_and_deleted(client: DHTClient) -> None:
    own = ["a", "journal:2026", "journal:ada:1798362941719602", "journal:" + "z" * 1016, "k", "mem-by:ada", "mem:ada"]
    own += ["mem:bob", "session-part:1", "session-part:z"]
    hidden = {"journal::note": b"free", "journal:b:0123456789abcder": b"", "journal:b:0123456789abcdef": b"\x91\xc4\1v"}
    await client.put_many({**dict.fromkeys(own, b"85"), "mem:bob": b"", **hidden})  # Both values parse as protobuf.
    await talk(client, "s1", 100)
    found = [whole async for whole in client.iterate_whole()]
    assert [whole.entry.key for whole in found] == [*own, "session:s1"]
    assert not any(whole.lacks for whole in found)
    assert await client.delete_prefix("j") == 3
    assert await client.delete_prefix("") == 8
    assert await keys(client) == sorted(hidden)


async def test_a_concurrently_replaced_value_is_a_consistent_snapshot(
    client: DHTClient, package: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.put_many({"photo:1:a": b"1", "photo:1:b": b"1", "album:1": b'["a", "b"]'})
    read = client.get_entries
    times = 0

    async def replaced_before(names: Any, **options: Any) -> Any:
        nonlocal times
        times += 1
        if times < 4:
            await client.put_many({f"photo:1:{times}": b"%d" % times, "album:1": b'["%d"]' % times})
            await client.delete_many(["photo:1:a", "photo:1:b", f"photo:1:{times - 1}"])
        return await read(names, **options)

    monkeypatch.setattr(client, "get_entries", replaced_before)
    (whole,) = (await wholes(client, "album:")).values()
    assert times == 4
    assert not whole.lacks
    assert whole.entry.value == b'["3"]'
    assert [part.value for part in whole.parts] == [b"3"]


@pytest.mark.parametrize("photo", [b"small", bytes(5500), MARK], ids=["small", "chunked", "escaped"])
async def test_the_dump_of_a_single_node_has_whole_parts(
    photo: bytes, package: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_values, "CHUNK_BYTES", 1000)
    async with Cluster(1) as cluster:
        client = await cluster.client()
        damaged = dict[str, str]()
        await put_chunked(client, "photo:1:a", photo)
        await client.put("album:1", b'["a"]')
        store = RescuingPartsStore(client, damaged.__setitem__, damaged.__setitem__)
        (album,) = await store.next_values(store.start_scan())
        assert [part.value for part in album.parts] == [photo]
        assert not damaged
        if await client.delete_prefix(chunk_prefix("photo:1:a")):
            (album,) = await store.next_values(store.start_scan())
            assert album.lacks
            assert list(damaged) == ["photo:1:a"]


async def test_missing_parts_are_reported(client: DHTClient, package: Path) -> None:
    await client.put_many({"photo:1:b": b"1", "album:1": b'["a", "b"]', "album:2": b"{", "x": MARK + b"?"})
    found = await wholes(client)
    assert found["album:1"].lacks == "1 of its 2 parts are missing, such as 'photo:1:a'"
    assert [part.key for part in found["album:1"].parts] == ["photo:1:b"]
    assert "cannot determine the parts of 'album:2'" in found["album:2"].lacks
    assert found["x"].entry.value == MARK + b"?"
    assert not found["x"].lacks
    assert await client.delete_prefix("") == 3


@pytest.mark.parametrize("prefix", [None, b"", 0])
async def test_a_prefix_must_be_a_string(client: DHTClient, prefix: Any) -> None:
    await client.put("k", b"v")
    with pytest.raises(InvalidKey, match="must be a str"):
        await client.delete_prefix(prefix)
    with pytest.raises(InvalidKey, match="must be a str"):
        await anext(client.iterate_whole(prefix))
    assert await client.get("k") == b"v"


async def test_delete_prefix_deletes_parts_too(
    client: DHTClient, package: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_values, "CHUNK_BYTES", 1000)
    await client.put_many(
        {"photo:1:a": b"1", "photo:2:a": b"1", "album:1": b'["a"]', "album:2": b'["a"]', "album": b""}
    )
    await put_chunked(client, "album:1:cover", b"[" + bytes(5000))
    await talk(client, "s1", 100)
    assert await client.delete_prefix("album:1") == 2
    assert await client.delete_prefix("session:") == 1
    assert await keys(client) == ["album", "album:2", "photo:2:a"]


async def test_a_writer_forgets_the_turns_that_a_copy_has_rolled_back(client: DHTClient) -> None:
    sessions = Sessions(client)

    async def add(name: str, first: int, end: int) -> None:
        for start in range(first, end, 10):
            await sessions.append("s", [{"turn_id": f"{name}{i}"} for i in range(start, start + 10)])

    await sessions.create("s")
    await add("a", 0, 30)
    copy = (await wholes(client))["session:s"]
    await add("bad", 30, 130)
    await client.put_many({entry.key: entry.value for entry in (*copy.parts, copy.entry)})
    await add("good", 30, 130)
    assert await Sessions(client).append("s", [{"turn_id": "good35"}]) == 130


async def test_a_growing_conversation_is_read_completely(client: DHTClient) -> None:
    await talk(client, "s", 90)
    over = asyncio.Event()

    async def go_on() -> None:
        count = 90
        while not over.is_set():
            count = count + 7
            await talk(client, "s", count)

    speaker = asyncio.create_task(go_on())
    try:
        for _ in range(30):
            whole = (await wholes(client, "session:"))["session:s"]
            assert not whole.lacks
            assert [part.key for part in whole.parts] == parts.parts_of("session:s", whole.entry.value)
    finally:
        over.set()
        await speaker


@pytest.mark.parametrize("told", ["my_albums:NOTHING", "my_albums:GONE", "my_album:ALBUMS"])
def test_an_invalid_declaration_is_named_in_the_error(package: Path, told: str) -> None:
    (package / "entry_points.txt").write_text(f"[agi_dht.parts]\nalbums = {told}\n")
    with pytest.raises(ConfigError, match=f"^{told}, an entry point of agi_dht.parts, "):
        parts.declared()


@pytest.mark.parametrize("key", ["a", "a:b", "100%3A:~:%", "é\0\n", "x" * 900])
def test_a_chunk_name_identifies_its_key(key: str) -> None:
    piece = f"{chunk_prefix(key)}{new_id(key, '0123456789abcdef')}:00000001"
    assert CHUNKS.head(piece) == key
    assert len(piece.encode()) <= 1024


def test_a_chunk_name_does_not_identify_a_long_key() -> None:
    for key in ("x" * 1024, ":" * 400):
        piece = f"{chunk_prefix(key)}{new_id(key, '0123456789abcdef')}:00000001"
        assert CHUNKS.head(piece) is None
        assert len(piece.encode()) <= 1024


def test_scan_range_can_exclude_prefixes() -> None:
    def left(low: str, high: str) -> list[tuple[str, str]]:
        cursor = ScanCursor(low.encode(), high.encode(), False, 1, Consistency.ONE, 1.0)
        return [(span.low.decode(), span.high.decode()) for span in cursor.without([b"m:", b"c-:", b"c:"])]

    assert left("", "") == [("", "c-:"), ("c-;", "c:"), ("c;", "m:"), ("m;", "")]
    assert left("c:1", "d") == [("c;", "d")]
    assert left("c", "c-:5") == [("c", "c-:")]
    assert left("d", "e") == [("d", "e")]
    assert left("m:", "m;") == []


def test_doctest() -> None:
    result = doctest.testmod(parts)
    assert result.attempted > 0
    assert result.failed == 0


async def test_a_chunked_manifest_is_read_with_its_parts(package) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        await client.put("photo:1:a", b"1")
        async with client.open_writer("album:1") as writer:
            await writer.write(b'["a"]' + b" " * (2 << 20))
        assert [part.key for part in (await wholes(client))["album:1"].parts] == ["photo:1:a"]


async def test_a_chunked_manifest_that_lacks_a_part_keeps_its_content(client: DHTClient, package: Path) -> None:
    album = b'["a", "b"]' + b" " * (1 << 20)
    await client.put("photo:1:a", b"1")
    await put_chunked(client, "album:1", album)
    whole = (await wholes(client))["album:1"]
    assert len(whole.entry.value) == len(album)
    assert [part.key for part in whole.parts] == ["photo:1:a"]
    assert "photo:1:b" in whole.lacks


@pytest.mark.parametrize("size", [0, 8 << 20])
async def test_a_dump_has_the_parts_of_a_manifest_of_any_size(client: DHTClient, package: Path, size: int) -> None:
    await client.put("photo:1:a", b"1")
    await client.put("album:1", b'["a"]' + b" " * size)
    store = PartsStore(client)
    store.spool = io.BytesIO()
    (album,) = await store.next_values(store.start_scan())
    assert [part.key for part in album.parts] == ["photo:1:a"]

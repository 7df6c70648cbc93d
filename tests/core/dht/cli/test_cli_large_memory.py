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
from agi.core.dht.parts import large

KEY = "spooled:k"


@pytest.fixture
def client(cluster: Any) -> Iterator[SyncDHTClient]:
    with SyncDHTClient() as client:
        client.connect(cluster.connect)
        yield client
        client.delete_large(KEY)
        client.delete_prefix(large.pieces_under(KEY))


def test_exports_read_a_value_in_parts_and_start_again_if_it_is_replaced(
    dht: Any, client: SyncDHTClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    value, sizes, read = random.Random(1).randbytes((8 << 20) + 1), list[int](), large.read_range
    client.put_large(KEY, bytes(9 << 20))

    async def read_range(*given: Any) -> bytes | None:
        sizes.append(given[-1])
        if len(sizes) == 2:
            await asyncio.to_thread(client.put_large, KEY, value)
        return await read(*given)

    monkeypatch.setattr(large, "read_range", read_range)
    monkeypatch.setattr(dump, "SPOOL_BYTES", 1 << 20)
    assert dht("dump", "spooled:", "--to", str(tmp_path / "out")).code == 0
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
    manifest, first, last = (KEY, large.packed(head)), *zip(head.pieces(KEY), (b"ab", b"c"), strict=True)

    def load(*rows: tuple[str, bytes]) -> tuple[int, bytes | None]:
        lines = msgspec.json.encode([{"key": key, "value_base64": value} for key, value in rows])
        return dht("load", "-", stdin=lines).code, client.get(KEY)

    client.put(KEY, b"old")
    assert load(last, manifest) == (26, b"old"), "the first chunk has been collected"
    assert load(manifest, (KEY, b"later")) == (0, b"later")
    assert load(first, manifest, last) == (0, b"abc")
    assert client.exists(first[0]) == (name != "0" * 16), "the nodes collect only chunks that name their key"
    client.delete_many([first[0], last[0]])  # A collector had already chosen them.
    assert client.get(KEY) == b"abc"

"""`keep_ttl` preserves a key's expiry time, including on older nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from cluster import LOST, Cluster

from agi.core.dht import DHTClient, Entry, InvalidRequest, OutcomeUnknown, VersionConflict
from agi.core.dht.coordinator import consensus
from agi.core.dht.protocol.registers.consensus import EDIT, TOUCH
from agi.core.dht.protocol.wire.messages import Message, Op, Update, UpdateReply

WRITES: list[Callable[[DHTClient, int], Any]] = [
    lambda client, version: client.put("k", b"2", keep_ttl=True),
    lambda client, version: client.put("k", b"2", if_version=version, keep_ttl=True),
    lambda client, version: client.compare_and_set("k", b"1", b"2", keep_ttl=True),
    lambda client, version: client.update("k", lambda value: b"2", keep_ttl=True),
]


async def entry(client: DHTClient, key: str = "k") -> Entry:
    found = await client.get_entry(key)
    assert found is not None
    return found


def older(monkeypatch: pytest.MonkeyPatch) -> None:
    """Restricts the nodes to the operations of the previous version."""
    known = consensus.validate

    def validate(op: Op) -> None:
        if op.kind > TOUCH:
            raise InvalidRequest(f"unknown operation {op.kind}, or condition {op.condition}")
        known(op)

    monkeypatch.setattr(consensus, "validate", validate)


@pytest.mark.parametrize("write", WRITES)
async def test_the_new_value_expires_when_the_old_one_would_have(write: Callable[[DHTClient, int], Any]) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        version = await client.put("k", b"1", ttl_seconds=100)
        before = await entry(client)
        await write(client, version)
        after = await entry(client)
        assert (after.value, after.expires_at) == (b"2", before.expires_at) and after.version > before.version
        await client.touch("k", None)
        await client.compare_and_set("k", b"2", b"1")
        await write(client, (await entry(client)).version)
        assert (await entry(client)).expires_at is None


@pytest.mark.parametrize("write", WRITES)
async def test_older_nodes_get_the_remaining_ttl(
    write: Callable[[DHTClient, int], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    older(monkeypatch)
    async with Cluster(3) as cluster:
        client = await cluster.client()
        version = await client.put("k", b"1", ttl_seconds=100)
        before = await entry(client)
        _, count = await asyncio.gather(write(client, version), client.incr("n"))
        after = await entry(client)
        assert after.value == b"2" and count == 1
        assert abs((after.expires_at or 0) - (before.expires_at or 0)) < 10_000


async def test_conditions_are_enforced_on_older_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    older(monkeypatch)
    async with Cluster(3) as cluster:
        client = await cluster.client()
        version = await client.put("k", b"1", ttl_seconds=100)
        for refused in (
            client.put("k", b"2", if_version=version - 1, keep_ttl=True),
            client.put("k", b"2", if_absent=True, keep_ttl=True),
            client.compare_and_set("k", b"other", b"2", keep_ttl=True),
        ):
            with pytest.raises(VersionConflict) as conflict:
                await refused
            assert conflict.value.version == version
        assert (await entry(client)).value == b"1"


async def test_a_write_that_fails_over_to_an_older_node_is_not_applied_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(3, hasty=True) as cluster:
        client = await cluster.client()
        version = await client.put("k", b"1", ttl_seconds=100, if_absent=True)
        asked: list[str] = []

        def rule(src: str, dst: str, message: Message) -> tuple[float, ...] | None:
            if isinstance(message, Update) and message.ops[0].kind == EDIT:
                asked.append(dst)
            if asked and src == asked[0] and isinstance(message, UpdateReply):
                older(monkeypatch)
                return LOST  # type: ignore[return-value]
            return None

        cluster.rule(rule)
        with pytest.raises(OutcomeUnknown):
            await client.put("k", b"2", if_version=version, keep_ttl=True)
        assert len(asked) > 1 and (await entry(client)).value == b"2"


async def test_combined_updates_leave_the_same_ttl_as_sequential_ones() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()

        async def together(*steps: tuple[bytes | None, float | None]) -> Entry:
            await client.put("k", b"1", ttl_seconds=100)
            await asyncio.gather(
                *(
                    client.update("k", lambda _, value=value: value, ttl_seconds=ttl, keep_ttl=ttl is None)
                    for value, ttl in steps
                )
            )
            return await entry(client)

        first = await together((b"2", None), (b"3", None))
        assert first.expires_at is not None and first.expires_at - first.updated_at < 101_000
        longer = await together((b"2", 5000), (b"3", None))
        assert longer.expires_at is not None and longer.expires_at - longer.updated_at > 1_000_000
        assert (await together((None, None), (b"3", None))).expires_at is None


async def test_keep_ttl_cannot_be_combined_with_ttl_seconds() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        for call in (
            client.put("k", b"v", ttl_seconds=1, keep_ttl=True),
            client.put("k", b"v", keep_ttl=1),  # type: ignore[arg-type]  # that is the test
            client.compare_and_set("k", b"v", None, keep_ttl=True),
            client.update("k", lambda value: value, ttl_seconds=1, keep_ttl=True),
        ):
            with pytest.raises(InvalidRequest):
                await call
        assert await client.get("k") is None

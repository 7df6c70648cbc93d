"""The SDK's own conformance suite for session stores, and the SDK calls that read from them."""

from __future__ import annotations

import asyncio
import uuid

import anyio
import pytest
from claude_agent_sdk import (
    InMemorySessionStore,
    delete_session_via_store,
    fork_session_via_store,
    get_session_messages_from_store,
    list_sessions_from_store,
    project_key_for_directory,
    tag_session_via_store,
)
from claude_agent_sdk.testing import run_session_store_conformance
from rig import Rig

from agi.core.dht.integrations.claude_agent import DHTSessionStore


async def test_sdk_conformance_suite_passes(client, prefix) -> None:
    await run_session_store_conformance(lambda: DHTSessionStore(client, prefix=f"{prefix}{uuid.uuid4()}:"))


def entries(session: str, count: int, size: int = 10):
    """Returns a conversation in which each message is the child of the previous one."""
    ids = [str(uuid.uuid4()) for _ in range(count)]
    for number, (id, parent) in enumerate(zip(ids, [None, *ids], strict=False)):
        role = "assistant" if number % 2 else "user"
        yield {
            "type": role,
            "uuid": id,
            "parentUuid": parent,
            "sessionId": session,
            "timestamp": f"2026-01-01T00:{number // 60:02}:{number % 60:02}.000Z",
            "message": {"role": role, "content": f"{number} \u00e9" * size},
        }


async def test_sdk_calls_match_the_in_memory_store(client, prefix) -> None:
    ours = DHTSessionStore(client, prefix=prefix)
    theirs = InMemorySessionStore()
    session = str(uuid.uuid4())
    key = {"project_key": project_key_for_directory(), "session_id": session}
    said = [*entries(session, 300, 5000)]
    for store in (ours, theirs):
        for first in range(0, 300, 7):
            await store.append(key, said[first : first + 7])
        await store.append(key, [{"type": "mode", "mode": "x"}])
        await tag_session_via_store(store, session, "stars")
    assert (await ours.load(key))[:301] == (await theirs.load(key))[:301]
    assert len(await get_session_messages_from_store(ours, session)) == 300
    [listed] = await list_sessions_from_store(ours)
    assert (listed.session_id, listed.tag) == (session, "stars")
    forked = await fork_session_via_store(ours, session)
    assert len(await get_session_messages_from_store(ours, forked.session_id)) == 300
    await delete_session_via_store(ours, session)
    await delete_session_via_store(ours, forked.session_id)
    assert [*client.iterate_keys(prefix), *client.iterate_keys(f"journal:{prefix[:-1]}")] == []


async def test_a_call_that_the_sdk_retries_is_deduplicated(client, prefix) -> None:
    store = DHTSessionStore(client, prefix=prefix)
    session = str(uuid.uuid4())
    key = {"project_key": "p", "session_id": session}
    said = [*entries(session, 4)]
    await asyncio.gather(*(store.append(key, said) for _ in range(3)))
    assert await store.load(key) == said


@pytest.mark.parametrize("start", ["with a subagent", "by an older version", "with a shorter TTL"])
def test_subagents_last_as_long_as_their_session(start: str) -> None:
    day_s = 86_400
    key = {"project_key": "p", "session_id": "s"}
    sub = {**key, "subpath": "sub"}
    said = [{"type": "user"}]
    with Rig() as rig:
        client = rig.client()
        store = DHTSessionStore(client, ttl_seconds=day_s)
        first = DHTSessionStore(client, ttl_seconds=day_s / 5) if start == "with a shorter TTL" else store
        for each in [sub] if start == "with a subagent" else [key, sub]:
            rig.run(first.append(each, said))
        if start == "by an older version":  # It gives all of a session's keys the plain TTL.
            for name, _ in rig.run(client.scan("claude-agent:")):
                rig.run(client.touch(name, day_s))
        rig.move_clock(0.1 * day_s)
        rig.run(store.append(key, said))
        rig.move_clock(0.99 * day_s)
        assert rig.run(store.load(sub)) == said
        rig.move_clock(0.02 * day_s)
        assert rig.run(store.load(sub)) is None
        assert rig.run(store.list_subkeys(key)) == []


def test_works_under_trio(nodes, client, prefix) -> None:
    """The SDK runs under trio, too."""
    key = {"project_key": "p", "session_id": "s"}

    async def work(store: DHTSessionStore) -> list:
        async with store:
            await store.append(key, [{"type": "user", "uuid": "1"}])
            assert [each["session_id"] for each in await store.list_sessions("p")] == ["s"]
            return await store.load(key)

    for store in (DHTSessionStore(client, prefix=prefix), DHTSessionStore.connect(nodes, prefix=prefix)):
        assert anyio.run(work, store, backend="trio") == [{"type": "user", "uuid": "1"}]


@pytest.mark.parametrize("earlier_days", [None, 0.5, 1, 1.5, 30])
def test_subagents_survive_a_change_of_the_ttl(earlier_days: float | None) -> None:
    day_s = 86_400
    key = {"project_key": "p", "session_id": "s"}
    said = [{"type": "user"}]
    with Rig() as rig:
        client = rig.client()
        for name, days in (("earlier", earlier_days), ("later", 1)):
            store = DHTSessionStore(client, ttl_seconds=days and days * day_s)
            for each in (key, {**key, "subpath": name}):
                rig.run(store.append(each, said))
        for _ in range(3):
            rig.move_clock(0.8 * day_s)
            rig.run(store.append(key, said))
        assert rig.run(store.list_subkeys(key)) == ["earlier", "later"]

"""An active conversation keeps its whole history, and expires after its TTL."""

from __future__ import annotations

import asyncio
import time

import pytest
from langgraph.checkpoint.conformance.test_utils import generate_checkpoint, generate_metadata

from agi.core.dht.integrations.claude_agent import DHTSessionStore
from agi.core.dht.integrations.langgraph import DHTSaver
from agi.core.dht.integrations.openai_agents import DHTSession

DAY_S = 86_400
PICTURE = "x" * (9 << 20)


class Thread:
    """A graph whose first step stores a value that later steps only reference."""

    def __init__(self, client, **named) -> None:
        self.saver = DHTSaver(client, **named)
        self.held: dict[str, str] = {}
        self.config = {"configurable": {"thread_id": "1", "checkpoint_ns": ""}}

    def speak(self) -> None:
        changed = {name: self.saver.get_next_version(None, None) for name in (["said"] if self.held else ["said", "a"])}
        self.held |= changed
        checkpoint = generate_checkpoint(channel_values={"said": 1, "a": PICTURE}, channel_versions={**self.held})
        self.config = self.saver.put(self.config, checkpoint, generate_metadata(), changed)

    def whole(self) -> bool:
        found = self.saver.get_tuple({"configurable": {"thread_id": "1"}})
        return found is not None and found.checkpoint["channel_values"] == {"said": 1, "a": PICTURE}


class Session:
    def __init__(self, client, **named) -> None:
        self.session = DHTSession(client, "1", **named)
        self.said = 0

    def speak(self) -> None:
        asyncio.run(self.session.add_items([{"role": "user", "content": PICTURE if not self.said else "more"}]))
        self.said += 1

    def whole(self) -> bool:
        return len(asyncio.run(self.session.get_items())) == self.said


class Transcript:
    """A session whose subagent spoke only once."""

    key = {"project_key": "p", "session_id": "s"}

    def __init__(self, client, **named) -> None:
        self.store = DHTSessionStore(client, **named)
        self.said = 0

    def speak(self) -> None:
        if not self.said:
            asyncio.run(self.store.append({**self.key, "subpath": "sub"}, [{"type": "user", "uuid": "0"}]))
        self.said += 1
        asyncio.run(self.store.append(self.key, [{"type": "user", "uuid": str(self.said)}]))

    def whole(self) -> bool:
        found = asyncio.run(self.store.load(self.key)), asyncio.run(self.store.load({**self.key, "subpath": "sub"}))
        return [found and len(found) for found in found] == [self.said, 1]


@pytest.mark.parametrize("kind", [Thread, Session, Transcript])
def test_an_active_conversation_does_not_expire(kind, client, prefix) -> None:
    talk = kind(client, prefix=prefix, ttl_seconds=DAY_S)
    talk.speak()
    for _ in range(2):
        for entry in client.iterate_entries(prefix):
            left = entry.expires_ms / 1000 - time.time()
            assert DAY_S - 60 < left < 1.5 * DAY_S + 60 or entry.key.endswith(":l")
            client.touch(entry.key, 60)  # Nearly a day goes by.
        client.delete(f"{prefix}1:l")  # The renewal marker expires earlier.
        talk.speak()
        assert talk.whole()


@pytest.mark.parametrize("kind", [Thread, Session, Transcript])
def test_conversation_without_a_ttl_never_expires(kind, client, prefix) -> None:
    talk = kind(client, prefix=prefix)
    talk.speak()
    assert {entry.expires_ms for entry in client.iterate_entries(prefix)} == {None}

"""OpenAI Agents SDK sessions: conversation history that agents on any machine can share."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any, TypeVar

from agi.core.dht.client import DHTClient, SyncDHTClient
from agi.core.dht.errors import InvalidRequest
from agi.core.dht.integrations.cache_base import KeepsValues
from agi.core.dht.integrations.frameworks import needs
from agi.core.dht.integrations.journal import Journal
from agi.core.dht.parts.escaping import part

with needs("openai-agents"):
    from agents import TResponseInputItem
    from agents.memory import (
        SessionABC,
        SessionSettings,
        await_session_mutation,
        coerce_session_settings,
        resolve_session_limit,
    )

__all__ = ["DHTSession"]


T = TypeVar("T")


class DHTSession(KeepsValues, SessionABC):
    """Stores the conversation history of one session.

        await Runner.run(agent, "Hello", session=DHTSession(client, "ada"))

    `DHTSession.connect("localhost:7000", session_id="ada")` creates a client for a single session. Loading the latest
    items takes one read, and saving a turn takes one conditional write.

    Args:
        client: a connected client, or None to use AGI_DHT_CONNECT (docs/integrations.md). Sessions may share one.
        session_id: identifies the session. Use the same id to continue it on any machine.
        prefix: the prefix of all keys.
        ttl_seconds: the session expires after this long without a new item. None means no expiry.
        session_settings: as for the SDK's own sessions, such as `{"limit": 50}`.
    """

    default_prefix = "openai-agents:"

    def __init__(
        self,
        client: DHTClient | SyncDHTClient | None = None,
        session_id: str | None = None,
        *,
        prefix: str | None = None,
        ttl_seconds: float | timedelta | None = None,
        session_settings: SessionSettings | dict[str, Any] | None = None,
    ) -> None:
        if not isinstance(session_id, str):
            raise InvalidRequest(f"session_id must be a str, as in DHTSession(client, 'ada'); got {session_id!r:.40}")
        self.session_id = session_id
        self.session_settings = coerce_session_settings(session_settings or {})
        super().__init__(client, prefix=prefix, ttl_seconds=ttl_seconds)

    async def get_items(self, limit: int | None = None) -> list[TResponseInputItem]:
        limit = resolve_session_limit(limit, self.session_settings)
        # Behind a wrapper, the runner learns of the limit only here, and then drops tool outputs whose calls were cut
        # off. The hook is private to the SDK, so a later version may lack it.
        if (window := getattr(self, "_take_history_window", lambda: None)()) is not None:
            window.limit = limit
        return [json.loads(record) for record in await self._do(lambda journal: journal.newest(limit)) or ()]

    _windowed_get_items = get_items

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        if items:
            records = [json.dumps(item).encode() for item in items]
            await await_session_mutation(self._do(lambda journal: journal.append(records)))

    async def pop_item(self) -> TResponseInputItem | None:
        record = await await_session_mutation(self._do(lambda journal: journal.pop()))
        return None if record is None else json.loads(record)

    async def clear_session(self) -> None:
        await await_session_mutation(self._do(lambda journal: journal.clear()))

    async def _do(self, call: Callable[[Journal], Awaitable[T]]) -> T:
        return await self._run(self._in_journal(part(self.session_id), call))

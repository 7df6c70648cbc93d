"""OpenAI Agents SDK sessions: conversation history that agents on any machine can share."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Awaitable, Callable
from datetime import timedelta
from itertools import takewhile
from typing import Any, TypeVar

from agi.core.dht.client import DHTClient, SyncDHTClient
from agi.core.dht.errors import InvalidRequest
from agi.core.dht.integrations.cache_base import KeepsValues
from agi.core.dht.integrations.frameworks import needs
from agi.core.dht.integrations.journal import Journal, Tail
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
    from agents.memory import session as sdk_session

__all__ = ["DHTSession"]


T = TypeVar("T")

_ONLY_BRANCH = ("main",)
_TAIL_ID = 1
"""The SDK tells the branches of a history apart by their last rows. A session has only one branch, and a compaction
compares the items themselves, so the id is constant."""


class DHTSession(KeepsValues, SessionABC):
    """Stores the conversation history of one session.

        await Runner.run(agent, "Hello", session=DHTSession(client, "ada"))

    `DHTSession.connect("localhost:7000", session_id="ada")` creates a client for a single session. Loading the latest
    items takes one read, and saving a turn takes one conditional write.

    `OpenAIResponsesCompactionSession` replaces a history with its summary atomically, also with `EncryptedSession`
    inside or outside it. If another writer has changed the history meanwhile, the SDK skips the compaction and logs
    that. A call of `run_compaction` needs a `response_id` in the mode `previous_response_id`. As with the SDK's own
    sessions, it also deletes the items beyond a `limit`, which automatic compaction keeps. If a subclass overrides
    `get_items` or `add_items`, the SDK clears the session before it adds the summary.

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
        if self._compaction_scope and (tail := sdk_session._compaction_tail.get()) is not None:  # noqa: SLF001  # The SDK has no hook.
            tail.row_id = _TAIL_ID
        return _items((await self._tail(limit)).records)

    _windowed_get_items = get_items

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        if items:
            records = _records(items)
            await self._write(lambda journal: journal.append(records))

    async def pop_item(self) -> TResponseInputItem | None:
        return await self._pop_item_with_validation(bool)

    async def clear_session(self) -> None:
        await self._write(lambda journal: journal.clear())

    # --- the private hooks that the SDK's wrappers look for

    _validatable_pop = pop_item

    async def _pop_item_with_validation(
        self, validate: Callable[[TResponseInputItem], object]
    ) -> TResponseInputItem | None:
        """Lets `EncryptedSession` leave an item that it cannot decrypt."""
        record = await self._write(lambda journal: journal.pop(lambda record: validate(json.loads(record))))
        return None if record is None else json.loads(record)

    @property
    def _compaction_scope(self) -> tuple[str] | None:
        """Makes manual compactions use a snapshot too. Otherwise they overwrite what others have added meanwhile and,
        behind `EncryptedSession`, clear the session before they add the summary."""
        return _ONLY_BRANCH if hasattr(sdk_session, "_compaction_tail") and not self._is_customized else None

    async def _get_compaction_snapshot(
        self, limit: int, *, prune_prefix: Callable[[TResponseInputItem], bool] | None = None
    ) -> Any:
        """Returns the newest items for a compaction, with a function that replaces a suffix of them unless the history
        has changed. That also deletes the oldest items for as long as `prune_prefix` holds."""
        if self._is_customized:
            return None
        tail = await self._tail(limit)

        async def replace_suffix(start: int, summary: list[TResponseInputItem]) -> bool:
            old = tail.since(start)
            new = _records(summary)
            if prune_prefix is not None and old.start:
                older = (await self._tail(None)).records[: old.start]
                if expired := len([*takewhile(prune_prefix, map(json.loads, older))]):
                    old = Tail(0, older + old.records)
                    new = older[expired:] + new
            return await self._write(lambda journal: journal.replace(old, new))

        snapshot = sdk_session._CompactionSnapshot(_items(tail.records), not tail.start, replace_suffix)  # noqa: SLF001  # The SDK has no hook.
        return dataclasses.replace(snapshot, tail_id=_TAIL_ID) if self._compaction_scope else snapshot

    @property
    def _is_customized(self) -> bool:
        """Whether a subclass reads or writes items in its own way, which the hooks must not bypass."""
        kind = type(self)
        return kind.get_items is not DHTSession.get_items or kind.add_items is not DHTSession.add_items

    async def _tail(self, limit: int | None) -> Tail:
        return await self._do(lambda journal: journal.tail(limit))

    async def _write(self, call: Callable[[Journal], Awaitable[T]]) -> T:
        result: T = await await_session_mutation(self._do(call))
        return result

    async def _do(self, call: Callable[[Journal], Awaitable[T]]) -> T:
        return await self._run(self._in_journal(part(self.session_id), call))


def _records(items: list[TResponseInputItem]) -> list[bytes]:
    return [json.dumps(item).encode() for item in items]


def _items(records: list[bytes]) -> list[TResponseInputItem]:
    return [json.loads(record) for record in records]

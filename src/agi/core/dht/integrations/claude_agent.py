"""Claude Agent SDK session store: keeps transcripts in the cluster, so that any machine can resume a session.

Each key under the prefix is an append-only log (integrations/journal.py). Colons and long names are escaped:

    PROJECT:SESSION             the transcript, with its summary as the log's metadata
    PROJECT:SESSION:SUBPATH     the transcript of a subagent
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable
from typing import Any

from agi.core.dht.cognitive.common import now_ms
from agi.core.dht.integrations.cache_base import KeepsValues
from agi.core.dht.integrations.frameworks import needs
from agi.core.dht.parts.escaping import part
from agi.core.dht.parts.journals import opened

with needs("claude-agent"):
    from claude_agent_sdk import SessionStore, fold_session_summary
    from claude_agent_sdk.types import (
        SessionKey,
        SessionListSubkeysKey,
        SessionStoreEntry,
        SessionStoreListEntry,
        SessionSummaryEntry,
    )


SMALL_BYTES = 0
"""Zero stores all transcript entries in separate chunks. This keeps each transcript's main key small, because listing
sessions reads all of them."""


class DHTSessionStore(KeepsValues, SessionStore):
    """Stores session transcripts.

        ClaudeAgentOptions(session_store=DHTSessionStore.connect("localhost:7000"), resume=session_id)

    Args:
        client: a connected client, or None to use AGI_DHT_CONNECT (docs/integrations.md).
        prefix: the prefix of all keys.
        ttl_seconds: a session and its subagents expire after this long without a new entry. None means no expiry.
    """

    default_prefix = "claude-agent:"

    async def append(self, key: SessionKey, entries: list[SessionStoreEntry]) -> None:
        if entries:
            records = [json.dumps(entry).encode() for entry in entries]
            note = _note_updater(key, entries)
            await self._run(self._in_journal(_name(key), lambda journal: journal.append(records, note), SMALL_BYTES))
            if self.ttl_seconds:
                await self._run(self._keys.touch(_session(key), self.ttl_seconds))
                await self._run(self._keys.renew(f"{_session(key)}:"))

    async def load(self, key: SessionKey) -> list[SessionStoreEntry] | None:
        records = await self._run(self._in_journal(_name(key), lambda journal: journal.newest()))
        if records is None:
            return None
        entries = [json.loads(record) for record in records]
        seen: set[str] = set()
        return [entry for entry in entries if not _is_duplicate(entry, seen)]

    async def list_sessions(self, project_key: str) -> list[SessionStoreListEntry]:
        return [
            {"session_id": note["name"], "mtime": note["mtime"]}
            async for note in self._run_each(self._notes(f"{part(project_key)}:"))
        ]

    async def list_session_summaries(self, project_key: str) -> list[SessionSummaryEntry]:
        return [note["summary"] async for note in self._run_each(self._notes(f"{part(project_key)}:"))]

    async def list_subkeys(self, key: SessionListSubkeysKey) -> list[str]:
        return [note["name"] async for note in self._run_each(self._notes(f"{_session(key)}:"))]

    async def delete(self, key: SessionKey) -> None:
        await self._run(self._in_journal(_name(key), lambda journal: journal.clear()))
        if not key.get("subpath"):
            await self._run(self._keys.delete_prefix(f"{_session(key)}:"))

    async def _notes(self, under: str) -> AsyncIterator[dict[str, Any]]:
        """Yields the metadata (session summary) stored with each transcript directly under the name `under`."""
        async for entry in self._keys.iterate_entries(under):
            if ":" not in entry.key[len(under) :]:
                yield json.loads(opened(entry.value).note)


def _session(key: SessionKey | SessionListSubkeysKey) -> str:
    return f"{part(key['project_key'])}:{part(key['session_id'])}"


def _name(key: SessionKey) -> str:
    subpath = key.get("subpath")
    return _session(key) + (f":{part(subpath)}" if subpath else "")


def _note_updater(key: SessionKey, entries: list[SessionStoreEntry]) -> Callable[[bytes], bytes]:
    """Returns a function that updates a transcript's stored summary to include these new entries."""
    now = now_ms()

    def update_note(note: bytes) -> bytes:
        if subpath := key.get("subpath"):
            return json.dumps({"name": subpath}).encode()
        old: dict[str, Any] = json.loads(note) if note else {"mtime": 0, "summary": None}
        mtime = max(now, old["mtime"])
        summary = {**fold_session_summary(old["summary"], key, entries), "mtime": mtime}
        return json.dumps({"name": key["session_id"], "mtime": mtime, "summary": summary}).encode()

    return update_note


def _is_duplicate(entry: SessionStoreEntry, seen: set[str]) -> bool:
    """Returns whether an entry is a duplicate, which happens when the SDK retries a failed call."""
    uuid = entry.get("uuid")
    if uuid is None:
        return False
    if uuid in seen:
        return True
    seen.add(uuid)
    return False

"""Claude Agent SDK session store: keeps transcripts in the cluster, so that any machine can resume a session.

Each key under the prefix is an append-only log (integrations/journal.py). Colons and long names are escaped:

    PROJECT:SESSION             the transcript, with its summary as the log's metadata
    PROJECT:SESSION:SUBPATH     the transcript of a subagent
    PROJECT:SESSION::l          a marker that ties the subagents to the session's transcript

A session expires, or is deleted, when its transcript does. Its subagents outlive it, so that they need to be renewed
only now and then. The marker outlives them in turn. If it exists without a transcript, the subagents are leftovers:
readers ignore them, and the next writer deletes them. Without a marker they stand alone, as before the session's first
entry.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable
from typing import Any

from agi.core.dht.client.extension import core_of
from agi.core.dht.cognitive.common import now_ms
from agi.core.dht.integrations.cache_base import KeepsValues
from agi.core.dht.integrations.frameworks import needs
from agi.core.dht.parts.escaping import part
from agi.core.dht.parts.journals import opened
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.types import TTL_MS_MAX, Entry

with needs("claude-agent"):
    from claude_agent_sdk import SessionStore, fold_session_summary
    from claude_agent_sdk.types import (
        SessionKey,
        SessionListSubkeysKey,
        SessionStoreEntry,
        SessionStoreListEntry,
        SessionSummaryEntry,
    )

__all__ = ["DHTSessionStore"]


SMALL_BYTES = 0
"""Zero stores all transcript entries in separate chunks. This keeps each transcript's main key small, because listing
sessions reads all of them."""
RENEWED_AFTER = 0.25
SUBAGENT_TTLS = 1.5
MARKER_TTLS = 3.0
"""Multiples of the session's TTL: the marker's age at which the subagents are renewed, the subagents' TTL, and the
marker's TTL."""
CONCURRENT_RENEWALS = 128
"""How many of a session's subagent transcripts have their TTL renewed concurrently."""


class DHTSessionStore(KeepsValues, SessionStore):
    """Stores session transcripts.

        ClaudeAgentOptions(session_store=DHTSessionStore.connect("localhost:7000"), resume=session_id)

    An update takes a few small requests, however long the session is. Entries that the SDK resends are stored once. A
    new session with the id of an expired one starts empty.

    Args:
        client: a connected client, or None to use AGI_DHT_CONNECT (docs/integrations.md).
        prefix: the prefix of all keys.
        ttl_seconds: a session and its subagents expire after this long without a new entry. None means no expiry.
    """

    default_prefix = "claude-agent:"
    _needs_quorum = True

    async def append(self, key: SessionKey, entries: list[SessionStoreEntry]) -> None:
        if entries:
            records = [json.dumps(entry).encode() for entry in entries]
            await self._run(self._append(key, records, _note_updater(key, entries)))

    async def load(self, key: SessionKey) -> list[SessionStoreEntry] | None:
        records = await self._run(self._in_journal(_name(key), lambda journal: journal.newest()))
        if records is None or (key.get("subpath") and await self._run(self._has_ended(_session(key)))):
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
        session = _session(key)
        names = [note["name"] async for note in self._run_each(self._notes(f"{session}:"))]
        has_ended: bool = bool(names) and await self._run(self._has_ended(session))
        return [] if has_ended else names

    async def delete(self, key: SessionKey) -> None:
        if key.get("subpath"):
            await self._run(self._in_journal(_name(key), lambda journal: journal.clear()))
        else:
            await self._run(self._delete_session(_session(key)))

    async def _append(self, key: SessionKey, records: list[bytes], note: Callable[[bytes], bytes]) -> None:
        session = _session(key)
        is_subagent = bool(key.get("subpath"))
        marker = (await self._keys.get_entries([_renewal_marker_key(session)]))[_renewal_marker_key(session)]
        exists = bool(marker or self.ttl_seconds) and await self._keys.exists(session)
        if marker and not exists:
            await self._delete_leftovers(session)
            marker = None
        ttl_seconds = self._ttl(SUBAGENT_TTLS if exists or not is_subagent else 1)
        if is_due := self._is_renewal_due(marker):
            names = await self._subagents(session)
            for first in range(0, len(names), CONCURRENT_RENEWALS):
                await all_of(self._keys.touch(name, ttl_seconds) for name in names[first : first + CONCURRENT_RENEWALS])
            if exists:
                await self._mark(session, MARKER_TTLS)
        if exists and is_subagent:
            await self._keys.touch(session, self.ttl_seconds)
        await self._in_journal(
            _name(key), lambda journal: journal.append(records, note), SMALL_BYTES, ttl_seconds if is_subagent else None
        )
        # Only now, because a marker without a transcript makes the subagents look like leftovers.
        if is_due and not exists and not is_subagent:
            await self._mark(session, MARKER_TTLS)

    def _is_renewal_due(self, marker: Entry | None) -> bool:
        """Returns whether it is time to renew the TTLs of a session's subagents, which could otherwise expire before
        the session's newest entry. `marker` is the key that records their last renewal, and the TTL at that time."""
        if marker is None or marker.expires_ms is None:
            return bool(self.ttl_seconds)
        left_s = (marker.expires_ms - core_of(self._dht).time.latest_expiry_ms()) / 1000
        is_same_ttl = float(marker.value or 0) == self.ttl_seconds
        return not self.ttl_seconds or not is_same_ttl or left_s < (MARKER_TTLS - RENEWED_AFTER) * self.ttl_seconds

    def _ttl(self, factor: float) -> float | None:
        return self.ttl_seconds and min(factor * self.ttl_seconds, TTL_MS_MAX / 1000)

    async def _mark(self, session: str, factor: float) -> None:
        await self._keys.put_many(
            {_renewal_marker_key(session): str(self.ttl_seconds or "").encode()}, self._ttl(factor)
        )

    async def _has_ended(self, session: str) -> bool:
        # The marker is written after the transcript, so it must be read first.
        return await self._keys.exists(_renewal_marker_key(session)) and not await self._keys.exists(session)

    async def _subagents(self, session: str) -> list[str]:
        return [name async for name in self._keys.iterate_keys(f"{session}:") if name != _renewal_marker_key(session)]

    async def _delete_session(self, session: str) -> None:
        if not await self._keys.exists(_renewal_marker_key(session)):
            await self._mark(session, SUBAGENT_TTLS)
        await self._in_journal(session, lambda journal: journal.clear())
        await self._delete_leftovers(session)

    async def _delete_leftovers(self, session: str) -> None:
        await self._keys.delete_many(await self._subagents(session))
        await self._keys.delete_many([_renewal_marker_key(session)], whole=False)

    async def _notes(self, under: str) -> AsyncIterator[dict[str, Any]]:
        """Yields the metadata (session summary) stored with each transcript directly under the name `under`."""
        async for entry in self._keys.iterate_entries(under):
            if ":" not in entry.key[len(under) :]:
                yield json.loads(opened(entry.value).note)


def _session(key: SessionKey | SessionListSubkeysKey) -> str:
    return f"{part(key['project_key'])}:{part(key['session_id'])}"


def _renewal_marker_key(session: str) -> str:
    return f"{session}::l"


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

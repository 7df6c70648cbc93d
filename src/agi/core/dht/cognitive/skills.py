"""A registry of skills, looked up by hash, by id or by search.

skill:HASH              an immutable definition
skill-versions:ID       the hashes of a skill's versions, the current one last
skill-stats:ID          the skill's usage statistics
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
from collections.abc import Collection, Mapping
from typing import Any

from google.protobuf.json_format import MessageToDict

from agi.core.dht.client import DHTClient, LiveCopy, Transaction
from agi.core.dht.cognitive.atomic import transact_with_retries
from agi.core.dht.cognitive.codec import Proto
from agi.core.dht.cognitive.common import checked_client, checked_id, now_ms, read_all
from agi.core.dht.errors import ClientClosed, DHTError, InvalidRequest, InvalidValue, NotFound
from agi.core.dht.proto.dht_cognitive_pb2 import SkillDefinition, SkillStats, SkillVersions
from agi.core.dht.runtime.retry import TRY_S
from agi.core.dht.types import real_number, whole_number

VERSIONS_MAX = 1000
"""How many versions are listed per skill. Older ones can still be read by hash."""
FRESH_S = 10.0

_log = logging.getLogger("agi.core.dht.cognitive")
_SKILL = Proto(SkillDefinition)
_STATS = Proto(SkillStats)
_VERSIONS = Proto(SkillVersions)


class SkillRegistry:
    """Stores versioned skill definitions and their usage statistics, shared by all agents.

    Args:
        client: a connected client. `SyncSkillRegistry` takes a `SyncDHTClient`.
        fresh_seconds: the maximum age of the in-process cache that `find` searches. New versions reach the cache
            immediately, but statistics may be this stale.

    >>> async def example(client: DHTClient) -> None:
    ...     skills = SkillRegistry(client)
    ...     await skills.register({"skill_id": "grasp", "name": "Grasp a cup", "category": "motion"})
    ...     await skills.record("grasp", success=True, duration_ms=900)
    ...     for skill in await skills.find(text="cup", min_success=0.5):
    ...         print(skill.skill_id)
    """

    def __init__(self, client: DHTClient, *, fresh_seconds: float = FRESH_S) -> None:
        seconds = real_number(fresh_seconds)
        if seconds is None or seconds < 0:
            raise InvalidRequest(f"fresh_seconds must be a non-negative number; got {fresh_seconds!r:.40}")
        self._client = checked_client(client, self)
        self._fresh_s = seconds
        self._renewal = asyncio.Lock()
        self._renewed_at = float("-inf")
        self._followed: LiveCopy | None = None
        """A live copy of all skills' version lists, or None if they must be scanned."""
        self._changes = 0
        self._skills: dict[str, SkillDefinition] = {}
        """Cached definitions by hash. They are immutable."""
        self._current: dict[str, str] = {}
        self._stats: dict[str, SkillStats] = {}

    async def register(self, skill: SkillDefinition | Mapping[str, Any], *, skill_hash: str | None = None) -> str:
        """Registers a definition as the current version of its skill, and returns its hash.

        Definitions with equal fields have the same hash. If `skill_hash` is given and does not match, raises
        InvalidValue. Also raises InvalidKey.
        """
        made = _SKILL.message(skill)
        made.DiscardUnknownFields()  # They are not part of the hash.
        key = _versions(made.skill_id)
        name = hash_of(made)
        if skill_hash is not None and skill_hash != name:
            raise InvalidValue(f"the skill {made.skill_id!r:.80} has the hash {name}, not {skill_hash!r:.80}")

        data = _SKILL.encode(made)

        async def store(tx: Transaction) -> None:
            hashes = [each for each in _hashes(await tx.get(key)) if each != name]
            tx.put(_key(name), data)
            tx.put(key, SkillVersions(hashes=[*hashes, name][-VERSIONS_MAX:]).SerializeToString())

        await transact_with_retries(self._client, store)
        self._renewed_at = float("-inf")
        return name

    async def get(self, skill_hash: str) -> SkillDefinition | None:
        """Returns the skill with this hash, or None. Raises InvalidValue if the stored definition does not match the
        hash."""
        data = await self._client.get(_key(skill_hash))
        return None if data is None else _checked(skill_hash, data)

    async def current(self, skill_id: str) -> SkillDefinition | None:
        """Returns the version of a skill that was registered last, or None."""
        hashes = await self.versions(skill_id)
        return await self.get(hashes[-1]) if hashes else None

    async def versions(self, skill_id: str) -> list[str]:
        """Returns the hashes of a skill's versions. The last one is current."""
        return _hashes(await self._client.get(_versions(skill_id)))

    async def retire(self, skill_id: str) -> bool:
        """Removes a skill and its statistics from the registry. Its versions can still be read by hash. Returns whether
        the skill existed."""
        key = _versions(skill_id)

        async def remove(tx: Transaction) -> bool:
            existed = await tx.get(key) is not None
            tx.delete(key)
            tx.delete(_stats(skill_id))
            return existed

        existed = await transact_with_retries(self._client, remove)
        self._renewed_at = float("-inf")
        return existed

    async def record(self, skill_id: str, *, success: bool, duration_ms: int = 0) -> SkillStats:
        """Counts one use of a skill, and returns its statistics. Raises NotFound, InvalidRequest."""
        took = whole_number(duration_ms)
        if took is None or took < 0 or not isinstance(success, bool):
            raise InvalidRequest("success must be a bool, and duration_ms a non-negative integer")
        if not await self._client.exists(_versions(skill_id)):
            raise NotFound(f"there is no skill {skill_id!r:.80}: call register() first")

        def counted(value: bytes | None) -> bytes:
            stats = _STATS.decode(value or b"")
            stats.executions += 1
            stats.successes += success
            stats.total_duration_ms += took
            stats.last_used_ms = now_ms()
            return stats.SerializeToString()

        return _STATS.decode(await self._client.update(_stats(skill_id), counted) or b"")

    async def stats(self, skill_id: str) -> SkillStats:
        """Returns the statistics of a skill. All are 0 if it was never used."""
        return _STATS.decode(await self._client.get(_stats(skill_id)) or b"")

    async def find(
        self,
        *,
        text: str = "",
        category: str = "",
        conditions: Collection[str] | None = None,
        min_success: float = 0.0,
        limit: int = 10,
    ) -> list[SkillDefinition]:
        """Returns the current versions of matching skills, ranked by keyword matches and then by success rate.

        Args:
            text: keywords. At least one must occur in a skill's name, description or category.
            conditions: the conditions that currently hold. Skills with any other precondition are excluded.
            min_success: the minimum success rate, from 0 to 1. Any value above 0 excludes unused skills.
        """
        if (whole_number(limit) or 0) < 1 or isinstance(conditions, str):
            raise InvalidRequest("limit must be a positive integer, and conditions a list of strings")
        async with self._renewal:
            await self._renew()
        words = text.casefold().split()
        found = []
        for skill_id, name in self._current.items():
            skill = self._skills[name]
            score = _score(skill, words)
            rate = _rate(self._stats.get(skill_id))
            is_match = (score or not words) and category in ("", skill.category)
            if not is_match:
                continue
            is_applicable = conditions is None or set(skill.preconditions) <= set(conditions)
            if is_applicable and rate >= min_success:
                found.append((-score, -rate, skill_id, name))
        return [_SKILL.message(self._skills[name]) for _, _, _, name in sorted(found)[:limit]]

    async def _renew(self) -> None:
        """Refreshes the in-process cache of skills that `find` searches, if it is out of date. Fetches only the
        definitions that are not cached yet."""
        began = asyncio.get_running_loop().time()
        outdated = began - self._renewed_at >= self._fresh_s
        if not outdated and (self._followed is None or self._followed.changes == self._changes):
            return
        changes, versions = await self._versions(outdated=outdated)
        current = {key.removeprefix(_VERSIONS_PREFIX): _hashes(value)[-1] for key, value in versions.items()}
        if outdated:  # Statistics change on every use, so polling is cheaper than a watch.
            self._stats = {
                key.removeprefix(_STATS_PREFIX): _STATS.decode(value)
                async for key, value in self._client.iterate(_STATS_PREFIX)
            }
        missing = await read_all(self._client, [_key(name) for name in current.values() if name not in self._skills])
        skills = {name: self._skills[name] for name in current.values() if name in self._skills}
        for key, data in missing.items():
            if data is not None:
                name = key.removeprefix(_PREFIX)
                skills[name] = _checked(name, data)
        self._skills = skills
        self._changes = changes
        self._current = {skill_id: name for skill_id, name in current.items() if name in skills}
        if outdated:
            self._renewed_at = began

    async def _versions(self, *, outdated: bool) -> tuple[int, Mapping[str, bytes]]:
        """Returns the live copy's change count and all skills' version lists. Scans if watches are unavailable."""
        followed = self._followed
        self._followed = None
        try:
            if followed is None:
                followed = await self._client.copy(_VERSIONS_PREFIX).__aenter__()
            elif outdated:
                await followed.catch_up(TRY_S)
            changes = followed.changes
            versions = dict(followed)
        except ClientClosed:
            raise
        except DHTError as error:
            _log.debug("skills cannot be watched: %s", error)
            return 0, {key: value async for key, value in self._client.iterate(_VERSIONS_PREFIX)}
        self._followed = followed
        return changes, versions


_PREFIX = "skill:"
_VERSIONS_PREFIX = "skill-versions:"
_STATS_PREFIX = "skill-stats:"


def hash_of(skill: SkillDefinition) -> str:
    """Returns the SHA-256 of a skill's non-empty fields as JSON. The protobuf encoding is not canonical, and later
    versions may add fields."""
    fields = MessageToDict(skill, preserving_proto_field_name=True)
    text = json.dumps(fields, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(text.encode()).hexdigest()


def _checked(name: str, data: bytes) -> SkillDefinition:
    skill = _SKILL.decode(data)
    if hash_of(skill) != name:
        raise InvalidValue(f"the stored skill {name!r:.80} does not match its hash")
    return skill


def _hashes(value: bytes | None) -> list[str]:
    return list(_VERSIONS.decode(value or b"").hashes)


def _score(skill: SkillDefinition, words: list[str]) -> int:
    """Returns the keyword score. A match in the name counts double."""
    name = skill.name.casefold()
    rest = f"{skill.description} {skill.category}".casefold()
    return sum(2 if word in name else word in rest for word in words)


def _rate(stats: SkillStats | None) -> float:
    return stats.successes / stats.executions if stats is not None and stats.executions else 0.0


def _key(skill_hash: str) -> str:
    return _PREFIX + checked_id("skill_hash", skill_hash)


def _versions(skill_id: str) -> str:
    return _VERSIONS_PREFIX + checked_id("skill_id", skill_id)


def _stats(skill_id: str) -> str:
    return _STATS_PREFIX + checked_id("skill_id", skill_id)

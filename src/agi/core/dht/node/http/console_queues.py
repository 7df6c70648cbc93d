"""Completes the console's list of queues. The nodes report only the queues that have or had jobs, and no pauses."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from typing import Any

from agi.core.dht.errors import UNREADABLE, DHTError
from agi.core.dht.node.http.console_source import Source
from agi.core.dht.node.queue_stats import FINISHED_MAX, POLL_S, QueueStatsRow
from agi.core.dht.protocol.access import prefix_end
from agi.core.dht.protocol.wire.messages import Scan
from agi.core.dht.queues.keys import KEYS, QueueKeys
from agi.core.dht.runtime.clock import Clock
from agi.core.dht.types import Consistency

STEP_S = 1.0
"""The time limit for finding the queues, for polling those that no node reports, and for reading the pauses."""
PAGE_KEYS = 200


def _shows_queue(keys: QueueKeys, key: str) -> bool:
    """Returns whether a key is a queue's. An application's own key must not pass for one, because browsers that may not
    see keys get the names of queues."""
    return key == keys.head or key.startswith((f"{keys.prefix}job-", keys.extras))


class QueueList:
    """Finds and polls the queues that no node reports, at most every POLL_S."""

    def __init__(self, source: Source, clock: Clock) -> None:
        self._source = source
        self._clock = clock
        self._rows: dict[str, QueueStatsRow] = {}
        self._found_at = -math.inf
        self._has_all = False

    async def completed(self, reported: dict[str, dict[str, Any]]) -> tuple[list[dict[str, Any]], bool]:
        """Returns the reported rows and those of the other queues, with `paused` where that is true. Also returns
        whether every queue and pause is known."""
        if self._clock.monotonic() >= self._found_at + POLL_S:
            names = await self._names()
            self._rows = {name: self._rows.get(name) or QueueStatsRow(name) for name in names if name not in reported}
            await self._poll()
        now = self._clock.monotonic()
        rows = {name: row.described(now) for name, row in self._rows.items()} | reported
        knows_pauses = False
        with suppress(DHTError, TimeoutError):
            async with asyncio.timeout(STEP_S):
                for name in await self._paused(list(rows)):
                    rows[name] = {**rows[name], "paused": True}
                knows_pauses = True
        return list(rows.values()), self._has_all and knows_pauses

    async def _names(self) -> list[str]:
        """Returns the queues that it finds in time. It reads at most a page of each queue's keys."""
        names: dict[str, None] = {}
        start = KEYS.encode()
        end = prefix_end(start)
        with suppress(DHTError, TimeoutError):
            async with asyncio.timeout(STEP_S):
                while start:
                    scan = Scan(0, Consistency.QUORUM, int(1000 * STEP_S), start, end, PAGE_KEYS, keys_only=True)
                    page = await self._source.scan(scan)
                    found = [QueueKeys.of(key.decode()) for key in page.keys]
                    for key, (keys, _) in zip(page.keys, found, strict=True):
                        if keys is not None and _shows_queue(keys, key.decode()):
                            names[keys.name] = None
                    start = page.next and max([page.next, *(following.encode() for _, following in found)])
        self._has_all = not start
        self._found_at = self._clock.monotonic()
        return list(names)

    async def _poll(self) -> None:
        """Refreshes the rows that are most out of date."""
        with suppress(TimeoutError):
            async with asyncio.timeout(STEP_S):
                for name, _ in sorted(self._rows.items(), key=lambda pair: pair[1].polled)[:FINISHED_MAX]:
                    with suppress(DHTError, *UNREADABLE):  # The keys may hold foreign data.
                        survey = await self._source.lanes(name).survey()
                        self._rows[name] = QueueStatsRow.of(name, survey.status, self._clock.monotonic())

    async def _paused(self, names: list[str]) -> list[str]:
        paused = []
        for start in range(0, len(names), PAGE_KEYS):
            keys = {QueueKeys(name).paused: name for name in names[start : start + PAGE_KEYS]}
            found = await self._source.lanes(names[start]).plain.store.get(list(keys))
            paused += [keys[key] for key, value in found.items() if value is not None]
        return paused

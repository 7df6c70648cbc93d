"""One rank's side of a named barrier: it collects its children, reports to its parent, and passes on the release."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import secrets
from collections.abc import Iterable
from functools import partial
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from agi.core.dht.client.api.base import KeyValueClient, core_of
from agi.core.dht.client.core import record_reads
from agi.core.dht.client.ranks.environment import Rank, spanning_advice
from agi.core.dht.client.ranks.patient import KeyFollower, patiently
from agi.core.dht.client.ranks.tree import (
    Arrival,
    Outcome,
    Release,
    as_ranges,
    children_of,
    combined,
    disagreement,
    parent_of,
)
from agi.core.dht.errors import UNREADABLE, InvalidRequest, TimedOut
from agi.core.dht.protocol.formats.omitted_values import LARGE_RECORD_BYTES
from agi.core.dht.protocol.formats.record import hlc_of
from agi.core.dht.runtime.decoders import msgpack_decoder
from agi.core.dht.types import Consistency, Entry, encode_key

R = TypeVar("R", Arrival, Release)

_log = logging.getLogger("agi.core.dht.client")

KEEP_S = 900.0
RENEW_S = 60.0
"""The TTL of a barrier's keys, and how often a waiting rank writes its arrival again."""
POLL_MIN_S = 0.001
POLL_MAX_S = 0.1
POLL_SHARE = 1 / 4
"""A parent reads its missing children after this share of its wait so far. A watch for each would cost far more."""
HEARTBEAT_S = 1.0
TAKEOVERS_MAX = 3
"""A killed run may overwrite a release once, with a write that was in flight. Only a live one keeps doing so."""
SEARCH_S = 2.0
SEARCH_PARENTS = 64
"""The limits of the search for missing ranks after a timeout."""
ADVISE_S = 8.0
"""How long a rank whose group may span jobs waits at its first step before it says so."""
ADVISED_RANKS = 4
"""Only this many ranks and the last one say so, because a large job would fill its log."""


class Barrier:
    """The state that a rank keeps between its steps. It only saves requests, unless a step `is_unfinished`."""

    def __init__(self, client: KeyValueClient, name: str, rank: Rank, method: str) -> None:
        self._running: asyncio.Task[object] | None = None
        self._client = client
        self._name = name
        self._rank = rank
        self._now = core_of(client).clock.monotonic
        self._created_at = self._now()
        self._call = f"{method} with size {rank.size}"
        self._children = children_of(rank.number, rank.size)
        encode_key(self._key(rank.size, "down"))
        self._parent = KeyFollower(client, self._key(parent_of(rank.number), "down"))
        self._parents_challenge = b""
        self._release = Release()
        self._version = 0
        """What this rank has last written for its children. The version is 0 if they need a new challenge."""
        self._large_arrivals: dict[int, int] = {}
        """The version of each child's last arrival, if that was large."""
        self._token = b""
        self._arrivals: dict[int, Arrival] | None = None
        self._outcome: Outcome | None = None
        self.may_span_jobs = rank.may_span_jobs
        """True until a step has shown that all ranks have this job's id."""

    @property
    def is_unfinished(self) -> bool:
        """Whether the other ranks may have counted a step that has not ended here. The next call continues it (A3)."""
        return bool(self._token)

    async def close(self) -> None:
        await self._parent.close()

    async def step(self, value: bytes | None, seconds: float) -> dict[int, bytes]:
        """Waits for all ranks, and returns their values. Raises TimedOut, InvalidRequest."""
        until = self._now() + SEARCH_S
        while self._running is not None:
            if not self._running.cancelling() or self._now() > until:
                raise InvalidRequest(f"rank {self._rank.number} is already waiting at {self._name!r}: use another name")
            await asyncio.sleep(POLL_MIN_S)  # An interrupted call is still unwinding.
        self._running = asyncio.current_task()
        advice = asyncio.get_running_loop().call_later(ADVISE_S, self._advise) if self.may_span_jobs else None
        try:
            async with asyncio.timeout(seconds):
                outcome = await self._step(value, min(HEARTBEAT_S, seconds / 4))
        except TimeoutError:
            raise await self._timeout_error(seconds) from None
        finally:
            if advice is not None:
                advice.cancel()
            self._running = None
            if self.is_unfinished:
                self._version = 0  # The children that have arrived so far may be gone by the next call.
                await self.close()
        self.may_span_jobs = False
        if outcome.error:
            raise InvalidRequest(f"all ranks must make the same call at {self._name!r}: {outcome.error}")
        return outcome.values

    def _advise(self) -> None:
        own = self._rank
        if ADVISED_RANKS <= own.number < own.size - 1:
            return
        advice = spanning_advice(own.job, os.environ)
        _log.warning("rank %d is waiting at %r in job %r. %s", own.number, self._name, own.job, advice)

    async def _step(self, value: bytes | None, report_s: float) -> Outcome:
        self._token = self._token or secrets.token_bytes(8)
        if self._arrivals is None:
            self._arrivals = await self._collect(report_s) if self._children else {}
        if self._outcome is None:
            own = combined(self._rank.number, self._call, value, self._arrivals)
            self._outcome = await self._report(own, report_s) if self._rank.number else own
        outcome = self._outcome
        if self._children:
            tokens = [each.token for each in self._arrivals.values()]
            is_recent = self._now() < self._created_at + KEEP_S
            larger = self._release.releases_beyond(len(self._children)) if is_recent else []
            await self._publish(Release(tokens=tokens, outcome=outcome, larger=larger))
        self._token = b""
        self._arrivals = None
        self._outcome = None
        return outcome

    # --- as a parent

    async def _collect(self, report_s: float) -> dict[int, Arrival]:
        """Waits until every child has answered the challenge. If one disagrees, the others get only a moment more."""
        if not self._version:
            await self._challenge_anew()
        began = self._now()
        arrivals = dict[int, Arrival]()
        takeovers = 0
        report_at = began + report_s
        give_up_at = math.inf
        while True:
            found = await self._read_new_arrivals([each for each in self._children if each not in arrivals])
            fresh = {child: each for child, each in found.items() if _answers(each, self._release)}
            arrivals |= fresh
            if len(arrivals) == len(self._children):
                return arrivals
            now = self._now()
            if now > give_up_at:
                return arrivals
            if combined(self._rank.number, self._call, None, fresh).error:
                give_up_at = min(give_up_at, now + report_s)
            if now >= report_at:
                report_at = now + HEARTBEAT_S
                takeovers += await self._restore_release()
                if takeovers >= TAKEOVERS_MAX:
                    raise InvalidRequest(
                        f"another process is also rank {self._rank.number} at {self._name!r}: jobs that run at the "
                        "same time must use different names"
                    )
                await self._write(Arrival(self._call, self._release.challenge), 5 * HEARTBEAT_S)
            await asyncio.sleep(min(POLL_MAX_S, max(POLL_MIN_S, POLL_SHARE * (now - began))))

    async def _read_new_arrivals(self, children: list[int]) -> dict[int, Arrival]:
        """Reads the children's arrivals. A large one stays until its child's next step, and is not fetched again."""
        core = core_of(self._client)
        keys = {child: self._key(child, "up") for child in children}
        if known := [child for child in children if child in self._large_arrivals]:
            known_keys = [encode_key(keys[child]) for child in known]
            summaries = await patiently(self._client, partial(record_reads.read_quorum_summaries, core, known_keys))
            for child, summary in zip(known, summaries, strict=True):
                if summary is None or hlc_of(summary) == self._large_arrivals[child]:
                    del keys[child]

        async def read_entries(timeout: float) -> list[Entry | None]:
            records = await core.read_quorum_many([*map(encode_key, keys.values())], timeout)
            return [await core.reassembled_entry(*each, timeout) for each in zip(keys.values(), records, strict=True)]

        arrivals = {}
        for child, entry in zip(keys, await patiently(self._client, read_entries), strict=True):
            self._large_arrivals.pop(child, None)
            if entry is not None:
                arrivals[child] = self._decode(Arrival, entry.value)
                if len(entry.value) >= LARGE_RECORD_BYTES:
                    self._large_arrivals[child] = entry.version
        return arrivals

    async def _challenge_anew(self) -> None:
        """Keeps the last release, which a slow child may not have seen yet (A2)."""
        own = self._rank.number
        releases = await self._read(Release, [own])
        await self._publish(releases.get(own, self._release))

    async def _publish(self, release: Release) -> None:
        self._release = replace(release, call=self._call, challenge=secrets.token_bytes(8))
        self._version = await self._write(self._release)

    async def _restore_release(self) -> bool:
        """Replaces a release that has expired or was overwritten. Returns whether it was overwritten."""
        key = self._key(self._rank.number, "down")
        core = core_of(self._client)
        stored = await patiently(
            self._client, lambda timeout: record_reads.read_summary(core, key, timeout, Consistency.QUORUM)
        )
        if stored is None or stored.version > self._version:
            is_overwritten = stored is not None
            await self._challenge_anew()
            return is_overwritten
        return False

    # --- as a child

    async def _report(self, own: Outcome, report_s: float) -> Outcome:
        """Answers each of the parent's challenges, until a release has this step's token."""
        write_at = self._now() + (0 if self._parents_challenge else report_s)
        while True:
            if self._now() >= write_at:
                await self._write(Arrival(self._call, self._parents_challenge, self._token, own))
                write_at = self._now() + RENEW_S
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(POLL_MIN_S, write_at - self._now())):
                    release = self._decode(Release, await self._parent.next_value())
                if release.challenge != self._parents_challenge:
                    self._parents_challenge = release.challenge
                    write_at = -math.inf
                if (outcome := release.outcome_for(self._token)) is not None:
                    return outcome

    # --- after a timeout

    async def _timeout_error(self, seconds: float) -> TimedOut:
        missing = list[int]()
        parents = [0]
        other_call = ""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SEARCH_S):
                if self._arrivals is None:  # Ranks that time out later must not blame this one.
                    await self._write(Arrival(self._call, self._release.challenge), min(KEEP_S, seconds))
                for _ in range(SEARCH_PARENTS):
                    if parents:
                        other_call = await self._search(parents, missing) or other_call
        job = f" in job {self._rank.job!r}" if self._rank.job else ""
        what = f"{self._name!r} timed out after {seconds:g} s{job}{other_call and f' ({other_call} last)'}"
        if missing:
            more = ", and perhaps more" if parents else ""
            advice = f". {spanning_advice(self._rank.job, os.environ)}" if self.may_span_jobs else ""
            return TimedOut(f"{what}; missing ranks: {as_ranges(missing)}{more}{advice}")
        return TimedOut(f"{what}; {'the cluster is not responding' if parents else 'a rank has left after it arrived'}")

    async def _search(self, parents: list[int], missing: list[int]) -> str:
        """Replaces the last of `parents` with those of its children that are waited for. Returns any disagreement."""
        parent = parents[-1]
        own = self._rank.number
        size = self._rank.size
        release = (await self._read(Release, [parent])).get(parent, Release())
        arrivals = await self._read(Arrival, [parent, *children_of(parent, size)])
        parents.pop()
        report = arrivals.get(parent)
        is_present = report is not None and not report.token and release.challenge in (b"", report.challenge)
        if not is_present and parent != own:
            missing.append(parent)
        for child in children_of(parent, size):
            arrival = arrivals.get(child)
            if arrival is not None and _answers(arrival, release):
                continue
            # If the release has expired, so has every arrival that nobody renews.
            if arrival is not None and arrival.token and not release.challenge:
                continue
            if children_of(child, size):
                parents.append(child)
            elif child != own:
                missing.append(child)
        return disagreement(own, self._call, parent, release.call)

    # --- keys

    def _key(self, rank: int, direction: str) -> str:
        return f"barrier:{self._name}:{self._rank.job}:{rank}:{direction}"

    async def _write(self, record: Arrival | Release, ttl_s: float | None = None) -> int:
        key = self._key(self._rank.number, "up" if isinstance(record, Arrival) else "down")
        client = self._client
        value = msgspec.msgpack.encode(record)
        return await patiently(
            client, lambda s: client.put(key, value, ttl_s or KEEP_S, consistency=Consistency.QUORUM, timeout=s)
        )

    async def _read(self, kind: type[R], ranks: Iterable[int]) -> dict[int, R]:
        client = self._client
        keys = {self._key(rank, "up" if kind is Arrival else "down"): rank for rank in ranks}
        found = await patiently(client, lambda s: client.get_many(keys, consistency=Consistency.QUORUM, timeout=s))
        return {keys[key]: self._decode(kind, value) for key, value in found.items() if value is not None}

    def _decode(self, kind: type[R], value: bytes) -> R:
        try:
            return msgpack_decoder(kind)(value)
        except UNREADABLE:
            raise InvalidRequest(f"a key under barrier:{self._name}: has another use: choose another name") from None


def _answers(arrival: Arrival, release: Release) -> bool:
    """Whether an arrival belongs to the step after this release (A1)."""
    return bool(arrival.token) and arrival.challenge == release.challenge

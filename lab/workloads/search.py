"""Simulates vector and keyword search under a seed's faults.

Each client writes its own items sequentially and searches those of all clients, so the items that a search must find
are known. An item whose last write has an unknown outcome may be missing, or found in any of its states.
With a language, an item's text is one of a few words.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from unittest import mock

from agi.core.dht.client import Collection, DHTClient, Hit
from agi.core.dht.errors import ClockSkew, DHTError, InvalidRequest, NotReady, Unavailable
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.protocol.formats.vectors import COSINE, HITS_MAX, SIMPLE, Definition, pack_item, vectors_of
from agi.core.dht.protocol.wire.search_messages import ReplicaNearest
from agi.core.dht.search import loading
from agi.core.dht.search.index import Index, vector_of
from agi.core.dht.testing.checks import Finding
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.scenario import Profile, Scenario
from agi.core.dht.testing.simulation import Simulation
from lab.harness import InjectedMemoryError, ProgramsRun
from lab.report import Report

DIMS = 3
WORDS = 3
EQUAL = 1e-4
"""Tolerance for comparing scores."""
SAME_S = 5.0
"""How long each node's index may take to match its store, at rest."""
BROKEN = pack_item({}, b"\0\0\xc0\x7f" * DIMS, DIMS, b"0")
"""An item whose embedding consists of NaNs."""

Vector = tuple[float, ...]


@dataclass(slots=True)
class ItemWrite:
    """A write. `vector` is None for a deletion. `until` is when the next one of its key began."""

    number: int
    vector: Vector | None
    since: float = math.inf
    until: float = math.inf


@dataclass(slots=True)
class OwnKey:
    """The writes of one key. Once an outcome is unknown, nothing more is written."""

    writes: list[ItemWrite] = field(default_factory=list)
    unsure: bool = False


class SearchRun(ProgramsRun):
    about = "searches"
    profiles = {Profile.CALM: 1, Profile.NETWORK: 3, Profile.POWER: 3, Profile.CHAOS: 3, Profile.CHURN: 3}

    def __init__(self, sim: Simulation, scenario: Scenario, report: Report) -> None:
        super().__init__(sim, scenario, report)
        rng = sim.stream("searches")
        self.cluster.index_idle_s = rng.choice((0.0, 0.02, 3600.0))  # A short timeout forces frequent index rebuilds.
        self.timeout_s = rng.choice((0.5, 2.0))
        self.keys: dict[str, OwnKey] = {}
        self.number = 0
        self.models: set[str] = set()
        self.texts = sim.stream("texts")
        self.language = self.texts.choice(("", SIMPLE))
        self.short_of_memory = sim.stream("memory").choice((0.0, 0.0, 0.01))
        """The probability that an index update runs out of memory."""
        hosts = [self.cluster.client_host(f"c{number}") for number in range(rng.choice((2, 3)))]
        self.programs = dict.fromkeys(hosts, self._program)

    # --- programs

    async def run(self) -> None:
        take = Index.take
        rng = self.sim.stream("failing memory")

        def take_or_fail(index: Index, records: Mapping[bytes, bytes]) -> None:
            if not self.stop and rng.random() < self.short_of_memory:
                self.counts["indexes without memory"] += 1
                raise InjectedMemoryError
            take(index, records)

        # Use tiny pages, so that even a few items exercise pagination.
        with mock.patch.object(loading, "PAGE_KEYS", 3), mock.patch.object(Index, "take", take_or_fail):
            await super().run()

    async def _open(self, host: Host) -> tuple[DHTClient, Collection] | None:
        client = await self.connected(host)
        while client is not None and (host is self.judge or not self.stop):
            try:
                return client, await self._defined(client, f"the model of {host.name}")
            except DHTError:
                await asyncio.sleep(0.1)
        if client is not None:
            await client.close()
        return None

    async def _defined(self, client: DHTClient, model: str) -> Collection:
        """Opens the collection. Each client proposes its own model, but all must end up with the first one's (M10)."""
        try:
            items = await client.collection("item:", dims=DIMS, model=model, language=self.language)
        except InvalidRequest:
            return await client.collection("item:")
        self.models.add(model)
        if len(self.models) > 1:
            self.report.findings.append(Finding("definition", f"one collection has vectors of {self.models}"))
        return items

    async def _program(self, host: Host) -> None:
        opened = await self._open(host)
        if opened is None:
            return
        client, items = opened
        rng = self.sim.stream(f"work/{host.name}")
        async with asyncio.TaskGroup() as group:
            for part in range(2):
                group.create_task(self._write(client, items, f"{host.name}:{part}:", rng))
            group.create_task(self._search(items, rng))
        await client.close()

    async def _write(self, client: DHTClient, items: Collection, under: str, rng: random.Random) -> None:
        names = [f"{under}{number}" for number in range(6)]
        while not self.stop:
            await asyncio.sleep(rng.expovariate(1 / 0.02))
            place = rng.randrange(len(names))
            key = self.keys.setdefault(names[place], OwnKey())
            if key.unsure:
                names[place] += "+"  # From now on another key takes its place.
                continue
            held = key.writes[-1].vector if key.writes else None
            self.number += 1
            written = ItemWrite(self.number, _vector(rng) if held is None or rng.random() < 0.6 else None)
            await self._store(client, items, names[place], key, written, rng.random() if held is None else 1.0)

    async def _store(
        self, client: DHTClient, items: Collection, name: str, key: OwnKey, written: ItemWrite, what: float
    ) -> None:
        value = b"%d" % written.number
        text = _word(written.number) if self.language else None
        call: Callable[[], Awaitable[object]]
        if written.vector is None:
            call = partial(items.delete, name, timeout=self.timeout_s)
        elif what < 0.1:  # From then on the key is under consensus.
            call = partial(client.compare_and_set, f"item:{name}", None, items.packed(written.vector, value, text=text))
        elif what < 0.15:
            await self._store_broken(client, name)
            return
        else:
            call = partial(items.put, name, written.vector, value, text=text, timeout=self.timeout_s)
        if key.writes:
            key.writes[-1].until = self.sim.now
        key.writes.append(written)
        try:
            await call()
        except DHTError as error:
            # A definite failure could be retried, but the key's contents would then be unknown here.
            key.unsure = True
            self.counts[f"write {type(error).__name__}"] += 1
        else:
            written.since = self.sim.now
            self.counts["written"] += 1

    async def _store_broken(self, client: DHTClient, name: str) -> None:
        """Stores a malformed item, as a buggy application might."""
        self.counts["broken"] += 1
        try:
            await client.put(f"item:broken:{name}", BROKEN, timeout=self.timeout_s)
        except DHTError:
            return

    async def _search(self, items: Collection, rng: random.Random) -> None:
        while not self.stop:
            await asyncio.sleep(rng.expovariate(1 / 0.03))
            await self._find(items, _vector(rng), rng.choice((1, 2, 5, 100)), self.timeout_s)

    async def _find(self, items: Collection, query: Vector, k: int, timeout_s: float) -> DHTError | None:
        began = self.sim.now
        word = _word(self.texts.randrange(WORDS))
        kind = self.texts.choice(("vector", "hybrid", "keywords")) if self.language else "vector"

        def score_of(written: ItemWrite) -> float:
            assert written.vector is not None
            if kind != "keywords":
                return _cosine(written.vector, query)
            return -math.inf if _word(written.number) != word else hits[0].score if hits else 1  # All matches tie.

        try:
            if kind == "keywords":
                hits = await items.search(k=k, text=word, timeout=timeout_s)
            elif kind == "hybrid":  # Without a weight, the score does not depend on which replica has counted.
                hits = await items.search(query, k, text=word, keyword_weight=0, timeout=timeout_s)
            else:
                hits = await items.search(query, k, timeout=timeout_s)
        except (Unavailable, ClockSkew) as error:
            self.counts[f"search {type(error).__name__}"] += 1
            return error
        self.counts["searches"] += 1
        self.counts[f"{kind} searches"] += 1
        wrong = self._judged(hits, score_of, k, began)
        if wrong:
            self.report.findings.append(Finding("search", f"{began:.4f} to {self.sim.now:.4f}, {k} items: {wrong}"))
        return None

    def _judged(self, hits: list[Hit], score_of: Callable[[ItemWrite], float], k: int, began: float) -> str:
        """Returns what is wrong with a search result, or ""."""
        if [hit.score for hit in hits] != sorted((hit.score for hit in hits), reverse=True) or len(hits) > k:
            return "the hits are not sorted by score"
        found = {hit.key: hit for hit in hits}
        for name, hit in found.items():
            key = self.keys.get(name)
            written = next((each for each in key.writes if b"%d" % each.number == hit.value), None) if key else None
            if key is None or written is None or written.vector is None:
                return f"{name} has never had {hit.value!r}"
            if abs(score_of(written) - hit.score) > EQUAL:
                return f"{name} has the text {hit.value!r}, but the score {hit.score}"
            later = key.writes[key.writes.index(written) + 1 :]
            if any(each.since < began for each in later):
                return f"{name} shows {hit.value!r}, which was replaced"
        least = hits[-1].score if len(hits) == k else -math.inf
        for name, key in self.keys.items():
            if key.unsure or name in found or not key.writes:
                continue
            last = next((each for each in key.writes if each.since < began and each.until > self.sim.now), None)
            if last is not None and last.vector is not None and score_of(last) > least + EQUAL:
                return f"{name} is missing, which has had {last.number} since {last.since:.4f}"
        return ""

    async def last(self) -> None:
        """Runs a final search after all faults are healed."""
        await asyncio.sleep(self.timeout_s + 1.0)
        opened = await self._open(self.judge)
        assert opened is not None  # This client is never told to stop.
        client, items = opened
        rng = self.sim.stream("judge")
        for k in (1, 5, 1000):
            error = await self._find(items, _vector(rng), k, 5.0)
            if error is not None:
                self.report.findings.append(Finding("healed", f"no search is possible: {error}"))
        await client.close()
        for name, node in self.cluster.running.items():
            deadline = self.sim.now + SAME_S
            while different := await self._different(self.sim.hosts[name], node):
                if self.sim.now > deadline:
                    self.report.findings.append(Finding("index", f"{name} names {different}"))
                    break
                await asyncio.sleep(0.1)

    async def _different(self, host: Host, node: ClusterNode) -> str:
        """Queries a node for all of its items, and returns how the result differs from its store (M7)."""
        keys = [f"item:{name}".encode() for name in self.keys]
        query = vectors_of([1.0] * DIMS, DIMS)
        now_ms = node.clock.wall_ms()
        asked = ReplicaNearest(0, 0, "", b"item:", DIMS, COSINE, b"item:", b"item;", query, HITS_MAX, b"", now_ms)
        try:
            named = set((await host.spawn(node.indexes.propose(asked))).keys)
        except NotReady as error:
            return str(error)
        fresh = Index(Definition(DIMS))
        records = zip(keys, node.replica.store.read(keys), strict=True)
        fresh.take({key: record for key, record in records if record is not None})
        held = set(fresh.compare(fresh.begin(b"item:", b"item;", now_ms), vector_of(query), HITS_MAX)[0])
        return "" if named == held else f"{sorted(named - held)} too many, and not {sorted(held - named)}"


def _word(number: int) -> str:
    return f"word{number % WORDS}"


def _vector(rng: random.Random) -> Vector:
    return tuple(rng.gauss(0, 1) for _ in range(DIMS))


def _cosine(one: Vector, other: Vector) -> float:
    product = sum(a * b for a, b in zip(one, other, strict=True))
    return product / math.hypot(*one) / math.hypot(*other)


run_searches = SearchRun.of_seed

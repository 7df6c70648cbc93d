"""Measures what filters cost one node's index of a large collection, with and without faiss. Part of bench/search.py.

The filters take turns, so that the host's load affects all alike. Each is first used with a new operand, then repeated.
"""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from collections.abc import Callable
from statistics import median
from typing import Any
from unittest import mock

import numpy as np
from bench.usage import children, cpu_s

from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.formats.vectors import Definition, pack_item
from agi.core.dht.search import faiss_index
from agi.core.dht.search.filters import Filter
from agi.core.dht.search.index import Index

K = 10
BATCH = 500
GROUPS = 1000
ROUNDS = 21
WARM_UP = 100
HEAD = "| filter | numpy alone: repeated | first use | with faiss: repeated | first use |\n|---|---|---|---|---|"
FILTERS: dict[str, Callable[[int], dict[str, Any] | bytes]] = {
    "none": lambda n: {},
    "`$eq`, 1 in 1,000": lambda n: {"group": n},
    "`$in`, 1 in 20": lambda n: {"group": {"$in": [*range(n, n + 50)]}},
    "`$lt`, 1 in 10": lambda n: {"group": {"$lt": 100 + n / 100}},
    "`$lt`, 1 in 5": lambda n: {"group": {"$lt": 200 + n / 100}},
    "`$or`, 1 in 2": lambda n: {"$or": [{"group": {"$lt": 250 + n}}, {"group": {"$gte": 750 + n}}]},
    "`$ne`, nearly all": lambda n: {"group": {"$ne": n}},
    "`$gt` on unique numbers, 1 in 2": lambda n: {"time": {"$gt": 0.5 + n / 1e4}},
    "`$contains` on unique strings, 1 in 7": lambda n: {"title": {"$contains": f"{10 + n}"}},
    "a key range, 1 in 2": lambda n: b"n:%03d" % (500 + n),
}
"""Each returns a different filter, or end of a key range, for each number."""


async def table(vectors: Any, queries: Any) -> list[str]:
    index = await _filled(vectors)
    pids = [os.getpid()]

    async def search_ms(query: Any, wanted: dict[str, Any] | bytes) -> float:
        end, where = (wanted, None) if isinstance(wanted, bytes) else (b"", wanted)
        began = cpu_s(*pids)
        moment = index.begin(b"", end, 0)
        index.compare(await index.narrow(moment, Filter(where)), query, K)
        index.end(moment)
        return (cpu_s(*pids) - began) * 1e3

    async def measure(numbers: range) -> dict[str, str]:
        first = defaultdict(list)
        repeated = defaultdict(list)
        for n in numbers:
            for name, of in FILTERS.items():
                first[name].append(await search_ms(queries[n], of(n)))
                repeated[name].append(await search_ms(queries[-n], of(n)))
        return {name: f"{median(repeated[name]):.1f} | {median(first[name]):.1f}" for name in FILTERS}

    with mock.patch.object(faiss_index, "has_faiss", lambda: False):
        alone = await measure(range(ROUNDS))
    for query in queries[:WARM_UP]:  # Meanwhile the faiss helper starts, and gets its vectors.
        await search_ms(query, {})
        await asyncio.sleep(0.1)
    if not index.has_process:
        raise TimeoutError("faiss has not started")
    pids += children(os.getpid())
    helped = await measure(range(ROUNDS, 2 * ROUNDS))
    return [HEAD, *(f"| {name} | {alone[name]} | {helped[name]} |" for name in FILTERS)]


async def _filled(vectors: Any) -> Index:
    rng = np.random.default_rng(7)
    dims = vectors.shape[1]
    index = Index(Definition(dims))
    groups = rng.integers(GROUPS, size=len(vectors))
    times = rng.random(len(vectors))
    for at in range(0, len(vectors), BATCH):
        records = {}
        for n in range(at, min(at + BATCH, len(vectors))):
            key = b"n:%03d:%d" % (groups[n], n)
            fields = {"group": groups[n], "time": times[n], "title": f"{times[n]}"}
            records[key] = pack(key, pack_item(fields, vectors[n].tobytes(), dims, b""), 1 << 16, 1)
        index.take(records)
    await index.sort_keys()
    return index

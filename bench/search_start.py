"""Measures how soon a directory with 100,000 items answers its first search, beside Chroma. Part of bench/search.py.

Each measurement runs in a new process, as a script that opens its store would: `search_start.py STORE DIRECTORY`.
"""

from __future__ import annotations

import importlib.util
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from bench.usage import tree_cpu_s

K = 10
BATCH = 1000
WARM_UP = 100
QUERIES = 60
ROUNDS = 4
FILTERS = None, {"group": 7}, {"group": {"$lt": 80}}, {"group": {"$lt": 200}}
STORES = {"local": "this store in local mode", "read-only": "the same with `read_only=True`", "chroma": "Chroma"}
HEAD = (
    "| store | CPU s from open to first hit | the same with imports | CPU ms per search "
    "| with a filter for 1 in 400 | for 1 in 5 | for 1 in 2 |\n|---|---|---|---|---|---|---|"
)

Search = Callable[[Any, Any], object]


def fill(directory: Path, vectors: Any, queries: Any, groups: Any) -> None:
    """Fills both stores, except with the batches that an earlier run has stored."""
    from agi.core.dht import NewItem, SyncDHTClient

    directory.mkdir(parents=True, exist_ok=True)
    np.save(directory / "queries.npy", queries)
    batches = [range(at, min(at + BATCH, len(vectors))) for at in range(0, len(vectors), BATCH)]
    with SyncDHTClient.open(directory / "state", timeout=60) as client:
        notes = client.collection("notes:", dims=vectors.shape[1])
        for some in batches:
            if not all(notes.get_many(map(str, some)).values()):
                notes.put_many({str(n): NewItem(vectors[n], b"text %d" % n, _fields(n, groups)) for n in some})
    if importlib.util.find_spec("chromadb") is not None:
        with _chroma_client(directory) as chroma:
            held = chroma.get_or_create_collection("notes", metadata={"hnsw:space": "cosine"})
            for some in batches[held.count() // BATCH :]:
                texts = [f"text {n}" for n in some]
                metadatas = [_fields(n, groups) for n in some]
                held.add([*map(str, some)], vectors[some.start : some.stop], metadatas, texts)


def _fields(number: int, groups: Any) -> dict[str, Any]:
    return {"group": int(groups[number])}


def table(directory: Path) -> list[str]:
    """Measures each store in a filled directory. Chroma is left out if it is not installed."""
    stores = dict(STORES)
    if importlib.util.find_spec("chromadb") is None:
        print(f"{stores.pop('chroma')} is left out: it is not installed", file=sys.stderr)
    lines = [HEAD]
    for name, title in stores.items():
        command = [sys.executable, __file__, name, str(directory)]
        lines.append(f"| {title} | {subprocess.check_output(command, text=True, timeout=900).strip()} |")
    return lines


def _chroma_client(directory: Path) -> Any:
    import chromadb

    return chromadb.PersistentClient(str(directory / "chroma"), chromadb.Settings(anonymized_telemetry=False))


@contextmanager
def _opened(store: str, directory: Path) -> Iterator[tuple[Search, list[int]]]:
    """Yields a search function, and the processes that serve it."""
    if store == "chroma":
        held = _chroma_client(directory).get_collection("notes")
        yield (lambda query, where: held.query(query_embeddings=[query], n_results=K, where=where)), []
        return
    from agi.core.dht import SyncDHTClient

    with SyncDHTClient.open(directory / "state", read_only=store == "read-only", timeout=60) as client:
        notes = client.collection("notes:")
        node = [] if store == "read-only" else [json.loads((directory / "state/dht.open").read_text())["pid"]]
        yield (lambda query, where: notes.search(query, K, where=where)), node


def measure(store: str, directory: Path) -> str:
    queries = np.load(directory / "queries.npy")
    importlib.import_module("chromadb" if store == "chroma" else "agi.core.dht.client.sync.client")
    imported_s = tree_cpu_s(os.getpid())
    with _opened(store, directory) as (search, nodes):
        search(queries[0], None)
        first_s = tree_cpu_s(os.getpid(), *nodes)
        cells = [f"{first_s - imported_s:.2f}", f"{first_s:.2f}"]
        for query in queries[:WARM_UP]:  # Meanwhile the faiss helper starts, and gets its vectors.
            search(query, None)
            threading.Event().wait(0.1)
        spent_s = [0.0] * len(FILTERS)
        for where in FILTERS:
            search(queries[0], where)
        for some in np.split(queries[-QUERIES:], ROUNDS):  # In turns, so that the host's load affects all alike.
            for place, where in enumerate(FILTERS):
                before = tree_cpu_s(os.getpid(), *nodes)
                for query in some:
                    search(query, where)
                spent_s[place] += tree_cpu_s(os.getpid(), *nodes) - before
    return " | ".join([*cells, *(f"{each / QUERIES * 1e3:.1f}" for each in spent_s)])


if __name__ == "__main__":
    print(measure(sys.argv[1], Path(sys.argv[2])))

"""Measures the quality of keyword and hybrid search, and the cost of keyword search beside SQLite FTS5 and tantivy.

    dist/frameworks/bin/python -m bench keywords scifact.json.xz

DATA is a JSON file, perhaps compressed with xz. Its `documents` maps ids to texts, and `train` and `test` list queries
as {"text", "relevant": [ids]}. The embeddings are those of all-MiniLM-L6-v2, and are cached in dist/.

For the costs, a document is five random sentences of the data and a unique identifier. Every store is on disk and syncs
each commit. The CPU time is that of all processes and threads, and includes the analysis of the text.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import json
import lzma
import math
import os
import random
import re
import sqlite3
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from bench import pages
from bench.machine import provenance
from bench.usage import tree_cpu_s

from agi.core.dht import NewItem, SyncDHTClient
from agi.core.dht.client.api.base import core_of
from agi.core.dht.client.sync.bridge import runner_of, unwrap
from agi.core.dht.local import LocalCluster
from agi.core.dht.protocol.formats.vectors import KEYWORD_WEIGHT
from agi.core.dht.search.analysis import ENGLISH_STOP_WORDS
from agi.core.dht.search.manager import IndexState

MODEL = "Xenova/all-MiniLM-L6-v2"
TOKENS = 256
DIMS = 384
CACHE = Path(__file__).parents[1] / "dist/embeddings"
K = 10
BATCH = 500
SINGLE_PUTS = 200
QUERIES = 100
WEIGHTS = (0.3, 0.4, 0.5, 0.6, 0.7, 0.8)


def embeddings(texts: Sequence[str]) -> Any:
    path = CACHE / f"{hashlib.sha256(json.dumps([MODEL, TOKENS, texts]).encode()).hexdigest()[:16]}.npy"
    if not path.exists():
        import onnxruntime
        from huggingface_hub import hf_hub_download
        from tokenizers import Tokenizer

        session = onnxruntime.InferenceSession(hf_hub_download(MODEL, "onnx/model_quantized.onnx"))
        tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json"))
        tokenizer.enable_truncation(TOKENS)
        tokenizer.no_padding()
        inputs = (np.array([tokenizer.encode(text).ids]) for text in texts)
        given = ({"input_ids": ids, "attention_mask": ids * 0 + 1, "token_type_ids": ids * 0} for ids in inputs)
        vectors = np.array([session.run(None, each)[0][0].mean(0) for each in given])
        CACHE.mkdir(parents=True, exist_ok=True)
        np.save(path, vectors)
    return np.load(path)


def ndcg(keys: Sequence[str], relevant: Sequence[str]) -> float:
    gain = sum(1 / math.log2(place + 2) for place, key in enumerate(keys) if key in relevant)
    return gain / sum(1 / math.log2(place + 2) for place in range(min(K, len(relevant))))


def quality(data: dict[str, Any]) -> str:
    documents = data["documents"]
    vectors = embeddings([*documents.values()])
    queries = {name: embeddings([query["text"] for query in data[name]]) for name in ("train", "test")}
    with tempfile.TemporaryDirectory() as folder, SyncDHTClient.open(folder, timeout=60) as client:
        items = client.collection("documents:", dims=DIMS, language="english")
        items.put_many(
            {key: NewItem(vector, text=documents[key]) for key, vector in zip(documents, vectors, strict=True)}
        )

        def score(split: str, weight: float) -> float:
            def search(text: str, vector: Any) -> list[str]:
                options = {"text": text if weight else None, "keyword_weight": weight if 0 < weight < 1 else None}
                return [hit.key for hit in items.search(vector if weight < 1 else None, K, **options)]  # type: ignore[arg-type]  # mixed values

            pairs = zip(data[split], queries[split], strict=True)
            return statistics.mean(ndcg(search(query["text"], vector), query["relevant"]) for query, vector in pairs)

        tuning = {weight: score("train", weight) for weight in WEIGHTS}
        print("nDCG@10 on the training queries, by keyword weight:", {w: round(n, 4) for w, n in tuning.items()})
        row = [f"{score('test', weight):.3f}" for weight in (1, 0, KEYWORD_WEIGHT)]
    return pages.table(["", "keywords", "vectors", "hybrid"], [["nDCG@10", *row]])


class Store(NamedTuple):
    add: Callable[[int, Sequence[str]], object]
    search: Callable[[str], Sequence[object]]
    size_bytes: Callable[[], int]


def words(text: str) -> list[str]:
    """Returns a query for the peers, which would otherwise have to merge the postings of stop words."""
    return [*dict.fromkeys(word for word in re.findall(r"[^\W_]+", text.lower()) if word not in ENGLISH_STOP_WORDS)]


def bytes_in(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.iterdir() if not path.name.endswith(("-wal", "-shm")))


@contextmanager
def fts5(folder: Path) -> Iterator[Store]:
    def add(first: int, texts: Sequence[str]) -> None:
        with db:
            db.executemany("insert into t(rowid, x) values (?, ?)", enumerate(texts, first))

    def search(text: str) -> Sequence[object]:
        query = " OR ".join(f'"{word}"' for word in words(text))
        return db.execute(f"select rowid from t(?) order by bm25(t) limit {K}", (query,)).fetchall()

    with closing(sqlite3.connect(folder / "db")) as db:
        db.executescript(
            "pragma journal_mode=wal; pragma synchronous=full; pragma cache_size=-200000;"
            "create virtual table t using fts5(x, content='', tokenize='porter unicode61')"
        )
        yield Store(add, search, lambda: bytes_in(folder))


@contextmanager
def tantivy_index(folder: Path) -> Iterator[Store]:
    import tantivy

    def add(first: int, texts: Sequence[str]) -> None:
        for row, text in enumerate(texts, first):
            writer.add_document(tantivy.Document(x=text, row=row))
        writer.commit()
        index.reload()

    def search(text: str) -> Sequence[object]:
        searcher = index.searcher()
        query = index.parse_query(" ".join(words(text)), ["x"])
        return [searcher.doc(at) for _, at in searcher.search(query, K, count=False).hits]

    schema = tantivy.SchemaBuilder()
    schema.add_text_field("x", tokenizer_name="en_stem", index_option="freq")
    schema.add_integer_field("row", stored=True, indexed=True)
    index = tantivy.Index(schema.build(), path=str(folder))
    index.config_reader(reload_policy="manual")
    writer = index.writer(15_000_000, 1)
    yield Store(add, search, lambda: bytes_in(folder))
    writer.wait_merging_threads()


@contextmanager
def one_node(folder: Path) -> Iterator[Store]:
    def size_bytes() -> int:
        print(f"the slowest read of another client beside a second round of queries: {slowest_read_ms():.0f} ms")
        (state,) = runner_of(client)(indexes())
        return IndexState(*state).bytes

    async def indexes() -> Any:
        return (await core_of(unwrap(client)).live().query("n0", "indexes"))["indexes"]

    def slowest_read_ms() -> float:
        took = [0.0]
        searching = threading.Thread(target=lambda: [items.search(text=text) for text in asked])
        with SyncDHTClient.open(cluster.addresses[0]) as other:
            searching.start()
            while searching.is_alive():
                began = time.monotonic()
                other.get("key")
                took.append(time.monotonic() - began)
                searching.join(0.002)
        return 1000 * max(took)

    def search(text: str) -> Sequence[object]:
        asked.append(text)
        return items.search(text=text)

    def add(first: int, texts: Sequence[str]) -> None:
        items.put_many({str(row): NewItem(text=text) for row, text in enumerate(texts, first)})

    with ExitStack() as stack:
        runner = stack.enter_context(asyncio.Runner())
        cluster = LocalCluster(1, folder)
        asked = list[str]()
        runner.run(cluster.__aenter__())
        stack.callback(lambda: runner.run(cluster.stop()))
        client = stack.enter_context(SyncDHTClient.open(cluster.addresses[0], timeout=60))
        items = client.collection("documents:", language="english")
        yield Store(add, search, size_bytes)


def costs(data: dict[str, Any], count: int) -> str:
    rng = random.Random(1)
    sentences = [each for text in data["documents"].values() for each in text.split(". ")]
    texts = [f"{'. '.join(rng.choices(sentences, k=5))} id_{number}" for number in range(count + SINGLE_PUTS)]
    queries = [query["text"] for query in data["test"][:QUERIES]]
    rows = []

    def cpu_ms(steps: Iterator[object], units: int) -> str:
        before = tree_cpu_s(os.getpid())
        for _ in steps:
            pass
        return pages.rounded(1000 * (tree_cpu_s(os.getpid()) - before) / units)

    for name, opened in {"one node": one_node, "SQLite FTS5": fts5, "tantivy": tantivy_index}.items():
        with tempfile.TemporaryDirectory() as folder, opened(Path(folder)) as store:
            batches = cpu_ms(
                (store.add(at, texts[at : min(at + BATCH, count)]) for at in range(0, count, BATCH)), count
            )
            assert store.search(queries[0])
            single = cpu_ms((store.add(at, [texts[at]]) for at in range(count, len(texts))), SINGLE_PUTS)
            query = cpu_ms(map(store.search, queries), len(queries))
            rows.append([name, single, batches, query, pages.rounded(store.size_bytes() / 1e6)])
    head = [f"{count:,} documents", "CPU ms per put", f"in batches of {BATCH}", "CPU ms per query", "index, MB"]
    return pages.table(head, rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("data", type=Path)
    parser.add_argument("--documents", type=int, default=100_000, help="for the costs; 0 skips them")
    parser.add_argument("--no-quality", action="store_true")
    given = parser.parse_args()
    raw = given.data.read_bytes()
    data = json.loads(lzma.decompress(raw) if given.data.suffix == ".xz" else raw)
    if not given.no_quality:
        print(quality(data), flush=True)
    if given.documents:
        print(costs(data, given.documents))
    print(provenance())


if __name__ == "__main__":
    main()

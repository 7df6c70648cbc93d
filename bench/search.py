"""Compares vector search with Chroma, PostgreSQL with pgvector, and Redis vector sets, in one run.

    python -m bench search --servers dist/servers/bin --items 8000

Every store gets the same items and queries, and uses its defaults, except that Redis also syncs each write, and that
pgvector is set up for filters as its manual advises.

SERVERS is a directory with `postgres`, its pgvector extension, and `redis-server` 8 or later. Chroma and `psycopg` come
from PyPI. Missing stores are skipped and reported. CPU time includes the client and the servers.

A second table shows what a large collection's embeddings cost one node, with numpy alone and with faiss. A third
shows what filters cost (bench/search_filters.py), and a fourth how soon a directory with a large collection answers
(bench/search_start.py). `--docs` measures only the first two tables, and needs every store.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
from bench import pages, search_filters, search_start
from bench.machine import provenance
from bench.postgres_server import postgres_server
from bench.redis_server import redis_server
from bench.transport import OVER_TCP
from bench.usage import children, rss_bytes, tree_cpu_s

from agi.core.dht import DHTClient, NewItem
from agi.core.dht.local import LocalCluster
from agi.core.dht.protocol.formats.vectors import Definition
from agi.core.dht.search.faiss_index import FaissVectors, has_faiss

K = 10
DIMS = 384
BATCH = 500
QUERIES = 200
GROUPS = 400
"""A filter on one group selects 1 / GROUPS of the items."""
LARGE = 100_000
HEAD = (
    "| store | CPU us per put | CPU ms per search | latency, ms | recall@10 | recall@10 with a filter |\n"
    "|---|---|---|---|---|---|"
)
Put = Callable[[int, int], None]
Search = Callable[[Any, int | None], list[int]]
"""Takes a vector, and the group to filter by. Returns the numbers of the items."""


@dataclass(frozen=True)
class Data:
    vectors: Any
    queries: Any
    groups: Any

    @classmethod
    def of(cls, count: int) -> Data:
        """Generates vectors distributed like text embeddings: clustered, with a low intrinsic dimension."""
        rng = np.random.default_rng(7)
        directions = rng.normal(size=(40, DIMS))
        centres = rng.normal(size=(60, 40))
        places = centres[rng.integers(60, size=count + QUERIES)] + 0.7 * rng.normal(size=(count + QUERIES, 40))
        vectors = places @ directions + 0.5 * rng.normal(size=(count + QUERIES, DIMS))
        vectors = (vectors / np.linalg.norm(vectors, axis=1, keepdims=True)).astype(np.float32)
        return cls(vectors[:count], vectors[count:], rng.integers(GROUPS, size=count))

    def recall(self, search: Search, group_of: Callable[[int], int | None]) -> float:
        found = wanted = 0
        for number, query in enumerate(self.queries):
            group = group_of(number)
            scores = np.where(True if group is None else self.groups == group, self.vectors @ query, -2)
            best = {int(place) for place in np.argsort(-scores)[:K] if scores[place] > -2}
            wanted += len(best)
            found += len(best & {*search(query, group)})
        return found / wanted


def measured(name: str, data: Data, put: Put | None, search: Search, *servers: int) -> str:
    """Returns a store's row. Without `put`, the store has the items already."""
    count = len(data.vectors)
    put_us = ""
    if put is not None:
        before = used_s(servers)
        for at in range(0, count, BATCH):
            put(at, min(at + BATCH, count))
        put_us = f"{(used_s(servers) - before) / count * 1e6:.0f}"
    search(data.queries[0], None)
    before = used_s(servers)
    began = time.perf_counter()
    for query in data.queries:
        search(query, None)
    took_ms = (time.perf_counter() - began) / QUERIES * 1e3
    cpu_ms = (used_s(servers) - before) / QUERIES * 1e3
    recall = data.recall(search, lambda number: None)
    filtered = data.recall(search, lambda number: number % GROUPS)
    return f"| {name} | {put_us} | {cpu_ms:.1f} | {took_ms:.1f} | {recall:.3f} | {filtered:.3f} |"


def used_s(servers: tuple[int, ...]) -> float:
    """Returns the CPU time of this process, of these servers, and of what they have started."""
    return time.process_time() + tree_cpu_s(*servers)


# --- the stores


def this_store(directory: Path, data: Data, servers: Path | None) -> Iterator[str]:
    with asyncio.Runner() as runner:
        cluster = LocalCluster(3, directory, settings=OVER_TCP)
        client = DHTClient()
        runner.run(cluster.__aenter__())
        try:
            runner.run(client.connect(cluster.addresses))
            notes = runner.run(client.collection("notes:", dims=DIMS))
            pids = [cluster.node(place).announced["pid"] for place in range(3)]

            def put(start: int, end: int) -> None:
                some = {
                    f"{at}": NewItem(data.vectors[at], b"text %d" % at, {"group": int(data.groups[at])})
                    for at in range(start, end)
                }
                runner.run(notes.put_many(some))

            def search(query: Any, group: int | None, level: str = "quorum") -> list[int]:
                where = None if group is None else {"group": group}
                return [int(hit.key) for hit in runner.run(notes.search(query, K, where=where, consistency=level))]

            yield measured("this store: three copies, quorum reads", data, put, search, *pids)
            yield measured('the same with `consistency="one"`', data, None, lambda *asked: search(*asked, "one"), *pids)
        finally:
            runner.run(client.close())
            runner.run(cluster.stop())


def chroma(directory: Path, data: Data, servers: Path | None) -> Iterator[str]:
    import chromadb

    client = chromadb.PersistentClient(str(directory), chromadb.Settings(anonymized_telemetry=False))
    held = client.create_collection("notes", metadata={"hnsw:space": "cosine"})

    def put(start: int, end: int) -> None:
        held.add(
            ids=[str(at) for at in range(start, end)],
            embeddings=data.vectors[start:end],
            documents=[f"text {at}" for at in range(start, end)],
            metadatas=[{"group": int(group)} for group in data.groups[start:end]],
        )

    def search(query: Any, group: int | None) -> list[int]:
        where = {} if group is None else {"where": {"group": group}}
        return [int(name) for name in held.query(query_embeddings=[query], n_results=K, **where)["ids"][0]]

    yield measured(f"Chroma {chromadb.__version__} in-process, one copy", data, put, search)


def redis(directory: Path, data: Data, servers: Path | None) -> Iterator[str]:
    from redis import Redis

    program = _program(servers, "redis-server")
    with redis_server(program=str(program)) as (port, pid):
        client = Redis(port=port)
        version = client.info("server")["redis_version"]
        if int(version.partition(".")[0]) < 8:
            raise FileNotFoundError(f"vector sets begin with Redis 8, and {program} is {version}")

        def put(start: int, end: int) -> None:
            pipe = client.pipeline(transaction=False)
            for at in range(start, end):
                fields = json.dumps({"group": int(data.groups[at])})
                pipe.execute_command("VADD", "notes", "FP32", data.vectors[at].tobytes(), str(at), "SETATTR", fields)
                pipe.set(f"note:{at}", f"text {at}")
            pipe.execute()

        def search(query: Any, group: int | None) -> list[int]:
            fits = [] if group is None else ["FILTER", f".group == {group}"]
            found = client.execute_command("VSIM", "notes", "FP32", query.tobytes(), "COUNT", K, *fits)
            client.mget([b"note:" + name for name in found] or ["none"])
            return [int(name) for name in found]

        yield measured(f"Redis {version}, a vector set, one copy", data, put, search, pid)
        client.close()


def postgres(directory: Path, data: Data, servers: Path | None) -> Iterator[str]:
    import psycopg

    with postgres_server(_program(servers, "postgres").resolve().parent) as (url, pid):
        held = psycopg.connect(url, autocommit=True)
        held.execute("create extension vector")
        (version,) = held.execute("select extversion from pg_extension where extname = 'vector'").fetchone()
        held.execute(f"create table notes(id int primary key, part int, body text, embedding vector({DIMS}))")
        held.execute("create index on notes using hnsw (embedding vector_cosine_ops)")
        # Otherwise the filter applies only to the 40 candidates that the graph returns.
        held.execute("create index on notes (part)")
        held.execute("set hnsw.iterative_scan = strict_order")

        def put(start: int, end: int) -> None:
            rows = [
                (at, int(data.groups[at]), f"text {at}", str(data.vectors[at].tolist())) for at in range(start, end)
            ]
            with held.cursor() as cursor:
                cursor.executemany("insert into notes values (%s, %s, %s, %s)", rows)

        analyze_once = cache(lambda: held.execute("analyze notes"))

        def search(query: Any, group: int | None) -> list[int]:
            analyze_once()  # The first search is not timed.
            fits, given = ("", []) if group is None else ("where part = %s", [group])
            asked = f"select id, body from notes {fits} order by embedding <=> %s limit {K}"
            return [row[0] for row in held.execute(asked, [*given, str(query.tolist())])]

        yield measured(f"PostgreSQL with pgvector {version} (HNSW), one copy", data, put, search, pid)
        held.close()


def _program(servers: Path | None, name: str) -> Path:
    found = shutil.which(name, path=str(servers) if servers else None)
    if found is None:
        raise FileNotFoundError(f"there is no {name} in {servers or 'the PATH'}")
    return Path(found).absolute()


def _until(call: Callable[[], Any]) -> Any:
    """Repeats a call until the server answers."""
    deadline = time.monotonic() + 30
    while True:
        try:
            return call()
        except Exception:  # Each library has errors of its own.
            if time.monotonic() > deadline:
                raise
            threading.Event().wait(0.2)


STORES = {"this": this_store, "chroma": chroma, "redis": redis, "postgres": postgres}


# --- the vectors of one node


def large_collection() -> list[str]:
    """Returns a table of what a large collection costs one node. Each search compares against all vectors."""
    rng = np.random.default_rng(7)
    held = FaissVectors(Definition(DIMS))
    me = os.getpid()
    directions = rng.normal(size=(40, DIMS)).astype(np.float32)
    before = rss_bytes(me)
    for at in range(0, LARGE, BATCH):
        places = rng.normal(size=(BATCH, 40)).astype(np.float32)
        held.put(range(at, at + BATCH), places @ directions + 0.5 * rng.normal(size=(BATCH, DIMS)).astype(np.float32))
    query = rng.normal(size=40).astype(np.float32) @ directions
    own = LARGE * DIMS * 4

    def searched_ms(search: Callable[..., object], *servers: int) -> float:
        began = used_s(servers)
        for _ in range(QUERIES):
            search(query, K, LARGE, None)
        return (used_s(servers) - began) / QUERIES * 1e3

    exact_ms = searched_ms(super(FaissVectors, held).search)
    exact = (rss_bytes(me) - before) / own
    if not has_faiss():
        raise ImportError("there is no faiss")

    def begin() -> None:
        held.search(query, K, LARGE, None)
        if not held.has_process:
            raise TimeoutError("faiss has not started")

    _until(begin)
    searched_ms(held.search)  # Meanwhile the process gets all vectors.
    (process,) = children(me)
    node_ms = searched_ms(held.search)
    both_ms = searched_ms(held.search, process)
    node = (rss_bytes(me) - before) / own
    beside = rss_bytes(process) / 1e6
    return [
        f"| with {LARGE:,} items of {DIMS} dimensions per node | numpy alone | with faiss |",
        "|---|---|---|",
        f"| CPU ms per search | {exact_ms:.1f} | {both_ms:.1f}, of which the node takes {node_ms:.1f} |",
        f"| node memory for the vectors, relative to their size | {exact:.2f} | {node:.2f} |",
        f"| memory of the faiss process | | {beside:.0f} MB |",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--items", type=int, default=8000)
    parser.add_argument("--start-items", type=int, default=LARGE, help="for the time to the first hit; 0 skips it")
    parser.add_argument("--start-dir", type=Path, help="keeps those items here, for later runs of the same size")
    parser.add_argument("--servers", type=Path, help="the directory with the PostgreSQL and Redis binaries")
    parser.add_argument("--stores", default=",".join(STORES))
    pages.add_option(parser)
    given = parser.parse_args()
    print(provenance(), flush=True)

    def show(table: list[str]) -> str:
        print(*table, "", sep="\n", flush=True)
        return "\n".join(table)

    def skip(what: str, error: Exception) -> None:
        if given.docs:
            raise error
        print(f"{what} is left out: {error}", file=sys.stderr)

    try:  # It comes first, since this process has no memory to spare yet.
        large = show(large_collection())
        if given.docs:
            pages.write(given.docs, "search-large", large)
        else:
            data = Data.of(LARGE)
            show(asyncio.run(search_filters.table(data.vectors, data.queries)))
    except ImportError as error:
        skip("the large collection", error)
    if given.start_items and not given.docs:
        data = Data.of(given.start_items)
        with tempfile.TemporaryDirectory() as directory:
            search_start.fill(given.start_dir or Path(directory), data.vectors, data.queries, data.groups)
            show(search_start.table(given.start_dir or Path(directory)))
    data = Data.of(given.items)
    lines = [HEAD]
    for name in filter(None, given.stores.split(",")):
        with tempfile.TemporaryDirectory() as directory:
            try:
                lines += STORES[name](Path(directory), data, given.servers)
            except (ImportError, FileNotFoundError) as error:
                skip(name, error)
    text = show([*lines, "", f"{given.items:,} items of {DIMS} dimensions, stored in batches of {BATCH}."])
    if given.docs:
        pages.write(given.docs, "search", text)


if __name__ == "__main__":
    main()

"""Vector search in large collections, where a faiss helper process selects the candidates."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path
from urllib.request import urlopen

import numpy as np
import pytest
from waiting import blocking_until

from agi.core.dht import DHTClient
from agi.core.dht.client.api.search import NewItem
from agi.core.dht.local import LocalCluster
from agi.core.dht.protocol.formats.vectors import METRICS, Definition
from agi.core.dht.search import dense, faiss_index
from agi.core.dht.search.dense import DenseVectors, compared, unit
from agi.core.dht.search.faiss_index import FaissVectors
from agi.core.dht.search.faiss_worker import QuantizedIndex

DIMS = 32
CENTRES = np.random.default_rng(3).normal(size=(20, DIMS))


def near_centres(rng: np.random.Generator, count: int) -> np.ndarray:
    found = CENTRES[rng.integers(len(CENTRES), size=count)] + rng.normal(size=(count, DIMS)) / 3
    return found.astype(np.float32)


@pytest.mark.parametrize("metric", METRICS)
def test_no_other_vector_is_above_the_bound(metric: str) -> None:
    """Vectors are replaced in the meantime, and some are far outside the quantizer's trained range."""
    rng = np.random.default_rng(7)
    held = QuantizedIndex(DIMS, metric)
    vectors = near_centres(rng, 2000)
    vectors = unit(vectors) if metric == "cosine" else vectors
    held.learn(vectors[:500])
    held.keep(np.arange(2000), vectors)
    for step in range(200):
        rows = np.unique(rng.integers(2000, size=5))
        vectors[rows] = near_centres(rng, len(rows)) * (50 if step % 10 == 0 else 1)
        if metric == "cosine":
            vectors[rows] = unit(vectors[rows])
        held.keep(rows, vectors[rows])
        query = near_centres(rng, 1)[0]
        count = int(rng.integers(1000, 2001))
        query = unit(query[None])[0] if metric == "cosine" else query
        fitting = rng.random(count) < 0.7
        named, bound = held.name(query, 10, count, np.packbits(fitting, bitorder="little"))
        others = np.setdiff1d(np.flatnonzero(fitting), named)
        assert compared(metric, vectors[others], query).max() <= bound
        assert len(named) < 300
        assert fitting[named].all()


@pytest.mark.parametrize("metric", ["dot", "euclid"])
@pytest.mark.parametrize("scale", [1e-12, 1, 1e16])
def test_search_needs_one_pass_with_any_filter(metric: str, scale: float) -> None:
    rng = np.random.default_rng(7)
    held = QuantizedIndex(DIMS, metric)
    vectors = near_centres(rng, 20_000) * scale
    query = near_centres(rng, 1)[0] * scale
    held.learn(vectors)
    held.keep(np.arange(20_000), vectors)
    scores = compared(metric, vectors, query).astype(float)
    draws = rng.random(20_000)
    filters = [draws < share for share in (0.0002, 0.001, 0.07, 0.2, 0.5, 1)]
    for fitting in (*filters, np.arange(20_000) > 15_000, scores < np.quantile(scores, 0.99)):
        named, bound = held.name(query, 10, 20_000, np.packbits(fitting, bitorder="little"))
        others = np.setdiff1d(np.flatnonzero(fitting), named)
        assert fitting[named].all()
        assert scores[others].max(initial=-np.inf) <= bound
        if metric == "euclid" or scale >= 1:  # Smaller dot products are close to underflow.
            assert np.count_nonzero(scores[named] > bound) >= min(10, np.count_nonzero(fitting))


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lowers the threshold, so that a few thousand vectors count as a large collection."""
    monkeypatch.setattr(faiss_index, "LARGE", 1)
    monkeypatch.setattr(faiss_index, "RETRY_S", 0.0)
    monkeypatch.setattr(faiss_index, "ANSWER_S", 10.0)
    monkeypatch.setattr(dense, "BLOCK_BYTES", 500 * 4 * DIMS)


def wait_for_process(vectors: FaissVectors) -> None:
    blocking_until(lambda: vectors._found(CENTRES[0].astype(np.float32), 1, 3000, None) is not None, every_s=0.05)


def is_same(mine: tuple[np.ndarray, np.ndarray] | None, exact: tuple[np.ndarray, np.ndarray]) -> bool:
    assert mine is not None
    return mine[0].tolist() == exact[0].tolist() and np.allclose(mine[1], exact[1], rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("metric", METRICS)
def test_results_match_the_exact_search(metric: str, small: None) -> None:
    rng = np.random.default_rng(7)
    mine = FaissVectors(Definition(DIMS, metric))
    exact = DenseVectors(Definition(DIMS, metric))
    rows = 3000
    for each in (mine, exact):
        each.put(range(rows), near_centres(np.random.default_rng(8), rows))
    wait_for_process(mine)
    for step in range(60):
        changed = [*np.unique(rng.integers(rows, size=20)).tolist(), *range(rows, rows + 10)]
        vectors = near_centres(rng, len(changed)) * (50 if step % 20 == 10 else 1)
        for each in (mine, exact):
            each.put(changed, vectors)
        rows += 10
        query = near_centres(rng, 1)[0]
        fitting = None if step % 2 else rng.random(rows) < 0.6
        assert is_same(mine._found(query, 10, rows, fitting), exact.search(query, 10, rows, fitting)), step


@pytest.mark.parametrize("copies", [30, 1500])
def test_all_ties_are_returned_even_if_the_helper_cannot_name_them(copies: int, small: None) -> None:
    rng = np.random.default_rng(7)
    mine = FaissVectors(Definition(DIMS))
    vectors = near_centres(rng, 3000)
    tied = np.sort(rng.permutation(3000)[:copies])
    vectors[tied] = query = near_centres(rng, 1)[0]
    mine.put(range(3000), vectors)
    blocking_until(lambda: mine.search(query, 10, 3000, None) and mine.has_process, every_s=0.05)
    assert mine.search(query, 10, 3000, None)[0].tolist() == tied.tolist()
    assert mine.has_process


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_helper_process_failure_fails_no_search(fault: signal.Signals, small: None, monkeypatch) -> None:
    rng = np.random.default_rng(7)
    mine = FaissVectors(Definition(DIMS))
    exact = DenseVectors(Definition(DIMS))
    for each in (mine, exact):
        each.put(range(3000), near_centres(np.random.default_rng(8), 3000))
        each.search(near_centres(rng, 1)[0], 10, 3000, None)  # The first search never uses the helper.
    for _ in range(2):
        wait_for_process(mine)
        os.kill(mine._finder._process.pid, fault)
        monkeypatch.setattr(faiss_index, "ANSWER_S", 0.2)
        query = near_centres(rng, 1)[0]
        assert is_same(mine.search(query, 10, 3000, None), exact.search(query, 10, 3000, None))
        assert not mine.has_process
        monkeypatch.setattr(faiss_index, "ANSWER_S", 10.0)


def children(cluster: LocalCluster) -> list[int]:
    """Returns the faiss helper processes of these nodes."""
    nodes = {cluster.node(i).announced["pid"] for i in range(3)}
    found = []
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            parent = int((folder / "stat").read_text().rsplit(")", 1)[1].split()[1])
            if parent in nodes and b"faiss_worker" in (folder / "cmdline").read_bytes():
                found.append(int(folder.name))
        except OSError:
            continue  # The process has exited.
    return found


def helped(cluster: LocalCluster) -> int:
    """Returns how many nodes have a faiss helper process."""
    pages = [f"http://{cluster.node(i).announced['http_address']}/metrics" for i in range(3)]
    return sum("dht_search_faiss 1.0" in urlopen(page, timeout=10).read().decode() for page in pages)


async def test_searches_stay_right_while_the_processes_of_all_nodes_are_killed(tmp_path: Path) -> None:
    """Uses the real size threshold at which nodes start the helpers."""
    dims = 16_384
    count = 1_300
    vectors = np.random.default_rng(5).normal(size=(count, dims)).astype(np.float32)
    vectors /= np.linalg.norm(vectors, axis=1, keepdims=True)
    async with LocalCluster(3, tmp_path, storage="memory") as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        notes = await client.collection("notes:", dims=dims)
        for start in range(0, count, 50):
            await notes.put_many({str(i): NewItem(vectors[i], b"%d" % i) for i in range(start, min(start + 50, count))})

        async def search(number: int) -> None:
            query = vectors[number] + vectors[number + 1] / 2
            hits = await notes.search(query, 5, timeout=30)
            scores = await asyncio.to_thread(np.einsum, "ij,j->i", vectors, query)  # It would stall the other searches.
            assert [int(hit.value) for hit in hits] == np.argsort(-scores)[:5].tolist()

        async with asyncio.timeout(60):
            number = 0
            while await asyncio.to_thread(helped, cluster) < 3:
                number = number + 1
                await search(number)
        running = children(cluster)
        assert len(running) == 3
        searches = [asyncio.create_task(search(number)) for number in range(20)]
        for pid in running:
            await asyncio.sleep(0.05)
            os.kill(pid, signal.SIGKILL)
        await asyncio.gather(*searches)
        for number in range(5):
            await search(number)
        assert await asyncio.to_thread(helped, cluster) == 0

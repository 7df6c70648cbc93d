"""Large collections when the faiss helper is unavailable. The tests that need faiss are in tests/frameworks."""

from __future__ import annotations

import fcntl
import resource
import socket
import threading
import time

import numpy as np
import pytest
from cluster import Cluster

from agi.core.dht import NewItem
from agi.core.dht.protocol.formats.vectors import Definition
from agi.core.dht.search import dense, faiss_index, manager
from agi.core.dht.search.dense import DenseVectors
from agi.core.dht.search.faiss_index import FaissVectors

VECTORS = np.random.default_rng(4).normal(size=(600, 4)).astype(np.float32)


@pytest.fixture
def vectors(monkeypatch: pytest.MonkeyPatch) -> FaissVectors:
    monkeypatch.setattr(faiss_index, "LARGE", 1)
    monkeypatch.setattr(dense, "BLOCK_BYTES", 0)
    found = FaissVectors(Definition(4))
    found.put(range(600), VECTORS)
    return found


def finds_all(vectors: FaissVectors) -> bool:
    exact = DenseVectors(Definition(4))
    exact.put(range(600), VECTORS)
    mine = vectors.search(VECTORS[7], 5, 600, None)
    theirs = exact.search(VECTORS[7], 5, 600, None)
    return mine[0].tolist() == theirs[0].tolist()


def test_without_faiss_the_log_says_what_to_install(
    vectors: FaissVectors, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(faiss_index, "find_spec", lambda name: None)
    faiss_index.has_faiss.cache_clear()
    assert finds_all(vectors)
    assert finds_all(vectors)
    assert not vectors.has_process
    faiss_index.has_faiss.cache_clear()
    assert capsys.readouterr().out.count("agi-hpc[search-large]") == 1


@pytest.mark.real_time
def test_helper_may_get_a_descriptor_above_1023(monkeypatch: pytest.MonkeyPatch, capfd: object) -> None:
    monkeypatch.setattr(faiss_index, "MODULE", "agi.core.dht.none")
    finder = faiss_index.CandidateFinder(4, "cosine")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
    try:
        silent, other = socket.socketpair()
        with silent, other, socket.socket(fileno=fcntl.fcntl(silent, fcntl.F_DUPFD, 1024)) as finder._socket:
            finder.sample = VECTORS
            assert not finder.is_ready()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.mark.real_time
@pytest.mark.parametrize("fault", ["it ends at once", "it does not start in time"])
def test_helper_that_fails_to_start_is_retried_later(
    fault: str, vectors: FaissVectors, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(faiss_index, "has_faiss", lambda: True)
    monkeypatch.setattr(faiss_index, "MODULE", "agi.core.dht.none")
    if fault == "it does not start in time":
        monkeypatch.setattr(faiss_index, "START_S", 0.0)
    assert finds_all(vectors), "one search starts no helper"
    assert vectors._finder is None, "one search starts no helper"
    assert not vectors._retry_at, "one search starts no helper"
    assert finds_all(vectors)
    if vectors._finder is not None:
        vectors._finder._process.wait(30)
        assert finds_all(vectors)
    assert not vectors.has_process
    assert 0 < vectors._retry_at <= time.monotonic() + 60
    assert finds_all(vectors), "it waits before it tries again"
    assert not vectors.has_process, "it waits before it tries again"
    vectors._retry_at = 0.0
    monkeypatch.setattr(faiss_index, "START_S", 60.0)
    assert finds_all(vectors)
    assert vectors._finder is not None


@pytest.mark.real_time
@pytest.mark.parametrize("under", ["", "0:"])
async def test_the_event_loop_never_waits_for_the_helper(under: str, monkeypatch: pytest.MonkeyPatch) -> None:
    threads: list[int] = []
    monkeypatch.setattr(faiss_index, "has_faiss", lambda: threads.append(threading.get_ident()))
    monkeypatch.setattr(faiss_index, "LARGE", faiss_index.LARGE // 20)
    monkeypatch.setattr(manager, "INLINE_NUMBERS", manager.INLINE_NUMBERS // 20)
    async with Cluster(1) as cluster:
        items = await (await cluster.client()).collection("a:", dims=384)
        vector = np.ones(384)
        await items.put_many({f"{n % 6}:{n}": NewItem(vector) for n in range(2700)})
        await items.search(vector, 1, under=under)
    assert threads
    assert threading.get_ident() not in threads

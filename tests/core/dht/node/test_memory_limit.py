"""A node in a small container shrinks its buffers, refuses requests that do not fit, and frees refused requests."""

from __future__ import annotations

import contextlib
import gc
import weakref
from pathlib import Path
from unittest import mock

import pytest
from cluster import Cluster
from waiting import until

from agi.core.dht.config import load_config
from agi.core.dht.errors import Overloaded
from agi.core.dht.node.lifecycle import process
from agi.core.dht.runtime import memory_limit
from agi.core.dht.runtime.memory_limit import (
    MIB,
    has_room,
    is_short,
    memory_bytes,
    set_aside,
    shareable_bytes,
    within_memory,
)
from agi.core.dht.transport.handshake import new_hello


def allow(monkeypatch: pytest.MonkeyPatch, mib: int) -> None:
    monkeypatch.setattr(memory_limit, "_allowed_bytes", lambda: mib * MIB)


@pytest.mark.parametrize(("allowed", "limit"), [(64, 4), (128, 4), (512, 26), (4096, 250), (8192, 256)])
def test_limits_are_lowered_when_memory_is_scarce(monkeypatch: pytest.MonkeyPatch, allowed: int, limit: int) -> None:
    allow(monkeypatch, allowed)
    assert within_memory(256 * MIB) == limit * MIB


@pytest.mark.parametrize(
    ("job", "mib"),
    [
        ({"SLURM_MEM_PER_NODE": "100"}, 100),
        ({"SLURM_MEM_PER_CPU": "30", "SLURM_CPUS_ON_NODE": "4"}, 120),
        ({"SLURM_MEM_PER_GPU": "70", "SLURM_GPUS_ON_NODE": "2"}, 140),
    ],
)
def test_a_slurm_job_has_the_memory_that_it_asked_for(tmp_path: Path, job: dict[str, str], mib: int) -> None:
    """As on many sites, no cgroup reports the limit."""
    assert memory_bytes(tmp_path, job) == mib * MIB


@pytest.mark.parametrize("job", [{"SLURM_MEM_PER_NODE": "0"}, {"SLURM_MEM_PER_CPU": "30"}, {"SLURM_MEM_PER_NODE": "?"}])
def test_a_job_without_a_limit_has_the_memory_of_the_machine(tmp_path: Path, job: dict[str, str]) -> None:
    assert memory_bytes(tmp_path, job) == memory_bytes(tmp_path, {})


def test_shared_memory_counts_as_memory_of_the_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """cgroups account for it that way, and kill a process that exceeds its limit."""
    allow(monkeypatch, 1536)
    monkeypatch.setattr(memory_limit, "_aside_bytes", 0)
    assert has_room(MIB)
    assert not is_short()
    set_aside(1400 * MIB)
    assert is_short()
    assert not has_room(16 * MIB)
    assert within_memory(256 * MIB) == 4 * MIB
    set_aside(1500 * MIB)  # The node skips a table this large (node/shm_table.py).
    assert not is_short()
    assert shareable_bytes() == 1416 * MIB


def test_explicit_limit_is_not_lowered(monkeypatch: pytest.MonkeyPatch) -> None:
    allow(monkeypatch, 128)
    key = "dht.requests.pending_bytes_max_mb"
    assert load_config(None, {}, {}).bytes_max(key) == 4 * MIB
    assert load_config(None, {}, {key: 256}).bytes_max(key) == 256 * MIB


async def test_requests_that_would_fill_the_memory_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(retry_count=0)
        await client.put("k", bytes(MIB))
        allow(monkeypatch, 16)  # less than this process has already
        assert not has_room(1)
        with pytest.raises(Overloaded, match="has no memory left"):
            await client.put("k", bytes(MIB))
        allow(monkeypatch, 8192)
        await client.put("k", bytes(MIB))


async def test_a_refused_request_is_freed_immediately() -> None:
    class Values(list[bytes]):
        """A list that supports weak references."""

    async with Cluster(1, settings={"dht.requests.pending_bytes_max_mb": 16}) as cluster:
        await until(lambda: cluster.node(0).coordinator, "a coordinator")
        coordinator = cluster.node(0).coordinator
        assert coordinator is not None
        cost = coordinator.admit(0.0, "put", [b"k"], [bytes(8 * MIB), bytes(7 * MIB)])
        values = Values([bytes(2 * MIB)])
        watched = weakref.ref(values)
        gc.disable()
        try:
            with pytest.raises(Overloaded):
                coordinator.admit(0.0, "put", [b"k"], values)
            del values
            assert watched() is None
        finally:
            gc.enable()
        coordinator.release(0.0, cost, 1)


@pytest.mark.parametrize(("mib", "files", "links"), [(64, 8192, 512), (160, 8192, 1024), (8192, 4096, 2048)])
async def test_memory_and_open_files_limit_the_links_of_a_node(
    monkeypatch: pytest.MonkeyPatch, mib: int, files: int, links: int
) -> None:
    allow(monkeypatch, mib)
    monkeypatch.setattr(process, "files_allowed", lambda: files)
    config = load_config(None, {}, {"storage.backend": "memory"})
    startup = process._Startup(config, mock.Mock(), None, contextlib.ExitStack())  # It binds no port until it runs.
    budget = startup._create_node("n0", config.advertised_address(), startup._create_store()).descriptors
    link = mock.Mock()
    hello = new_hello("client", "c")
    for _ in range(links):
        budget.check_link("n0", hello, 0)
        budget.add_link(link, hello)
    with pytest.raises(Overloaded, match=f"limit of {links} links.*memory limit"):
        budget.check_link("n0", hello, 0)
    budget.check_link("n0", new_hello("node", "n1"), 0)  # Peers have a reserve.
    budget.release_link(link)
    budget.check_link("n0", hello, 0)

"""The synchronous client's fast path: when a thread uses its own sockets, and when the event loop takes over."""

from __future__ import annotations

import concurrent.futures
import os
import threading
import time
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest
from cluster import ThreadedCluster, press_ctrl_c
from waiting import HANG_S, blocking_until

from agi.core.dht import ClientClosed, OutcomeUnknown, SyncDHTClient
from agi.core.dht.client.batching.direct_puts import DirectPuts
from agi.core.dht.client.core import record_reads
from agi.core.dht.client.sync import fast_path
from agi.core.dht.client.sync.bridge import runner_of
from agi.core.dht.client.sync.fast_path import LONE_CALLS, BlockingCalls
from agi.core.dht.protocol.formats.omitted_values import LARGE_RECORD_BYTES
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.protocol.wire.messages import ReplicaPut, ReplicaReadReply


@pytest.fixture
def client(nodes: ThreadedCluster) -> Iterator[SyncDHTClient]:
    with nodes.client() as client:
        _warm(client)
        yield client


def _fast_path(client: SyncDHTClient) -> BlockingCalls:
    assert client._blocking is not None
    return client._blocking


def _warm(client: SyncDHTClient) -> None:
    """Makes enough calls for the sockets to be made."""
    for _ in range(LONE_CALLS):
        client.get("warm")
    blocking_until(lambda: len(_fast_path(client)._wires.by_node) == 3 and not client._loop._calls)  # type: ignore[union-attr]


def _loop_calls(client: SyncDHTClient, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Returns a list that grows with each call of the event loop."""
    loop = client._loop
    calls = []
    assert loop is not None
    inner = loop.call

    def call(coroutine: Any) -> Any:
        calls.append(coroutine)
        return inner(coroutine)

    monkeypatch.setattr(loop, "call", call)
    monkeypatch.setattr(_fast_path(client), "_run", call)
    return calls


def test_calls_on_either_path_are_counted_once(nodes: ThreadedCluster) -> None:
    def counted(operation: str) -> int:
        return sum(
            sum(node.client_calls.operations[operation].latencies)
            for node in nodes.cluster.living()
            if operation in node.client_calls.operations
        )

    before = counted("get"), counted("put")
    with nodes.client() as client:
        _warm(client)
        for i in range(100):
            client.put(f"counted{i}", b"v")
            client.get(f"counted{i}")
    blocking_until(lambda: (counted("get"), counted("put")) == (before[0] + LONE_CALLS + 100, before[1] + 100))


def test_single_thread_needs_no_event_loop(client: SyncDHTClient, monkeypatch: pytest.MonkeyPatch) -> None:
    client.put("k", b"0")
    calls = _loop_calls(client, monkeypatch)
    version = client.put("k", b"1")
    assert client.get("k") == b"1"
    assert client.get("none") is None
    assert client.put("short", b"2", ttl_seconds=60) > version
    assert client.get("short") == b"2"
    assert not calls
    entry = client.get_entry("k")
    assert entry is not None
    assert (entry.value, entry.version) == (b"1", version)
    short = client.get_entry("short")
    assert short is not None
    assert short.expires_ms is not None
    assert 55_000 < short.expires_ms - short.updated_ms < 65_000


def test_both_paths_see_each_others_writes(client: SyncDHTClient) -> None:
    last = 0
    for i in range(50):
        value = b"%d" % i
        version = client.put("k", value, timeout=5 if i % 2 else None)
        assert version > last
        last = version
        assert client.get("k") == client.get("k", timeout=5) == value
    assert client.delete("k")
    assert client.get("k") is None
    client.put("k", b"again")
    assert client.get("k") == b"again"


def test_fast_path_reads_counters_and_expiring_values(client: SyncDHTClient) -> None:
    assert client.incr("n", 5) == 5
    assert client.get("n") == b"5"
    client.put("n", b"7")  # The key is a register now.
    assert client.get("n") == b"7"
    assert client.incr("n") == 8
    client.put("gone", b"1", ttl_seconds=0.05)
    blocking_until(lambda: client.get("gone") is None)


def test_large_values_round_trip(client: SyncDHTClient) -> None:
    large = os.urandom(100_000)
    client.put("large", large)
    assert client.get("large") == client.get("large") == large


@pytest.mark.parametrize("flaw", ["stale", "damaged"])
def test_large_read_needs_the_event_loop_only_if_the_full_record_is_stale(
    client: SyncDHTClient, monkeypatch: pytest.MonkeyPatch, flaw: str
) -> None:
    old = os.urandom(50_000)
    new = os.urandom(50_000)
    path = _fast_path(client)
    client.put("wide", old, consistency="ALL")
    wrong = runner_of(client)(record_reads.read_for_update(client._core, "wide", HANG_S))
    client.put("wide", new, consistency="ALL")
    calls = _loop_calls(client, monkeypatch)

    def is_direct() -> bool:
        calls.clear()
        assert client.get("wide") == new
        return not calls and path._calls._sizes.mean_bytes >= LARGE_RECORD_BYTES

    blocking_until(is_direct)
    receive = path._wires.receive
    replaced = []

    def flawed(timeout_ms: int) -> Any:
        heard = receive(timeout_ms)
        for _, message in heard:
            record = message.records[0] if isinstance(message, ReplicaReadReply) else None
            if record and len(record) > HEADER:
                message.records[0] = wrong if flaw == "stale" else record[:HEADER] + old
                replaced.append(message)
        return heard

    monkeypatch.setattr(path._wires, "receive", flawed)
    blocking_until(lambda: not is_direct() and replaced)


def test_many_threads_lose_nothing(client: SyncDHTClient) -> None:
    def work(name: str) -> None:
        for i in range(40):
            client.put(name, b"%d" % i)
            assert client.get(name) == b"%d" % i

    with concurrent.futures.ThreadPoolExecutor(6) as pool:
        for done in [pool.submit(work, f"t{i}") for i in range(6)]:
            done.result(HANG_S)


def _deafen(nodes: ThreadedCluster, deaf: dict[int, bool]) -> None:
    """Makes nodes ignore what clients send."""

    async def switch() -> None:
        for i, is_deaf in deaf.items():
            node = nodes.cluster.node(i)
            if is_deaf:
                node.message = lambda link, message: None  # type: ignore[method-assign]
            else:
                del node.message

    nodes.run(switch())


def test_a_replica_that_misses_a_put_gets_it_later(nodes: ThreadedCluster, client: SyncDHTClient) -> None:
    node = nodes.cluster.node(2)
    taken = node.message

    def lose_puts(link: Any, message: Any) -> None:
        if not isinstance(message, ReplicaPut):
            taken(link, message)

    node.message = lose_puts  # type: ignore[method-assign]
    try:
        client.put("missed", b"1")
    finally:
        del node.message
    assert client.get("missed") == b"1"
    blocking_until(lambda: [record and record[HEADER:] for record in nodes.cluster.held("missed")] == [b"1"] * 3)


def test_unanswered_call_times_out_at_its_deadline(nodes: ThreadedCluster) -> None:
    with nodes.client(timeout=0.6) as client:
        _warm(client)
        client.put("k", b"1")
        _deafen(nodes, {0: True, 1: True, 2: True})
        try:
            started = time.monotonic()
            with pytest.raises(OutcomeUnknown):
                client.put("k", b"2")
            assert 0.5 < time.monotonic() - started < HANG_S
        finally:
            _deafen(nodes, {0: False, 1: False, 2: False})


def test_the_event_loop_inherits_the_deadline_of_a_put(client: SyncDHTClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_fast_path(client)._wires, "receive", lambda timeout_ms: [])
    take_over = DirectPuts.take_over
    allowed_s = []

    def record(puts: DirectPuts, batch: Any, nodes: Any, sent: float, replies: Any) -> None:
        allowed_s.append(batch.deadline - sent)
        take_over(puts, batch, nodes, sent, replies)

    monkeypatch.setattr(DirectPuts, "take_over", record)
    blocking_until(lambda: client.put("k", b"1") and allowed_s)
    assert allowed_s == [pytest.approx(client._core.timeout_s)]


def test_the_event_loop_gets_the_remaining_time_of_a_read(
    client: SyncDHTClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_fast_path(client)._wires, "receive", lambda timeout_ms: [])
    with mock.patch.object(client._inner, "get", mock.AsyncMock(return_value=b"1")) as get:
        left_s = blocking_until(lambda: client.get("k") and get.call_args.kwargs["timeout"])
    assert left_s == pytest.approx(client._core.timeout_s - 0.1)


def test_reads_survive_an_unresponsive_node(nodes: ThreadedCluster, client: SyncDHTClient) -> None:
    client.put("k", b"1")
    _deafen(nodes, {1: True})
    try:
        assert [client.get("k") for _ in range(6)] == [b"1"] * 6
    finally:
        _deafen(nodes, {1: False})


def test_an_interrupt_leaves_the_client_usable(nodes: ThreadedCluster) -> None:
    with nodes.client(timeout=30) as client:
        _warm(client)
        client.put("k", b"1")
        _deafen(nodes, {0: True, 1: True, 2: True})
        try:
            timer = threading.Timer(0.02, press_ctrl_c)
            timer.start()
            with pytest.raises(KeyboardInterrupt):
                client.put("k", b"2")
            timer.join()
        finally:
            _deafen(nodes, {0: False, 1: False, 2: False})
        client.put("k", b"3")
        assert client.get("k") == b"3"


def test_a_node_that_restarts_fails_no_call(client: SyncDHTClient, nodes: ThreadedCluster) -> None:
    ended = threading.Event()
    count = 0

    def work() -> None:
        nonlocal count
        while not ended.is_set():
            client.put("k", b"%d" % count)
            assert client.get("k") == b"%d" % count
            count += 1

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        done = pool.submit(work)
        try:
            nodes.run(nodes.cluster.down(1))
            before = count
            blocking_until(lambda: count > before + 5 or done.done())
            nodes.run(nodes.cluster.up(1))
        finally:
            ended.set()
        done.result(HANG_S)


@pytest.mark.posix
def test_a_forked_child_leaves_the_sockets_alone(client: SyncDHTClient) -> None:
    client.put("k", b"1")
    child = os.fork()
    if not child:
        try:
            client.get("k")
        except ClientClosed:
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    assert client.get("k") == b"1"


def test_idle_sockets_are_closed(nodes: ThreadedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fast_path, "REST_S", 0.0)
    monkeypatch.setattr(fast_path, "CHECK_S", 0.01)
    with nodes.client() as client:
        for _ in range(LONE_CALLS):
            client.get("k")
        calls = _fast_path(client)
        blocking_until(lambda: calls._keeper is None and not calls._wires.by_node)
        assert client.get("k") == client.get("k", timeout=5)


@pytest.mark.parametrize("closes", [False, True])
def test_a_signal_handler_can_use_the_client_during_a_direct_call(
    client: SyncDHTClient, monkeypatch: pytest.MonkeyPatch, closes: bool
) -> None:
    def handler(_: int) -> list[Any]:
        if threading.current_thread() is not caller:
            return []
        if closes:
            client.close()
            assert path._loop.is_closed()
        else:  # It takes so long that the sockets look idle.
            monkeypatch.setattr(fast_path, "REST_S", 0.0)
            threading.Event().wait(1.5 * fast_path.CHECK_S)
            assert pool.submit(client.put, "checkpoint", b"1").result(HANG_S)
        raise SystemExit

    path = _fast_path(client)
    caller = threading.current_thread()
    monkeypatch.setattr(path._wires, "receive", handler)
    with concurrent.futures.ThreadPoolExecutor(1) as pool, pytest.raises(SystemExit):
        blocking_until(lambda: client.get("absent"))
    assert not path._wires.by_node


def test_every_call_after_close_raises_client_closed(client: SyncDHTClient) -> None:
    client.close()
    for _ in range(LONE_CALLS):
        with pytest.raises(ClientClosed):
            client.get("k")
        with pytest.raises(ClientClosed):
            client.put("k", b"1")

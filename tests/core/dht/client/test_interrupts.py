"""An exception from a signal handler comes out of every blocking call unchanged, and the client still works."""

from __future__ import annotations

import gc
import inspect
import io
import os
import random
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from cluster import ThreadedCluster
from waiting import HANG_S, blocking_until

from agi.core.dht import SyncDHTClient
from agi.core.dht.client.sync import loop_thread
from agi.core.dht.integrations.cache_base import harmless

pytestmark = [pytest.mark.posix, pytest.mark.real_time]

ERRORS = [KeyboardInterrupt, TimeoutError, SystemExit]
WAIT_S = HANG_S
ARGUMENTS = {
    **dict.fromkeys(["key", "name", "prefix", "node_id", "trace_id", "text"], "k"),
    **dict.fromkeys(["value", "body", "data"], b"1"),
    **dict.fromkeys(["keys", "bodies", "jobs", "node_ids", "vectors", "queries", "values"], ()),
    "items": {},
    "n": 2,
    "job_id": "0" * 24,
    "change": lambda _: None,
    "function": lambda _: None,
    "buffer": bytearray(1),
}
"""By parameter name. Any other parameter gets None, which the call refuses only after it has been interrupted."""
NEVER_BLOCK = {
    "client": {
        "cache",
        "copy",
        "lock",
        "map",
        "on_member_status",
        "queue",
        "rate_limit",
        "semaphore",
        "stream",
        "watch",
    },
    "queue": {"current_job", "handle", "stop"},
    "lock": {"check"},
    "copy": {"get", "items", "keys", "values", "__exit__"},
    "cache": {"__enter__"},
    "collection": {"packed"},
    "writer": {"__enter__"},
    "stream": {"writer"},
    "stream writer": {"write"},
}
NEED_ANOTHER_STATE = {
    "client": {"close", "connect", "__enter__", "__exit__"},
    "semaphore": {"__exit__"},
    "job": {"step", "gather", "ask"},
}


@pytest.fixture(scope="module")
def client() -> Iterator[SyncDHTClient]:
    nodes = ThreadedCluster(1)
    with SyncDHTClient() as client:
        client.connect(nodes.cluster.addresses)
        client.put("stored", b"1")
        yield client
    nodes.stop()


@contextmanager
def handler_that_raises(make_error) -> Iterator[None]:
    def handler(*_):
        error = make_error()
        if error is not None:
            raise error

    previous = signal.signal(signal.SIGUSR1, handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGUSR1, previous)


@contextmanager
def interrupted_by(client: SyncDHTClient, error: BaseException) -> Iterator[None]:
    """Holds up the client's thread until a call waits for it, and then interrupts that call."""
    loop = client._loop
    holding = threading.Event()
    raised = threading.Event()

    def hold():
        holding.set()
        known = set(loop._calls)
        until = time.monotonic() + WAIT_S
        while set(loop._calls) <= known and not raised.wait(0.0005) and time.monotonic() < until:
            pass
        if not raised.is_set():
            os.kill(os.getpid(), signal.SIGUSR1)
            raised.wait(HANG_S)

    with handler_that_raises(lambda: raised.set() or error):
        loop._loop.call_soon_threadsafe(hold)
        assert holding.wait(HANG_S)
        try:
            yield
        finally:
            raised.set()


def taken_job(client, name):
    client.queue(name).submit(b"job")
    return client.queue(name).take()


MAKERS = {
    "client": lambda client, name: client,
    "queue": lambda client, name: client.queue(name),
    "handle": lambda client, name: client.queue(name).submit(b"job"),
    "job": taken_job,
    "stream": lambda client, name: client.stream(name),
    "stream writer": lambda client, name: client.stream(name).writer("w").__enter__(),
    "lock": lambda client, name: client.lock(name),
    "semaphore": lambda client, name: client.semaphore(name, 1),
    "rate_limit": lambda client, name: client.rate_limit(name, per_second=1),
    "watch": lambda client, name: client.watch(name),
    "copy": lambda client, name: client.copy(name),
    "cache": lambda client, name: client.cache(""),
    "collection": lambda client, name: client.collection("items:", dims=2),
    "reader": lambda client, name: client.open_reader("stored"),
    "writer": lambda client, name: client.open_writer(name),
}


def blocking_calls(kind: str, target: object) -> list[str]:
    special = {"__enter__", "__exit__", "__next__"}
    names = {
        name for name, _ in inspect.getmembers(type(target), inspect.isfunction) if name[0] != "_" or name in special
    }
    return sorted(names - NEVER_BLOCK.get(kind, set()) - NEED_ANOTHER_STATE.get(kind, set()))


def run(method) -> None:
    parameters = inspect.signature(method).parameters.values()
    required = [each for each in parameters if each.default is each.empty and "VAR" not in each.kind.name]
    arguments = {**ARGUMENTS, "file": io.BytesIO(b"1"), "bodies": [b"1"]}
    if method.__name__ == "as_completed":
        arguments["jobs"] = [method.__self__.handle(ARGUMENTS["job_id"])]
    result = method(**{each.name: arguments.get(each.name) for each in required})
    if isinstance(result, Iterator):
        next(result)


@pytest.mark.parametrize("error_type", ERRORS)
@pytest.mark.parametrize("kind", MAKERS)
def test_every_blocking_call_and_iterator_passes_the_exception_on(client, kind, error_type, monkeypatch) -> None:
    monkeypatch.setattr(client, "_blocking", None)  # The fast path has its own test.
    for name in blocking_calls(kind, MAKERS[kind](client, f"{kind}-{error_type.__name__}")):
        target = MAKERS[kind](client, f"{kind}-{name}-{error_type.__name__}")
        error = error_type(name)
        with pytest.raises(error_type) as caught, interrupted_by(client, error):
            run(getattr(target, name))
            pytest.fail(f"{kind}.{name} has returned")
        assert caught.value is error
        assert client.get("stored") == b"1"


@pytest.mark.parametrize("error_type", ERRORS)
def test_a_transaction_with_stale_reads_does_not_run_again(client, error_type) -> None:
    runs = []

    def change(tx):
        runs.append(tx.get("read"))
        writer = threading.Thread(target=client.put, args=("read", os.urandom(4)))
        writer.start()
        writer.join()
        if len(runs) == 1:
            signal.raise_signal(signal.SIGUSR1)

    with handler_that_raises(error_type), pytest.raises(error_type):
        client.transact(change, timeout=WAIT_S)
    assert len(runs) == 1


def test_a_watch_keeps_the_event_of_an_interrupted_call(client) -> None:
    with client.watch("stored") as watch:
        with client.watch("stored") as other:
            other.next(WAIT_S)  # By now the first one has its event too.
        with pytest.raises(TimeoutError), interrupted_by(client, TimeoutError()):
            watch.next()
        assert watch.next(WAIT_S).value == b"1"


@pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")
def test_a_follower_that_is_collected_in_the_clients_thread_stops_following(client) -> None:
    async def collect(followers):
        followers.clear()

    stream = client.stream("dropped")
    stream.append(b"")
    followers = [stream.follow()]
    next(followers[0])
    client._call(collect(followers))
    blocking_until(lambda: b"stream:dropped" not in client._inner._stream_heads._heads)


def test_a_cache_does_not_take_the_exception_for_its_own_failure(client) -> None:
    with pytest.raises(TimeoutError), interrupted_by(client, TimeoutError()), harmless("it is a miss"):
        client.get_entry("stored")


def test_a_job_that_never_reached_the_caller_goes_back(client, monkeypatch) -> None:
    def interrupt_once(call):
        monkeypatch.undo()
        raise TimeoutError

    queue = client.queue("late")
    queue.add(b"job")
    monkeypatch.setattr(loop_thread._Call, "outcome", interrupt_once)
    with pytest.raises(TimeoutError):
        queue.take()
    job = queue.take(timeout=WAIT_S)
    assert (job.body, job.attempt) == (b"job", 1)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_no_exception_is_lost_at_any_point_of_the_fast_path(client) -> None:
    rng = random.Random(1)
    armed = []
    ended = threading.Event()

    def send_signals():
        while not ended.wait(rng.uniform(0, 0.002)):
            os.kill(os.getpid(), signal.SIGUSR1)

    def calls_until_interrupted():
        armed.append(TimeoutError("alarm"))
        while armed:
            client.put("fast", b"1")
            assert client.get("fast") == b"1"

    with handler_that_raises(lambda: armed.pop() if armed else None):
        gc.disable()  # Python ignores an exception in a finalizer.
        sender = threading.Thread(target=send_signals)
        sender.start()
        try:
            for _ in range(12):
                while not (client._blocking._wires.by_node and client._blocking._is_free()):
                    client.get("stored")
                with pytest.raises(TimeoutError, match="alarm"):
                    calls_until_interrupted()
        finally:
            gc.enable()
            ended.set()
            sender.join()

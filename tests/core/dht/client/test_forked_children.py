"""What a forked child inherits of its parent's objects."""

from __future__ import annotations

import asyncio
import copy
import multiprocessing
import os
import signal
import threading
import time
import traceback
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
from cluster import ThreadedCluster
from waiting import HANG_S

from agi.core.dht import ClientClosed, DHTClient, InvalidRequest, SyncDHTClient
from agi.core.dht.cognitive import SyncSessions

pytestmark = [pytest.mark.real_time, pytest.mark.posix]


@pytest.fixture(scope="module")
def nodes() -> Iterator[ThreadedCluster]:
    nodes = ThreadedCluster(1)
    yield nodes
    nodes.stop()


@pytest.fixture(scope="module")
def client(nodes: ThreadedCluster) -> Iterator[SyncDHTClient]:
    with SyncDHTClient() as client:
        client.connect(nodes.cluster.addresses)
        yield client


def succeeds_in_a_child(check: Callable[[], object]) -> bool:
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # This process has threads.
        child = os.fork()
    if not child:
        code = 1
        try:
            check()
            code = 0
        except BaseException:  # noqa: BLE001  # The child must not return to pytest.
            traceback.print_exc()
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def test_a_child_never_holds_its_parents_lock_but_may_use_the_fence(client: SyncDHTClient) -> None:
    def check() -> None:
        assert not lock.held
        with pytest.raises(ClientClosed, match="forked"):
            lock.check()
        lock._inner._deadline = time.monotonic() - 1e9  # The child sees none of the parent's renewals.
        client.put("k", b"child", fence=lock, timeout=20)

    with client.lock("l", ttl=60) as lock:
        assert succeeds_in_a_child(check)
        assert lock.held
    assert client.get("k") == b"child"


def test_a_child_forked_inside_a_transaction_runs_its_own(client: SyncDHTClient) -> None:
    def in_child() -> None:
        client.transact(lambda tx: tx.put("own", b"1"), timeout=20)

    assert client.transact(lambda tx: succeeds_in_a_child(in_child), timeout=30)
    assert client.get("own") == b"1"


def test_objects_that_hold_nothing_work_in_a_child_and_its_children(client: SyncDHTClient) -> None:
    client.put("setting:a", b"1")
    queue = client.queue("q")
    semaphore = client.semaphore("s", 2)
    reader = client.open_reader("setting:a")
    items = client.collection("items:", dims=2)
    sessions = SyncSessions(client)
    closed = client.cache("setting:")
    handle = queue.submit(b"job")
    closed.close()
    stream = client.stream("events")
    limit = client.rate_limit("calls", per_second=1000)

    def check() -> None:
        mine = str(os.getpid()).encode()
        client.put("setting:b", mine)
        settings.catch_up(20)
        assert settings["setting:b"] == cache.get("setting:b") == mine
        assert reader.read() == b"1"
        while watch.next(20).value != mine:
            pass
        queue.work(bytes.upper, idle=0)
        assert handle.result(20) == b"JOB"
        assert next(queue.as_completed([handle])) is handle
        assert handle.steps() == list(queue.questions()) == []
        with limit.reserve(), stream.writer("w") as writer:
            writer.write(mine)
        assert list(stream.follow(until=handle))[-1].value == mine
        items.put("a", [1, 0])
        assert [hit.key for hit in items.search([1, 0])] == ["a"]
        assert sessions.get("none") is None
        with semaphore as permit:
            assert permit.slot == 1  # The parent holds the other.
        with pytest.raises(InvalidRequest, match="closed"):
            closed.get("setting:a")

    def check_twice() -> None:
        check()
        assert succeeds_in_a_child(check)

    cache = client.cache("setting:")
    settings = client.copy("setting:")
    watch = client.watch("setting:b")
    with cache, settings, watch, semaphore:
        assert cache.get("setting:b") is None
        assert succeeds_in_a_child(check_twice)
        assert cache.get("setting:a") == settings["setting:a"] == b"1"


def test_jobs_writers_and_followers_stay_with_the_parent(client: SyncDHTClient) -> None:
    def check() -> None:
        of_job = job.done, partial(job.step, "s", int)
        of_writers = writer.commit, events.flush, partial(events.write, b"child")
        for call in (*of_job, *of_writers, *(each.__next__ for each in followers)):
            with pytest.raises(ClientClosed, match="get a new one from the client"):
                call()

    client.queue("held").add(b"job")
    job = client.queue("held").take()
    writer = client.open_writer("written")
    stream = client.stream("held")
    values = [b"%d" % number for number in range(30)]
    with stream.writer("w") as events:
        followers = stream.follow(), stream.follow(), stream.read()
        assert next(followers[0]).begins
        for value in values:  # Most are still buffered at the fork.
            events.write(value)
        assert succeeds_in_a_child(check)
    stream.close()
    for follower in followers:
        assert [event.value for event in follower if not event.begins] == values
    job.done()
    assert writer.commit()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("kind", ["blocking", "asyncio"])
def test_a_step_can_start_a_process_that_writes_its_stream(
    nodes: ThreadedCluster, client: SyncDHTClient, kind: str
) -> None:
    def write() -> None:
        with client.stream(kind).writer("child") as writer:
            writer.write(b"token")

    def start_child() -> int | None:
        threading.current_thread()  # Logging does that too.
        child = multiprocessing.get_context("fork").Process(target=write)
        child.start()
        child.join()
        return child.exitcode

    async def work() -> None:
        async with DHTClient.open(nodes.cluster.addresses) as other:
            queue = other.queue(kind)
            await queue.work(lambda _: queue.current_job().step("child", start_child), idle=0)

    runs = client.queue(kind)
    run = runs.submit(b"")
    if kind == "blocking":
        runs.work(lambda _: runs.current_job().step("child", start_child), idle=0)
    else:
        asyncio.run(work())
    assert run.result(0) == 0
    assert [event.value for event in client.stream(kind).follow(until=run)] == [None, b"token"]


@pytest.mark.parametrize("name", [name for name in dir(SyncDHTClient) if name.startswith("iterate")])
def test_any_iterator_can_be_the_first_call_of_a_copy(client: SyncDHTClient, name: str) -> None:
    client.put("listed", b"1")
    with copy.copy(client) as other:
        assert len(list(getattr(other, name)("listed"))) == 1


def test_a_signal_handler_can_use_a_copy_that_is_connecting(
    client: SyncDHTClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def connect_with_signal(*args: Any, **kwargs: Any) -> None:
        os.kill(os.getpid(), signal.SIGUSR1)
        await connect(*args, **kwargs)

    def check() -> None:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(int(HANG_S))
        signal.signal(signal.SIGUSR1, lambda *_: client.put("handled", b"1"))
        assert client.get("handled") == b"1"

    connect = DHTClient.connect
    monkeypatch.setattr(DHTClient, "connect", connect_with_signal)
    assert succeeds_in_a_child(check)

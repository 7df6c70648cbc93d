"""A signal handler is not part of the job or transaction that it interrupts, whenever it was installed."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator

import pytest
from cluster import Cluster, ThreadedCluster
from queue_crashes import in_virtual_time

from agi.core.dht import DHTClient, SyncDHTClient, Transaction, system

WAIT_S = 60


@pytest.fixture
def cluster() -> Iterator[ThreadedCluster]:
    cluster = ThreadedCluster(1)
    yield cluster
    cluster.stop()


@contextlib.contextmanager
def handling_ctrl_c(handler: Callable[[], object]) -> Iterator[None]:
    before = signal.signal(signal.SIGINT, lambda *_: handler())
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def drain(client: SyncDHTClient) -> list[bytes]:
    bodies: list[bytes] = []
    client.queue("jobs").work(bodies.append, idle=0)
    return sorted(bodies)


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, system.new_event_loop], ids=["asyncio", "best"])
@pytest.mark.parametrize("installed", ["before", "by another task", "by the function"])
def test_asyncio_transactions_discard_their_own_jobs_but_not_a_handlers(
    cluster: ThreadedCluster, new_loop: Callable[[], asyncio.AbstractEventLoop], installed: str
) -> None:
    async def run(client: DHTClient, blocking: SyncDHTClient, stack: contextlib.ExitStack) -> None:
        loop = asyncio.get_running_loop()
        queue = client.queue("jobs")
        adds = list[asyncio.Task[None]]()
        all_running = asyncio.Barrier(3)
        may_go_on = asyncio.Event()

        def handler() -> None:
            blocking.queue("jobs").add(b"blocking")
            adds.append(loop.create_task(queue.add(b"task")))
            loop.call_soon_threadsafe(lambda: adds.append(loop.create_task(queue.add(b"callback"))))

        def install_if(moment: str) -> None:
            if moment == installed:
                stack.enter_context(handling_ctrl_c(handler))

        async def change(_: Transaction) -> None:
            await all_running.wait()
            await may_go_on.wait()
            install_if("by the function")
            signal.raise_signal(signal.SIGINT)
            await asyncio.create_task(queue.add(b"by the function's task"))
            await queue.add(b"by the function")
            raise LookupError

        install_if("before")
        both = asyncio.gather(*(client.transact(change, timeout=WAIT_S) for _ in range(2)), return_exceptions=True)
        await all_running.wait()
        install_if("by another task")
        may_go_on.set()
        assert [type(error) for error in await both] == [LookupError, LookupError]
        await asyncio.gather(*adds)

    async def main(blocking: SyncDHTClient) -> None:
        async with DHTClient.open(cluster.cluster.addresses) as client:
            with contextlib.ExitStack() as stack:
                await run(client, blocking, stack)

    with cluster.client() as blocking:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(main(blocking))
        assert drain(blocking) == sorted([b"blocking", b"task", b"callback"] * 2)


def test_a_blocking_transaction_keeps_the_job_of_a_handler_that_it_installed(cluster: ThreadedCluster) -> None:
    with cluster.client() as client:

        def change(_: object) -> None:
            with handling_ctrl_c(lambda: client.queue("jobs").add(b"by the handler")):
                signal.raise_signal(signal.SIGINT)
            client.queue("jobs").add(b"by the function")
            raise SystemExit

        with pytest.raises(SystemExit):
            client.transact(change, timeout=WAIT_S)
        assert drain(client) == [b"by the handler"]


@pytest.mark.parametrize("caller", ["job", "handler", "handler's callback"])
def test_only_a_stop_by_the_job_itself_uses_up_its_attempt(caller: str) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs", tries=1)
        loop = asyncio.get_running_loop()
        await queue.add(b"job")

        async def function(_: bytes) -> None:
            with handling_ctrl_c(queue.stop if caller == "handler" else lambda: loop.call_soon_threadsafe(queue.stop)):
                queue.stop() if caller == "job" else signal.raise_signal(signal.SIGINT)
                await asyncio.sleep(0)
            raise LookupError

        await queue.work(function)
        status = await queue.status()
        assert (status.dead, status.waiting) == ((1, 0) if caller == "job" else (0, 1))

    run()


GREENLETS = """
from gevent import monkey; monkey.patch_all()
import signal, sys
from agi.core.dht import SyncDHTClient

def change(tx):
    signal.raise_signal(signal.SIGINT)
    raise LookupError

with SyncDHTClient.open(sys.argv[1]) as client:
    queue = client.queue("jobs", tries=1)
    signal.signal(signal.SIGINT, lambda *_: (queue.add(b"by the handler"), queue.stop()))
    queue.add(b"interrupted")
    queue.work(lambda _: client.transact(change, timeout=60))
"""


@pytest.mark.heavy
def test_a_handler_is_not_part_of_the_greenlet_that_it_interrupts(cluster: ThreadedCluster) -> None:
    subprocess.run([sys.executable, "-c", GREENLETS, cluster.cluster.addresses[0]], check=True, timeout=WAIT_S)
    with cluster.client() as client:
        assert drain(client) == [b"by the handler", b"interrupted"]

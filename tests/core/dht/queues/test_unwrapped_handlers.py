"""Signal handlers whose calls cannot be told from those of the job or transaction that they interrupt."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import Callable, Iterator

import pytest
from cluster import Cluster, ThreadedCluster
from queue_crashes import in_virtual_time

from agi.core.dht import Transaction

WARNING = "a job for queue 'jobs' may be lost"


@contextlib.contextmanager
def handling_ctrl_c(handler: Callable[[], object]) -> Iterator[None]:
    before = signal.signal(signal.SIGINT, lambda *_: handler())
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def test_a_stop_by_a_handler_that_the_job_installed_uses_up_no_attempt() -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs", tries=1)
        await queue.add(b"job")

        async def function(_: bytes) -> None:
            with handling_ctrl_c(queue.stop):
                signal.raise_signal(signal.SIGINT)
            raise LookupError

        await queue.work(function)
        status = await queue.status()
        assert (status.dead, status.waiting) == (0, 1)

    run()


@pytest.mark.parametrize("is_signalled", [False, True])
@pytest.mark.parametrize("ending", ["commits", "conflicts", "raises"])
def test_a_handlers_job_is_either_added_or_reported(
    ending: str, is_signalled: bool, caplog: pytest.LogCaptureFixture
) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        queue, runs, adding = client.queue("jobs"), list[Transaction](), list[asyncio.Task[None]]()

        async def change(tx: Transaction) -> None:
            runs.append(tx)
            tx.put("stock", await tx.get("stock") or b"")
            await queue.add(b"run %d" % len(runs), tx=tx if ending == "raises" else None)
            if len(runs) == 1 and is_signalled:
                signal.raise_signal(signal.SIGINT)
                await adding[0]
            if len(runs) == 1 and ending == "conflicts":
                await client.put("stock", b"changed", if_absent=True)
            if ending == "raises":
                raise LookupError

        with (
            handling_ctrl_c(lambda: adding.append(asyncio.create_task(queue.add(b"by the handler")))),
            contextlib.suppress(LookupError),
        ):
            await client.transact(change)
        assert len(runs) == 1 + (ending == "conflicts")
        warnings = caplog.text.count(WARNING)
        assert warnings == (is_signalled and ending != "commits")
        assert (await queue.status()).waiting + warnings == is_signalled + (ending != "raises")

    run()


def test_a_blocking_transaction_reports_the_job_of_a_handler_that_it_installed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    cluster = ThreadedCluster(1)
    try:
        with cluster.client() as client:

            def add_and_exit() -> None:
                client.queue("jobs").add(b"by the handler")
                raise SystemExit

            def change(_: object) -> None:
                with handling_ctrl_c(add_and_exit):
                    signal.raise_signal(signal.SIGINT)

            with pytest.raises(SystemExit):
                client.transact(change, timeout=60)
    finally:
        cluster.stop()
    assert caplog.text.count(WARNING) == 1

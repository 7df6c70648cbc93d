"""An application's signal handlers run while its main thread waits for the client."""

from __future__ import annotations

import asyncio
import faulthandler
import signal
import threading
from concurrent.futures import Future
from pathlib import Path

import pytest

from agi.core.dht.runtime.signal_handlers import result_of, separate_handlers


@pytest.mark.posix
@pytest.mark.timeout(20)
def test_a_signal_that_another_thread_receives_is_handled_during_a_wait() -> None:
    future: Future[str] = Future()
    before = signal.signal(signal.SIGUSR1, lambda *_: future.done() or future.set_result("handled"))
    receiver = threading.Timer(0.05, lambda: signal.pthread_kill(threading.get_ident(), signal.SIGUSR1))
    receiver.start()
    try:
        assert result_of(future) == "handled"
    finally:
        receiver.join()
        signal.signal(signal.SIGUSR1, before)


def test_asyncio_run_restores_ctrl_c_although_a_worker_outlives_its_main_task() -> None:
    async def work() -> None:
        with separate_handlers():
            await asyncio.Event().wait()

    async def main() -> asyncio.Task[None]:
        worker = asyncio.create_task(work())
        await asyncio.sleep(0)
        return worker

    assert asyncio.run(main()).cancelled()
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


@pytest.mark.posix
def test_a_native_handler_stays_in_front_of_a_wrapped_one(tmp_path: Path) -> None:
    handled = []
    before = signal.signal(signal.SIGUSR1, lambda number, _: handled.append(number))
    with (tmp_path / "stacks").open("w") as file:
        faulthandler.register(signal.SIGUSR1, file, all_threads=False, chain=True)
        try:
            with separate_handlers():
                signal.raise_signal(signal.SIGUSR1)
            signal.raise_signal(signal.SIGUSR1)
        finally:
            faulthandler.unregister(signal.SIGUSR1)
            signal.signal(signal.SIGUSR1, before)
    assert len(handled) == (tmp_path / "stacks").read_text().count("most recent call first") == 2


def test_a_handler_is_never_formatted() -> None:
    """The `repr` of a method includes that of its object, which may be a whole training run."""
    formatted = []

    class Trainer:
        def __repr__(self) -> str:
            formatted.append(self)
            return "trainer"

        def interrupt(self, *_: object) -> None:
            pass

    before = signal.signal(signal.SIGINT, Trainer().interrupt)
    try:
        with separate_handlers():
            pass
        assert not formatted
    finally:
        signal.signal(signal.SIGINT, before)

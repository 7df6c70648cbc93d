"""An application's signal handlers run during the client's waits, and without its context variables."""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import asyncio
import faulthandler
import signal
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context, ContextVar
from pathlib import Path

import pytest

from agi.core.dht.runtime import signal_handlers
from agi.core.dht.runtime.signal_handlers import result_of, wrap_handlers

VARIABLE: ContextVar[str | None] = ContextVar("hidden", default=None)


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


@pytest.fixture(autouse=True)
def before_the_first_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signal_handlers, "_this_thread", threading.local())
    monkeypatch.setattr(signal_handlers, "_hidden_variables", [VARIABLE])
    monkeypatch.setattr(_signal, "signal", signal_handlers._set_raw_handler)
    monkeypatch.setattr(_signal, "getsignal", signal_handlers._get_raw_handler)


@pytest.mark.parametrize("installed", ["before", "after"])
def test_a_handler_runs_without_the_hidden_variables_and_its_wrapper_is_invisible(installed: str) -> None:
    seen = []

    def handler(*_: object) -> None:
        seen.append(VARIABLE.get())
        raise LookupError

    def interrupted() -> None:
        VARIABLE.set("set")
        with pytest.raises(LookupError):
            signal.raise_signal(signal.SIGINT)
        seen.append(VARIABLE.get())

    if installed == "after":
        wrap_handlers()
    before = signal.signal(signal.SIGINT, handler)
    try:
        with ThreadPoolExecutor(1) as other_thread:  # It cannot wrap a handler, and leaves that to the main thread.
            other_thread.submit(wrap_handlers).result()
        wrap_handlers()
        Context().run(interrupted)
        assert signal.getsignal(signal.SIGINT) is handler
    finally:
        assert signal.signal(signal.SIGINT, before) is handler
    assert seen == [None, "set"]


@pytest.mark.real_time
def test_asyncio_run_finds_its_own_handler_and_restores_ctrl_c() -> None:
    async def main() -> None:
        wrap_handlers()

    asyncio.run(main())
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


@pytest.mark.posix
def test_a_native_handler_stays_in_front_of_a_wrapped_one(tmp_path: Path) -> None:
    handled = []
    before = signal.signal(signal.SIGUSR1, lambda number, _: handled.append(number))
    with (tmp_path / "stacks").open("w") as file:
        faulthandler.register(signal.SIGUSR1, file, all_threads=False, chain=True)
        try:
            signal.raise_signal(signal.SIGUSR1)
            wrap_handlers()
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
        wrap_handlers()
        assert not formatted
    finally:
        signal.signal(signal.SIGINT, before)

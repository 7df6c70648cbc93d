"""The base of the blocking classes, whose methods run the asyncio methods in the client's thread.

Each blocking method is written out, so that editors can show its signature and description.
scripts/sync_docstrings.py generates those that only forward their call, and copies the docstrings of the others.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from typing import Any, Concatenate, Generic, NoReturn, ParamSpec, Protocol, TypeVar

from agi.core.dht.errors import ClientClosed, DHTError, InvalidRequest
from agi.core.dht.runtime import greenlets
from agi.core.dht.runtime.iterators import CHUNK, next_of
from agi.core.dht.runtime.loop_affinity import Unsendable

P = ParamSpec("P")
S_co = TypeVar("S_co", covariant=True)
T = TypeVar("T")

STEP_END_POLL_S = 0.001
STEP_END_S = 10.0
HELD_BY_PARENT = "this object cannot be used after a fork: get a new one from the client in this process"


class CoroutineRunner(Protocol):
    """Runs a coroutine in the client's thread and returns its result."""

    def __call__(self, coroutine: Coroutine[Any, Any, T], /) -> T: ...


def post(loop: asyncio.AbstractEventLoop, callback: Callable[..., object], *args: object) -> bool:
    """Schedules a callback from any thread. Returns False if the loop is closed."""
    try:
        loop.call_soon_threadsafe(callback, *args)
    except RuntimeError:
        if not loop.is_closed():  # A signal handler raised it.
            raise
        return False
    return True


def in_this_process(call: CoroutineRunner) -> CoroutineRunner:
    """Restricts a runner to this process. A client reconnects in a fork, but its locks stay with the parent."""
    pid = os.getpid()

    def checked(coroutine: Coroutine[Any, Any, T], /) -> T:
        if os.getpid() != pid:
            coroutine.close()
            raise ClientClosed(HELD_BY_PARENT)
        return call(coroutine)

    return checked


class SyncWrapper(Unsendable, Generic[S_co]):
    """The base of the blocking classes. It wraps the asyncio object `inner`."""

    _inner: S_co
    _call: CoroutineRunner

    def __init__(self, inner: S_co, call: CoroutineRunner) -> None:
        self._inner = inner
        self._call = in_this_process(call)

    def __repr__(self) -> str:
        return f"<Sync{repr(self._inner).removeprefix('<').removeprefix(f'{type(self._inner).__module__}.')}"

    def __reduce__(self) -> NoReturn:
        if isinstance(self._inner, Unsendable):
            self._inner.__reduce__()  # Its error has the specific advice.
        super().__reduce__()


class ReopenedAfterFork(SyncWrapper[S_co]):
    """A wrapper whose object holds nothing on behalf of its process, so that a forked process can use it as it uses the
    client. There, `reopen` replaces the object on first use."""

    def __init__(self, inner: S_co, call: CoroutineRunner, reopen: Callable[[], S_co] | None = None) -> None:
        self._call = in_this_process(call) if reopen is None else call
        self._reopen = reopen
        self._original = inner  # Finalizing it in a forked process could disturb the parent.
        self._pid = os.getpid()
        self._reopened: dict[int, S_co] = {}
        self._reopening: dict[int, threading.Lock] = {}
        """By process, because another thread may hold a lock at the time of a fork."""

    @property
    def _inner(self) -> S_co:  # type: ignore[override]  # Nothing assigns it.
        pid = os.getpid()
        if pid == self._pid or self._reopen is None:
            return self._original
        if pid not in self._reopened:
            with greenlets.once_free(self._reopening.setdefault(pid, threading.Lock())):
                if pid not in self._reopened:
                    self._reopened[pid] = self._resume(self._reopen())
        return self._reopened[pid]

    def _resume(self, inner: Any) -> Any:
        """Brings a new object into the state that the parent's had, and returns it."""
        return inner


def unwrap(wrapper: SyncWrapper[T]) -> T:
    """Returns the asyncio object behind a blocking one. Its coroutines must run in the client's thread."""
    return wrapper._inner  # noqa: SLF001  # Its class is in this module.


def runner_of(wrapper: SyncWrapper[Any]) -> CoroutineRunner:
    """Returns the function that runs a coroutine in the client's thread and blocks for its result."""
    return wrapper._call  # noqa: SLF001  # Its class is in this module.


def acquire_or_undo(
    call: CoroutineRunner, acquire: Callable[[], Awaitable[T | None]], release: Callable[[T], Awaitable[object]]
) -> T | None:
    """Blocks for the result of `acquire`, and releases it if a signal handler keeps it from reaching the caller."""
    taken: list[T] = []

    async def take() -> None:
        if (result := await acquire()) is not None:
            taken.append(result)

    async def undo() -> None:
        for result in taken:
            await release(result)

    try:
        call(take())
    except DHTError:
        raise
    except BaseException:
        call(undo())
        raise
    return taken[0] if taken else None


def iterate_blocking(items: AsyncIterator[T], call: CoroutineRunner, at_once: int = CHUNK) -> Iterator[T]:
    """Yields the items of an async iterator, which runs in the client's thread."""
    call = in_this_process(call)
    try:
        while some := call(next_of(items, at_once)):
            yield from some
    finally:  # If this is garbage-collected in the client's thread, the event loop closes `items`.
        with contextlib.suppress(ClientClosed, InvalidRequest):
            call(_end(items))


def with_arguments_of(
    other: Callable[Concatenate[Any, P], None],
) -> Callable[[Callable[..., None]], Callable[Concatenate[Any, P], None]]:
    """Gives an `__init__` the signature of another."""

    def given(init: Callable[..., None]) -> Callable[Concatenate[Any, P], None]:
        return functools.update_wrapper(init, other, ("__annotations__",), ())

    return given


async def _end(items: AsyncIterator[Any]) -> None:
    """Closes an iterator. If its caller was interrupted, it first lets the cancelled step end. A step that
    takes longer than STEP_END_S ends the iterator later, by its CancelledError."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + STEP_END_S
    while getattr(items, "ag_running", False):  # A generator has no event for this.
        if loop.time() > deadline:
            return
        await asyncio.sleep(STEP_END_POLL_S)
    close = getattr(items, "aclose", None)
    if close is not None:
        await close()

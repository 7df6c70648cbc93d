"""Gives the blocking client the interface of the asyncio client, so that every kind of call can run through it."""

from __future__ import annotations

import asyncio
import functools
import inspect
import itertools
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from agi.core.dht.client.sync.bridge import SyncWrapper, unwrap
from agi.core.dht.errors import DHTError

THREADS = 48
CHUNK = 500


class Threads:
    """Runs blocking calls in a thread pool.

    A thread cannot be cancelled, so it finishes the call of a cancelled task. `abandoned` has those calls.
    """

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.pool = ThreadPoolExecutor(THREADS, "soak")
        self.abandoned: list[asyncio.Future[Any]] = []

    async def run(self, call: Callable[[], Any]) -> Any:
        future = asyncio.get_running_loop().run_in_executor(self.pool, call)
        try:
            return await asyncio.shield(future)
        except asyncio.CancelledError:
            self.abandoned.append(future)
            raise


class Awaited:
    """A proxy for a blocking object, such as a client, lock or queue. A method is awaitable if its asyncio counterpart
    is, and then runs in a thread.

    Args:
        inline: run methods in the current thread instead, as a transaction's function does.
    """

    def __init__(self, target: Any, threads: Threads, *, inline: bool = False) -> None:
        self._target = target
        self._threads = threads
        self._inline = inline

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._target, name)
        if not inspect.ismethod(attribute):
            return attribute
        if inspect.iscoroutinefunction(getattr(unwrap(self._target), name)):
            return functools.partial(self._call, attribute)
        return lambda *args, **kwargs: self._result(attribute(*map(self._argument, args), **kwargs))

    # A `PairedMapping` recognises `dict(mapping)` by its caller's frame, so these two must not add one.
    keys = property(lambda self: self._target.keys)
    __getitem__ = property(lambda self: self._target.__getitem__)

    async def apply(self, function: Callable[..., Any], *args: Any) -> Any:
        """Calls a function of the blocking object as if it were a method."""
        return await self._threads.run(functools.partial(function, self._target, *args))

    async def __aenter__(self) -> Any:
        return await self._call(self._target.__enter__)

    async def __aexit__(self, *details: object) -> None:
        await self._call(self._target.__exit__, *details)

    async def _call(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        named = {name: self._argument(value) for name, value in kwargs.items()}
        call = functools.partial(method, *map(self._argument, args), **named)
        return self._result(call() if self._inline else await self._threads.run(call))

    def _argument(self, value: Any) -> Any:
        if inspect.iscoroutinefunction(value):
            return functools.partial(self._call_back, value)
        if isinstance(value, list):
            return list(map(self._argument, value))
        return value._target if isinstance(value, Awaited) else value

    def _call_back(self, function: Callable[[Any], Coroutine[Any, Any, Any]], argument: Any) -> Any:
        """Calls an async function from a thread. A transaction's function stays in that thread; a job's function moves
        to the event loop, because it sleeps and updates the model."""
        if not isinstance(argument, SyncWrapper):
            return asyncio.run_coroutine_threadsafe(function(argument), self._threads.loop).result()
        return asyncio.run(function(Awaited(argument, self._threads, inline=True)))

    def _result(self, value: Any) -> Any:
        if isinstance(value, SyncWrapper):
            return Awaited(value, self._threads)
        if isinstance(value, list):
            return list(map(self._result, value))
        return self._iterate(value) if isinstance(value, Iterator) else value

    async def _iterate(self, items: Iterator[Any]) -> AsyncIterator[Any]:
        def read(chunk: list[Any]) -> None:
            for item in itertools.islice(items, CHUNK):
                chunk.append(item)  # The items before an error must be kept.

        while True:
            chunk: list[Any] = []
            error = None
            try:
                await self._threads.run(functools.partial(read, chunk))
            except DHTError as raised:
                error = raised
            for item in chunk:
                yield self._result(item)
            if error is not None:
                raise error
            if not chunk:
                return

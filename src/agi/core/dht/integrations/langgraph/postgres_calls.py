"""The calls with which a program opens LangGraph's Postgres saver or store, so that it needs only another import."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Generator
from concurrent.futures import Future
from typing import Any, Self

from agi.core.dht.integrations.base import Integration


class _FinishedCoroutine(Coroutine[Any, Any, None]):
    """An awaitable that has already finished, returned by methods that both synchronous and asynchronous code call.
    Unlike the coroutine of an `async def`, it does not warn if it is never awaited."""

    def __await__(self) -> Generator[Any, Any, None]:
        yield from ()

    def send(self, value: Any) -> Any:
        raise StopIteration

    def throw(self, error: Any, *_: Any) -> Any:
        raise error

    def close(self) -> None:
        """Does nothing, because nothing is running."""


class PostgresCalls(Integration):
    """The methods that `DHTSaver` and `DHTStore` have in common with their counterparts for Postgres."""

    @classmethod
    def from_conn_string(
        cls, conn_string: str, *, pipeline: bool = False, pool_config: object = None, **settings: Any
    ) -> Self:
        """Connects like `connect`, to the nodes' addresses or a directory. Use the result in `with` or `async with`.

        `pipeline` and `pool_config` only tune Postgres. Here all requests are pipelined over one client's connections.
        """
        return cls.connect(conn_string, **settings)

    def setup(self) -> Coroutine[Any, Any, None]:
        """Returns at once, because there are no tables to create. Asynchronous code may await the result."""
        return _FinishedCoroutine()


class _AwaitableCount(int):
    """A result that asynchronous code may also await. As a truth value, 1 stands for True."""

    def __await__(self) -> Generator[Any, Any, int]:
        yield from ()
        return int(self)


class _FinishedSweeper(Future[None]):
    """A finished future, as `PostgresStore` returns without a TTL. Awaiting it gives a task."""

    def __init__(self) -> None:
        super().__init__()
        self.set_result(None)

    def __await__(self) -> Generator[Any, Any, asyncio.Task[None]]:
        yield from ()
        return asyncio.create_task(asyncio.sleep(0))


class PostgresStoreCalls(PostgresCalls):
    """The TTL sweeper of LangGraph's Postgres store. The nodes expire items by themselves, so it has nothing to do.
    Asynchronous code may await each result."""

    def start_ttl_sweeper(self, sweep_interval_minutes: int | None = None) -> _FinishedSweeper:
        """Returns a finished future. Items expire on time, without a sweeper."""
        return _FinishedSweeper()

    def stop_ttl_sweeper(self, timeout: float | None = None) -> _AwaitableCount:
        """Returns a true value, which means that no sweeper is running."""
        return _AwaitableCount(1)

    def sweep_ttl(self) -> _AwaitableCount:
        """Returns 0, the number of expired items that were still there to delete."""
        return _AwaitableCount(0)

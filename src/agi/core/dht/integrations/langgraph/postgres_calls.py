"""The calls with which a program opens LangGraph's Postgres saver or store, so that it needs only another import."""

from __future__ import annotations

from collections.abc import Coroutine, Generator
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
    def from_conn_string(cls, conn_string: str, *, pipeline: bool = False, **settings: Any) -> Self:
        """Connects like `connect`, to the nodes' addresses or a directory. Use the result in `with` or `async with`.

        Requests are always pipelined, whatever the value of `pipeline`.
        """
        return cls.connect(conn_string, **settings)

    def setup(self) -> Coroutine[Any, Any, None]:
        """Returns at once, because there are no tables to create. Asynchronous code may await the result."""
        return _FinishedCoroutine()

"""Lets the result of an async factory be awaited, or used directly in `async with`."""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine, Generator
from typing import Any, ParamSpec, Protocol, TypeVar


class _ClosesAsync(Protocol):
    async def close(self) -> None: ...


P = ParamSpec("P")
C = TypeVar("C", bound=_ClosesAsync)


class Opening(Coroutine[Any, Any, C]):
    """A coroutine that is also an async context manager, which closes the coroutine's result on exit.

    It implements the whole coroutine protocol, because `asyncio.run` and `create_task` reject a mere awaitable.
    """

    _opened: C

    def __init__(self, coroutine: Coroutine[Any, Any, C]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Generator[Any, None, C]:
        return self._coroutine.__await__()

    def send(self, value: Any, /) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    @property
    def cr_frame(self) -> Any:  # `Task.get_stack` reads this.
        return getattr(self._coroutine, "cr_frame", None)

    async def __aenter__(self) -> C:
        self._opened = await self._coroutine
        return self._opened

    async def __aexit__(self, *_: object) -> None:
        await self._opened.close()


class _OpeningFactory(functools.partial[Any]):
    """Wraps an async factory so that it returns an `Opening`. It is a `partial`, which `inspect.iscoroutinefunction`
    unwraps, so mocks and frameworks still see an async function."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> Opening[Any]:
        return Opening(self.func(*args, **kwargs))


def also_context_manager(factory: Callable[P, Coroutine[Any, Any, C]]) -> Callable[P, Opening[C]]:
    """Decorates an async function so that its result can be either awaited or used directly in `async with`."""
    return functools.update_wrapper(_OpeningFactory(factory), factory)

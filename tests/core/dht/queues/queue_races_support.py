"""Delays that bring out races in queues."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest import mock


def now() -> float:
    return asyncio.get_running_loop().time()


def slowly(store: Any, name: str, seconds: float, *, late_reply: bool = False) -> Any:
    """Delays each request of one method of a queue's store, or its reply."""
    call = getattr(store, name)

    async def slow(*arguments: Any) -> Any:
        await asyncio.sleep(0 if late_reply else seconds)
        result = await call(*arguments)
        await asyncio.sleep(seconds if late_reply else 0)
        return result

    return mock.patch.object(store, name, slow)

"""Jobs and workers for tests of queues."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass

from agi.core.dht.runtime.tasks import cancel_all


def now() -> float:
    return asyncio.get_running_loop().time()


async def echo(body):
    return body


@contextlib.asynccontextmanager
async def working(queue, function=echo, **options):
    task = asyncio.create_task(queue.work(function, **options))
    try:
        yield
        assert not task.done(), task.exception()
    finally:
        await cancel_all([task])


@dataclass
class Request:
    size: int

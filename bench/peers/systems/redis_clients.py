"""Two Redis clients that share connections between concurrent callers, as ours does. Plain redis-py does not."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from bench.peers.base import CALL_TIMEOUT_S, Calls
from bench.peers.processes import HOST

Command = tuple[Any, ...]
Send = Callable[[list[Command]], Awaitable[list[Any]]]
"""Sends commands as one pipeline, and returns a reply for each."""


class Pipelines:
    """Sends the calls of one event loop iteration as one pipeline."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._waiting: dict[asyncio.Future[Any], Command] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def call(self, *command: Any) -> asyncio.Future[Any]:
        if not self._waiting:
            task = asyncio.create_task(self._flush())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        future = asyncio.get_running_loop().create_future()
        self._waiting[future] = command
        return future

    async def _flush(self) -> None:
        calls = self._waiting
        self._waiting = {}
        try:
            for future, reply in zip(calls, await self._send(list(calls.values())), strict=True):
                if not future.done():
                    future.set_result(reply)
        except Exception as error:  # noqa: BLE001  # Every caller gets the pipeline's error.
            for future in calls:
                if not future.done():
                    future.set_exception(error)


@asynccontextmanager
async def glide_calls(port: int) -> AsyncIterator[Calls]:
    """Connects valkey-glide to a cluster. Its batches are faster than its MSET and MGET, which it splits by slot."""
    import glide

    client = await glide.GlideClusterClient.create(
        glide.GlideClusterClientConfiguration(
            [glide.NodeAddress(HOST, port)], request_timeout=int(CALL_TIMEOUT_S * 1000)
        )
    )

    async def get_many(keys: list[str]) -> list[bytes | None]:
        batch = glide.ClusterBatch(is_atomic=False)
        for key in keys:
            batch.get(key)
        return list(await client.exec(batch, raise_on_error=True))

    async def put_many(items: dict[str, bytes]) -> None:
        batch = glide.ClusterBatch(is_atomic=False)
        for key, value in items.items():
            batch.set(key, value)
        await client.exec(batch, raise_on_error=True)

    try:
        yield Calls(get=client.get, put=client.set, get_many=get_many, put_many=put_many)
    finally:
        await client.close()

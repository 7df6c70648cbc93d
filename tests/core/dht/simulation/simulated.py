"""Helpers for tests of the simulation."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.wire.messages import Query, QueryReply
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.testing import Run, SimDisk, SimStore, Simulation, run_simulation

Body = Callable[[Simulation], Coroutine[Any, Any, Any]]


def simulate(body: Body, seed: int = 1, limit_s: float = 1000.0, **limits: Any) -> Run[Any]:
    return run_simulation(body, seed=seed, limit_s=limit_s, **limits)


def record_of(key: bytes, value: bytes, **fields: int) -> bytes:
    return pack(key, value, hlc=fields.pop("hlc", 1 << 16), writer=1, **fields)


def batch_of(*keys: bytes, value: bytes = b"v") -> RecordBatch:
    return RecordBatch({key: record_of(key, value) for key in keys}, list(keys))


async def reopen(disk: SimDisk) -> SimStore:
    store = disk.store()
    await store.open()
    return store


class Echo:
    """Answers a Query with its body. Remembers all bodies, and their times by the clock of its process."""

    def __init__(self) -> None:
        self.bodies: list[bytes] = []
        self.times: list[float] = []
        self.closed: list[object] = []

    def message(self, link: Any, message: Any) -> None:
        self.times.append(asyncio.get_running_loop().time())
        if isinstance(message, Query):
            self.bodies.append(message.key)
            link.send(QueryReply(message.id, message.key))
        else:
            self.bodies.append(message.body)

    def link_closed(self, link: Any, error: object) -> None:
        self.closed.append(error)

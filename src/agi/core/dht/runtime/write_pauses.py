"""Brief pauses of some keys' writers, which make a gap for a Redis read of those keys (redis/engine/starved_reads.py).

A Redis port delays the commands of its own clients, and a node the plain writes of native and gRPC clients
(node/held_requests.py). Correctness depends on neither.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection


class WritePauses:
    """The pauses that are in effect in this process, each for at most `longest_s`."""

    def __init__(self, longest_s: float) -> None:
        self._longest_s = longest_s
        self.active: dict[bytes, tuple[set[bytes], asyncio.Future[None]]] = {}

    def update(self, pause_id: bytes, *keys: bytes) -> None:
        """Begins a pause of these keys, or ends it if there are none."""
        self._end(pause_id)
        if keys:
            loop = asyncio.get_running_loop()
            ended = loop.create_future()
            self.active[pause_id] = set(keys), ended
            timer = loop.call_later(self._longest_s, self._end, pause_id)
            ended.add_done_callback(lambda _: timer.cancel())

    def ends_of(self, keys: Collection[bytes]) -> list[asyncio.Future[None]]:
        """Returns a future for the end of each present pause that has any of these keys."""
        return [ended for paused, ended in self.active.values() if not paused.isdisjoint(keys)]

    def _end(self, pause_id: bytes) -> None:
        if pause_id in self.active:
            _, ended = self.active.pop(pause_id)
            ended.set_result(None)

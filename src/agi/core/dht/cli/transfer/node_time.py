"""The nodes' time. Expiry times follow their clocks, which may differ from that of the machine that runs a command."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from agi.core.dht.errors import Unavailable

if TYPE_CHECKING:
    from agi.core.dht.client import SyncDHTClient


def nodes_clock(client: SyncDHTClient) -> Callable[[], float]:
    """Returns a function that gives the nodes' Unix time in seconds. Raises Unavailable."""
    from agi.core.dht.client.api.base import core_of  # The client is slow to import, and --help has no need.
    from agi.core.dht.client.sync.bridge import runner_of, unwrap

    async def offset_s() -> float:
        if not (now_ms := core_of(unwrap(client)).time.expiry_ms()):
            raise Unavailable("cannot read the nodes' time, because no node is connected")
        return now_ms / 1000 - time.monotonic()

    offset = runner_of(client)(offset_s())
    return lambda: time.monotonic() + offset

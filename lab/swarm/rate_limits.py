"""The calls of the mix for rate limits."""

from __future__ import annotations

import contextlib

from agi.core.dht import RateLimit, errors
from agi.core.dht.protocol.registers.rate_limits import RATE_MIN
from agi.core.dht.runtime.tasks import all_of
from lab.swarm.caller import Caller

BURST = 3
PAUSE_S = 30 * 86_400


async def reserve(caller: Caller) -> None:
    """Waits for a shared limit. Then spends one of its own, which refills too slowly for a wrong clock to matter."""
    client = caller.client
    with contextlib.suppress(errors.RateLimited):
        await client.rate_limit("shared", per_second=100).reserve(timeout=caller.rng.choice((0, 0.1)))

    limit = client.rate_limit(caller.fresh(), per_second=RATE_MIN, burst=BURST)
    granted = sum(await all_of(_fits(limit, 1) for _ in range(BURST + 2)))
    if granted != BURST:
        caller.world.find("model", f"a rate limit with a burst of {BURST} granted {granted}")
    async with client.rate_limit(limit.name, per_second=RATE_MIN, burst=BURST + 2).reserve(1, timeout=0) as use:
        use.amount = 0
    if await _fits(limit, 1):
        caller.world.find("model", "a rate limit got an amount back twice")

    paused = client.rate_limit(caller.fresh(), per_second=1)
    await paused.pause(PAUSE_S, timeout=caller.timeout)
    if await _fits(paused, 1):
        caller.world.find("model", "a paused rate limit granted a reservation")


async def _fits(limit: RateLimit, amount: float) -> bool:
    try:
        await limit.reserve(amount, timeout=0)
    except errors.RateLimited:
        return False
    return True

"""A rate limiter for LangChain's chat models that all processes share."""

from __future__ import annotations

from agi.core.dht.client import DHTClient, SyncDHTClient
from agi.core.dht.client.extension import check_limit
from agi.core.dht.errors import RateLimited
from agi.core.dht.integrations.base import Integration
from agi.core.dht.integrations.frameworks import needs
from agi.core.dht.runtime.retry import retry_until_known

with needs("langchain"):
    from langchain_core.rate_limiters import BaseRateLimiter


class DHTRateLimiter(Integration, BaseRateLimiter):
    """Limits the rate of a chat model's calls across all processes. Cache hits do not count.

        limiter = DHTRateLimiter.connect("localhost:7000", name="gpt-5", per_minute=500)
        model = init_chat_model("openai:gpt-5", rate_limiter=limiter)

    It uses the same limit as `client.rate_limit(prefix + name)`, through which you can pause it. LangChain does not
    tell a limiter the size of a call, so each counts as 1. A call waits out a brief outage, and raises DHTError if the
    outage lasts longer.

    Args:
        client: a connected client, or None to use AGI_DHT_CONNECT (docs/integrations.md).
        name, per_second, per_minute, burst: as in `DHTClient.rate_limit`.
        prefix: precedes the name. There is none by default.
    """

    default_prefix = ""

    def __init__(
        self,
        client: DHTClient | SyncDHTClient | None = None,
        *,
        name: str,
        per_second: float | None = None,
        per_minute: float | None = None,
        burst: float = 1,
        prefix: str | None = None,
    ) -> None:
        check_limit(name, per_second, per_minute, burst)
        super().__init__(client, prefix=prefix)
        self._name = self.prefix + name
        self._per_second = per_second
        self._per_minute = per_minute
        self._burst = burst

    def acquire(self, *, blocking: bool = True) -> bool:
        """Waits for a call's turn. Without `blocking`, returns whether the call may start now."""
        return self._wait(self._acquire(blocking))

    async def aacquire(self, *, blocking: bool = True) -> bool:
        """The asyncio version of `acquire`."""
        return await self._run(self._acquire(blocking))

    async def _acquire(self, blocking: bool) -> bool:
        limit = self._dht.rate_limit(
            self._name, per_second=self._per_second, per_minute=self._per_minute, burst=self._burst
        )
        if blocking:  # A repeated reservation only delays later calls.
            await retry_until_known(lambda _: limit.reserve(), self.patience_s)
            return True
        try:
            await limit.reserve(timeout=0)
        except RateLimited:
            return False
        return True

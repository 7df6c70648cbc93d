"""Base classes for integrations that store values with an optional TTL, and for best-effort caches."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Coroutine, Iterator
from datetime import timedelta
from typing import Any, TypeVar

from agi.core.dht.client import DHTClient, SyncDHTClient
from agi.core.dht.client.extension import core_of
from agi.core.dht.errors import DHTError, Unavailable
from agi.core.dht.integrations.base import RECONNECT_S, Integration
from agi.core.dht.runtime.retry import is_retryable
from agi.core.dht.runtime.signal_handlers import is_from_handler
from agi.core.dht.types import seconds_of

T = TypeVar("T")

log = logging.getLogger("agi.core.dht.integrations")


class KeepsValues(Integration):
    """Base class of integrations that store values with an optional TTL.

    Args:
        client, prefix: see `Integration`.
        ttl_seconds: values expire after this time. None means no expiry.
    """

    def __init__(
        self,
        client: DHTClient | SyncDHTClient | None = None,
        *,
        prefix: str | None = None,
        ttl_seconds: float | timedelta | None = None,
    ) -> None:
        Integration.__init__(self, client, prefix=prefix)
        self.ttl_seconds = self._keys.ttl_seconds = seconds_of(ttl_seconds)


class CachesValues(KeepsValues):
    """Base class of caches. Calls are not retried, because waiting for failed nodes can take longer than
    recomputing."""

    patience_s = 0.0

    async def _run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        with self._circuit_breaker(coroutine):
            return await super()._run(coroutine)

    def _wait(self, coroutine: Coroutine[Any, Any, T]) -> T:
        with self._circuit_breaker(coroutine):
            return super()._wait(coroutine)

    @contextlib.contextmanager
    def _circuit_breaker(self, coroutine: Coroutine[Any, Any, Any]) -> Iterator[None]:
        """Raises Unavailable at once if a call has failed recently and no node is connected. Each call would otherwise
        wait for its whole timeout."""
        shared = self._shared_client
        if shared.skipped_until and shared.connected:
            core = core_of(shared.dht)
            if core.clock.monotonic() < shared.skipped_until and core.session and not core.session.cluster.up:
                coroutine.close()
                raise Unavailable("no node is reachable, so the cache is skipped")
        try:
            yield
        except DHTError as error:
            if is_retryable(error) and shared.connected:
                shared.skipped_until = core_of(shared.dht).clock.monotonic() + RECONNECT_S
            raise


@contextlib.contextmanager
def harmless(result: str) -> Iterator[None]:
    """Logs and suppresses cache errors, so that they never fail the application. `result` describes the consequence in
    the log."""
    try:
        yield
    except Exception as error:  # The application can always do without the cache.
        if is_from_handler(error):
            raise
        log.warning("%s: %s", result, error or repr(error))

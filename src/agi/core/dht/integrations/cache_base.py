"""Base classes for integrations that store values with an optional TTL, and for best-effort caches."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from datetime import timedelta

from agi.core.dht.client import DHTClient, SyncDHTClient
from agi.core.dht.integrations.base import Integration
from agi.core.dht.types import seconds_of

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


@contextlib.contextmanager
def harmless(result: str) -> Iterator[None]:
    """Logs and suppresses cache errors, so that they never fail the application. `result` describes the consequence in
    the log."""
    try:
        yield
    except Exception as error:  # noqa: BLE001  # The application can always do without the cache.
        log.warning("%s: %s", result, error or repr(error))

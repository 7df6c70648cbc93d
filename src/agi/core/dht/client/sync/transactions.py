"""The blocking handle of a transaction."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from agi.core.dht.client.sync.bridge import unwrap
from agi.core.dht.client.sync.forwarders import TransactionForwarders


class SyncTransaction(TransactionForwarders):
    """The handle through which a `SyncDHTClient.transact` function reads and writes. Valid only inside that
    function."""

    def put(
        self, key: str, value: bytes, ttl_seconds: float | timedelta | None = None, *, keep_ttl: bool = False
    ) -> None:
        """Buffers a write, which is applied atomically with the others when the transaction commits. With `keep_ttl`,
        the key keeps its expiry time.

        Otherwise `ttl_seconds` counts from the commit, and a put without it removes the expiry.
        """
        self._inner.put(key, value, ttl_seconds, keep_ttl=keep_ttl)

    def delete(self, key: str) -> None:
        """Buffers a delete, which is applied atomically with the other writes when the transaction commits."""
        self._inner.delete(key)


def transaction_of(tx: Any) -> Any:
    return unwrap(tx) if isinstance(tx, SyncTransaction) else tx

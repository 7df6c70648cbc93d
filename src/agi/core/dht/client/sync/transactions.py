"""The blocking handle of a transaction."""

from __future__ import annotations

import inspect
import os
import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any, TypeVar

from agi.core.dht.client.api.transactions import Transaction, inside
from agi.core.dht.client.api.transactions.runs import TransactionRetries
from agi.core.dht.client.sync.bridge import HELD_BY_PARENT, CoroutineRunner, unwrap
from agi.core.dht.client.sync.forwarders import TransactionForwarders
from agi.core.dht.errors import ClientClosed, InvalidRequest
from agi.core.dht.runtime.signal_handlers import is_from_handler

T = TypeVar("T")


class SyncTransaction(TransactionForwarders):
    """The handle through which a `SyncDHTClient.transact` function reads and writes. Valid only inside that
    function, where any number of threads may use it."""

    def __init__(self, inner: Transaction, call: CoroutineRunner) -> None:
        super().__init__(inner, call)
        self._pid = os.getpid()
        self._writing = threading.RLock()  # A signal handler may write too.

    def _write_lock(self) -> threading.RLock:
        if os.getpid() != self._pid:
            raise ClientClosed(HELD_BY_PARENT)
        return self._writing

    def put(
        self, key: str, value: bytes, ttl_seconds: float | timedelta | None = None, *, keep_ttl: bool = False
    ) -> None:
        """Buffers a write, which is applied atomically with the others when the transaction commits. With `keep_ttl`,
        the key keeps its expiry time.

        Otherwise `ttl_seconds` counts from the commit, and a put without it removes the expiry.
        """
        with self._write_lock():
            self._inner.put(key, value, ttl_seconds, keep_ttl=keep_ttl)

    def delete(self, key: str) -> None:
        """Buffers a delete, which is applied atomically with the other writes when the transaction commits."""
        with self._write_lock():
            self._inner.delete(key)


def run_transaction(attempts: TransactionRetries, change: Callable[[SyncTransaction], T], call: CoroutineRunner) -> T:
    """Runs a transaction's function in the calling thread until it commits."""
    with attempts:
        while True:
            run = call(attempts.begin())
            try:
                tx = Transaction(run)
                handle = SyncTransaction(tx, call)
                with inside(tx):
                    result = change(handle)
                _wait_for_writes(handle)
                if inspect.iscoroutine(result):
                    result.close()
                    raise InvalidRequest("transact() of a SyncDHTClient takes a plain function, not an `async def`")
            except BaseException as error:
                if not isinstance(error, Exception) or is_from_handler(error):
                    call(attempts.give_up(run))
                    raise
                if call(attempts.failed(run, error)):
                    raise
            else:
                if call(attempts.finish(run)):
                    return result


def _wait_for_writes(tx: SyncTransaction) -> None:
    """Waits for a write that another thread began before the function ended, so that the commit includes it."""
    with tx._write_lock():  # noqa: SLF001  # Its class is in this module.
        pass


def transaction_of(tx: Any) -> Any:
    return unwrap(tx) if isinstance(tx, SyncTransaction) else tx

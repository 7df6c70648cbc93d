"""One fsspec transaction for each thread or asyncio task. fsspec has one per file system, which all of them share."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from typing import Any
from weakref import WeakKeyDictionary

from agi.core.dht.integrations.frameworks import needs

with needs("fsspec"):
    from fsspec.transaction import Transaction


class CallersTransaction(Transaction):
    """A transaction that knows whether it has started, so that the shared file system need not."""

    has_started = False

    def start(self) -> None:
        if self.has_ended:  # No file would join it.
            raise RuntimeError("this transaction has ended: get a new one from `fs.transaction`")
        self.files.clear()
        self.has_started = True

    def complete(self, commit: bool = True) -> None:
        self.has_started = False
        super().complete(commit)

    @property
    def has_ended(self) -> bool:
        return self.fs is None


class Transactions:
    """The transactions of one file system's callers."""

    def __init__(self) -> None:
        self._by_process: dict[int, WeakKeyDictionary[object, CallersTransaction]] = {}
        """A fork keeps the thread object, but cannot end the thread's transaction."""

    def current(self, fs: Any) -> CallersTransaction:
        """Returns the caller's transaction, which may not have started."""
        by_caller = self._by_process.setdefault(os.getpid(), WeakKeyDictionary())
        transaction = by_caller.get(_caller())
        if transaction is None or transaction.has_ended:
            transaction = by_caller[_caller()] = CallersTransaction(fs)
        return transaction

    def any_started(self) -> bool:
        return any(each.has_started for by_caller in self._by_process.values() for each in by_caller.values())


def _caller() -> object:
    with contextlib.suppress(RuntimeError):  # No event loop is running.
        if task := asyncio.current_task():
            return task
    return threading.current_thread()

"""The parts of a transaction that adapters use, and that applications do not see."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection

from agi.core.dht.client.api.transactions import Transaction, run_of
from agi.core.dht.protocol.registers.transaction_terms import NewValue, ReadValue
from agi.core.dht.types import encode_key


class AdapterTransaction:
    """Another handle on the run of a `Transaction`, with versions, higher limits and checks at the commit."""

    def __init__(self, tx: Transaction) -> None:
        self._run = run_of(tx)

    def seconds_left(self) -> float:
        """Returns the time until the deadline of the `transact` call."""
        return self._run.retries.left_s

    async def read_versions(self, keys: list[str]) -> list[ReadValue]:
        """Returns the keys' values, versions and expiry times from before the transaction, and adds them to the read
        set.

        Unlike `Transaction.get`, this does not recheck earlier reads. They are validated when the function ends.
        """
        raws = [encode_key(key) for key in keys]
        await self._run.load(raws, snapshot=False)
        return [self._run.found(raw) for raw in raws]

    async def read_ahead(self, keys: list[str]) -> list[ReadValue]:
        """Like `read_versions`, but the keys do not join the read set. The function must pass those on which its
        outcome depends to `read_versions`, which then returns the same values."""
        raws = [encode_key(key) for key in keys]
        await self._run.load(raws, ahead=True)
        return [self._run.found(raw) for raw in raws]

    async def begin_bulk(self, contended: Collection[str], at_once: bool = False) -> None:
        """Makes this a bulk transaction, which has higher limits. Its function must call this before anything else.

        Only the `contended` keys are locked, and that happens in this call. With `at_once`, many locks are requested at
        a time. That is much quicker than locking in key order, but ends in a conflict if it deadlocks (X8).
        """
        await self._run.begin_bulk([encode_key(key) for key in contended], at_once=at_once)

    def waiting(self) -> contextlib.AbstractContextManager[None]:
        """Counts a block's time as that of a read, so that it does not make the function too slow for a group."""
        return self._run.waiting()

    def buffer_write(self, key: str, new: NewValue) -> None:
        """Buffers a write with the options that `Transaction.put` does not expose, such as an absolute expiry time."""
        self._run.write(key, new)

    def recheck_at_commit(self, recheck: Callable[[], Awaitable[bool]]) -> None:
        """Registers a check that runs during the commit, while the written keys have write intents. Unless it returns
        True, the run fails with a conflict (X17).

        Raises Conflict if the transaction is part of a group commit, because its function's scans cannot have seen the
        writes of the group's other transactions.
        """
        self._run.recheck_at_commit(recheck)

    def resolving(self) -> asyncio.Future[None] | None:
        """Returns the task that resolves the intents of a run that has ended, if there is one."""
        return self._run.attempt.resolving

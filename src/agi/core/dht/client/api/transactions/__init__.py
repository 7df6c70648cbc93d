"""Multi-key transactions: `DHTClient.transact`, and the handle that its function gets.

The state behind a handle is in client/api/transactions/runs.py, the commit protocol in transactions/attempt.py, and
group commit in transactions/groups.py.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextvars import ContextVar
from datetime import timedelta
from types import FunctionType
from typing import TypeVar

from agi.core.dht import system
from agi.core.dht.client.api.base import CallGroup, core_of
from agi.core.dht.client.api.transactions.runs import Run, RunState, TransactionRetries
from agi.core.dht.client.api.transactions.steps import CLOSING_S, ClientSteps
from agi.core.dht.client.arguments import keys_of
from agi.core.dht.client.batching.options import fence_of
from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.client.core.operations import check_keep_ttl
from agi.core.dht.client.core.turns import CallTurn, Kind
from agi.core.dht.errors import InvalidRequest
from agi.core.dht.protocol.registers.transaction_terms import KEYS_MAX, NewValue, ReadValue
from agi.core.dht.runtime.signal_handlers import hide_from_handlers, wrap_handlers
from agi.core.dht.types import Fencing, check_value, encode_key, ttl_to_ms, whole_number

T = TypeVar("T")

OUTCOME_POLL_S = 0.005

_running: ContextVar[Transaction | None] = ContextVar("the running transaction", default=None)
system.at_fork(after_in_child=lambda: _running.set(None))  # A forked child is not part of the function.
hide_from_handlers(_running)


@contextlib.contextmanager
def inside(tx: Transaction) -> Iterator[None]:
    """Marks the current context as running a transaction's function, for `enclosing_transaction` and `is_inside`."""
    wrap_handlers()
    before = _running.set(tx)
    try:
        yield
    finally:
        run_of(tx).end_function()  # Tasks that the function started keep a copy of the context.
        _running.reset(before)


def is_inside() -> bool:
    """Returns whether the current context is running a transaction's function."""
    tx = _running.get()
    return tx is not None and run_of(tx).state is RunState.RUNNING


async def enclosing_transaction() -> Transaction | None:
    """Returns the transaction that the caller belongs to, or None. The caller belongs to it if it runs in the
    transaction's function, or in a task, callback or thread that has inherited the function's context. A signal handler
    inherits nothing from the code that it interrupts.

    Such a task may outlive the function. If that run of the function commits, the task leaves the transaction.
    Otherwise the task stays in it, so that it cannot make writes that the run has discarded.
    """
    tx = _running.get()
    if tx is None:
        return None
    run = run_of(tx)
    while run.state is RunState.ENDED and run.retries.left_s > -CLOSING_S:  # noqa: ASYNC110  # Other threads.
        await asyncio.sleep(OUTCOME_POLL_S)
    return None if run.state is RunState.COMMITTED else tx


def client_of(tx: Transaction) -> CallGroup:
    return run_of(tx).retries.client


def belongs_to(tx: Transaction, core: ClientCore) -> bool:
    return run_of(tx).retries.core is core


class Transaction:
    """The handle through which a `transact` function reads and writes. It is valid only inside that function."""

    def __init__(self, run: Run) -> None:
        self._run = run

    async def get(self, key: str) -> bytes | None:
        """Returns a key's value, or None if it is absent. The result reflects this transaction's own writes."""
        raw = encode_key(key)
        return (await self._run.get({key: raw}))[key]

    async def get_many(self, keys: Iterable[str]) -> dict[str, bytes | None]:
        """Returns the value of each key, or None where it is absent, reflecting this transaction's own writes."""
        names = {key: encode_key(key) for key in keys_of(keys)}
        if len(names) > KEYS_MAX:
            raise InvalidRequest(f"a transaction can use at most {KEYS_MAX} keys; got {len(names)}")
        return await self._run.get(names)

    async def expect(self, key: str, version: int) -> None:
        """Aborts the transaction with VersionConflict unless the key is at this version. 0 means absent."""
        if whole_number(version) is None:
            raise InvalidRequest(f"version must be an integer; got {version!r:.40}")
        await self._run.expect(key, version)

    def put(
        self, key: str, value: bytes, ttl_seconds: float | timedelta | None = None, *, keep_ttl: bool = False
    ) -> None:
        """Buffers a write, which is applied atomically with the others when the transaction commits. With `keep_ttl`,
        the key keeps its expiry time.

        Otherwise `ttl_seconds` counts from the commit, and a put without it removes the expiry.
        """
        if keep_ttl is not False:
            check_keep_ttl(keep_ttl, ttl_seconds)
        self._run.write(key, NewValue(check_value(value), ttl_to_ms(ttl_seconds), keep_ttl=keep_ttl))

    def delete(self, key: str) -> None:
        """Buffers a delete, which is applied atomically with the other writes when the transaction commits."""
        self._run.write(key, NewValue(None))


def run_of(tx: Transaction) -> Run:
    """Returns the run behind a handle."""
    return tx._run  # noqa: SLF001  # Its class is in this module.


def widen(tx: Transaction, more_keys: int = 0) -> None:
    """Makes this a bulk transaction if it has outgrown the ordinary limits, or would with `more_keys`. The function may
    have to start again for that."""
    run_of(tx).widen(more_keys)


async def read_committed(tx: Transaction, key: str) -> ReadValue:
    """Returns a key's value, version and expiry time from before the transaction, and adds it to the read set. Unlike
    `Transaction.get`, this does not recheck earlier reads."""
    raw = encode_key(key)
    await run_of(tx).load([raw], snapshot=False)
    return run_of(tx).found(raw)


def put_fresh(tx: Transaction, key: str, value: bytes) -> None:
    """Like `Transaction.put`, for a key with a new random name. That saves the read of its version."""
    run_of(tx).write(key, NewValue(check_value(value), is_fresh=True))


def before_commit(tx: Transaction, check: Callable[[], None]) -> None:
    """Makes `transact` call `check` once the function has returned. If it raises, nothing is written."""
    run_of(tx).before_commit.append(check)


def after_commit(tx: Transaction, action: Callable[[], Awaitable[object]]) -> None:
    """Makes `transact` await `action` if this attempt commits. The action must be brief, and must not raise."""
    run_of(tx).after_commit.append(action)


def pending_action(tx: Transaction, kind: type[T]) -> T | None:
    """Returns the action of this type that `after_commit` has registered, if any."""
    return next((action for action in run_of(tx).after_commit if isinstance(action, kind)), None)


def seconds_left(tx: Transaction) -> float:
    """Returns the time until the deadline of the `transact` call."""
    return run_of(tx).retries.left_s


class TransactionCalls(CallGroup):
    """The transaction method of `DHTClient`."""

    _steps: ClientSteps

    async def transact(
        self,
        change: Callable[[Transaction], Awaitable[T]],
        *,
        timeout: float | None = None,
        fence: Fencing | None = None,
    ) -> T:
        """Runs `change(tx)` as a strictly serializable transaction over any keys, and returns its result.

        All of the function's puts and deletes commit atomically, or none does, and its reads form a consistent
        snapshot. After a conflict with another writer the function runs again, so it must have no side effects. With
        `fence`, nothing is written once another process has acquired that lock.

        At the timeout, a coroutine is cancelled, and a plain function gets TimedOut from its next read or when it
        returns. If other writers were the cause, that error is also a VersionConflict. A key that expires between its
        read and the commit is a conflict. A slow function that reads the record of a held lock conflicts with its
        renewals, so use `fence` instead.

        A fenced transaction makes the keys that it writes belong to the lock. Keys that it only reads remain open to
        holders of other locks. If the lock belongs to another store, or its record was deleted, only the keys' own
        tokens decide, as they do for `put`.

        Raises whatever the function raises. Raises TimedOut or another Unavailable (nothing was written), and
        OutcomeUnknown (either everything or nothing was written). Also raises InvalidRequest, FenceRejected.
        """
        with await self._core.turn(Kind.TRANSACTION, timeout) as turn:
            attempts = start_transaction(self, change, turn.timeout, fence)
            turn.follow(attempts.clock)
            return await _run(attempts, change)


class ThreadTurn:
    """The turn of a transaction that runs in another thread. Both methods run in the event loop. If that thread is
    interrupted, `end` may come at any point of `start`, or before it."""

    def __init__(self) -> None:
        self._turn: CallTurn | None = None
        self._has_ended = False

    async def start(
        self, client: TransactionCalls, change: object, timeout: float | None, fence: Fencing | None
    ) -> TransactionRetries:
        """Like `start_transaction`, but first waits for the turn."""
        turn = self._turn = await core_of(client).turn(Kind.TRANSACTION, timeout)
        if self._has_ended:
            turn.end(asyncio.CancelledError())
        attempts = start_transaction(client, change, turn.timeout, fence)
        turn.follow(attempts.clock)
        return attempts

    def end(self, error: BaseException | None) -> None:
        self._has_ended = True
        if self._turn is not None:
            self._turn.end(error)


async def transact_in_turn(
    client: TransactionCalls, key: str, change: Callable[[Transaction], Awaitable[T]], timeout: float
) -> T:
    """Like `transact`, but locks `key` before the function runs. Wide transactions that all write this key then queue
    for it, instead of colliding on all their keys."""
    attempts = start_transaction(client, change, timeout, None)
    attempts.lock_first(key.encode())
    return await _run(attempts, change)


async def _run(attempts: TransactionRetries, change: Callable[[Transaction], Awaitable[T]]) -> T:
    with attempts:
        while True:
            run = await attempts.begin()
            tx = Transaction(run)
            limit = attempts.function_timeout()
            try:
                with limit, inside(tx):
                    steps = change(tx)
                    if not inspect.isawaitable(steps):
                        raise InvalidRequest(
                            "transact() of a DHTClient takes an `async def`; SyncDHTClient takes plain functions"
                        )
                    result = await steps
            except Exception as error:
                if limit.has_expired and type(error) is TimeoutError:
                    run.abandon()
                    raise attempts.timed_out(run) from None
                if await attempts.failed(run, error):
                    raise
            except BaseException:
                run.abandon()
                raise
            else:
                if await attempts.finish(run):
                    return result


def start_transaction(
    client: TransactionCalls, change: object, timeout: float | None, fence: Fencing | None
) -> TransactionRetries:
    """Validates the arguments of `transact` and returns its retry state. Runs in the client's event loop."""
    if not callable(change):
        raise InvalidRequest(f"transact() requires a function; got {change!r:.40}")
    if _is_generator_function(change):
        raise InvalidRequest(
            "transact() requires a function without `yield`, because calling a generator does not run it"
        )
    if is_inside():
        raise InvalidRequest("transactions cannot be nested: use the outer transaction's `tx`")
    steps = client._steps  # noqa: SLF001  # Its class is in this module.
    return TransactionRetries(client, steps, core_of(client).seconds(timeout), fence_of(fence))


def _is_generator_function(change: object) -> bool:
    if type(change) is FunctionType:  # The usual case needs no unwrapping.
        return bool(change.__code__.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR))
    return inspect.isgeneratorfunction(change) or inspect.isasyncgenfunction(change)

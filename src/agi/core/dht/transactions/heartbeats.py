"""Numbers and times the heartbeats that keep an attempt's locks (X14).

A heartbeat rewrites the lock at the anchor with a higher number. A waiter spares a transaction only if that number has
risen since the waiter last saw it, so the numbers must never fall. Their range also tells waiters how long a silence to
allow (protocol/registers/transactions.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from agi.core.dht.protocol.registers.transactions import BULK_HEARTBEAT_BASE, encode_heartbeat_timeout
from agi.core.dht.transactions.steps import StepRunner

HEARTBEAT_S = 0.04
"""The heartbeat interval of a transaction that has locks. Without heartbeats, waiting writers would abort it (X14)."""
BULK_HEARTBEAT_S = 0.25
"""The same for a bulk transaction, after its first heartbeat. Each one rewrites the anchor, which may be large."""


class Heartbeats:
    """The state of one attempt's heartbeats. `KeyLocks` sends them.

    Attributes:
        number: the latest heartbeat's number. The first heartbeat is numbered above its initial value.
        found_abort: whether a heartbeat has found that a waiter aborted the attempt.
    """

    __slots__ = ("_is_bulk", "_longest_gap_s", "_scheduled_at", "_steps", "_timer", "found_abort", "number")

    def __init__(self, steps: StepRunner, number: int) -> None:
        self._steps = steps
        self.number = number
        self.found_abort = False
        self._is_bulk = False
        self._scheduled_at: float | None = None
        self._longest_gap_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    @property
    def silent_s(self) -> float:
        """The longest gap between heartbeats so far, or 0 if none was needed."""
        if self._scheduled_at is None or self.found_abort:
            return self._longest_gap_s
        return max(self._longest_gap_s, self._steps.monotonic() - self._scheduled_at)

    def make_bulk(self) -> None:
        """Makes the heartbeats tell waiters that this is a bulk transaction. None may have been sent yet."""
        self._is_bulk = True
        self.number = BULK_HEARTBEAT_BASE

    def schedule(self, send: Callable[[], Awaitable[None]]) -> None:
        """Runs `send` in the background when the next heartbeat is due."""
        self._longest_gap_s = self.silent_s
        self._scheduled_at = self._steps.monotonic()
        has_announced_bulk = self._is_bulk and self.number > BULK_HEARTBEAT_BASE
        delay_s = BULK_HEARTBEAT_S if has_announced_bulk else HEARTBEAT_S
        self._timer = asyncio.get_running_loop().call_later(delay_s, lambda: self._steps.later(send()))

    def announce_timeout(self, seconds: float) -> None:
        """Makes the following heartbeats ask waiters to allow a silence of `seconds`."""
        self.number = max(self.number, encode_heartbeat_timeout(seconds))

    def note_abort(self) -> None:
        self._longest_gap_s = self.silent_s  # Tells the next attempt how long a silence to announce.
        self.found_abort = True

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


class TransferHeartbeats:
    """Sends heartbeats while a slow transfer delays the anchor's lock or its COMMIT, which both carry a value.

    The regular heartbeats run only between those two steps. Without a transfer, one that is sent during either step
    would be refused, and would delay the transaction that has the key.

    Args:
        paused_s: returns the total time by which transfers have delayed the transaction.
        send: sends one heartbeat. Its errors are ignored, because the step's own reply tells the outcome.
    """

    __slots__ = ("_in_flight", "_paused_s", "_send", "_steps", "_timer")

    def __init__(self, steps: StepRunner, paused_s: Callable[[], float], send: Callable[[], Awaitable[None]]) -> None:
        self._steps = steps
        self._paused_s = paused_s
        self._send = send
        self._timer: asyncio.TimerHandle | None = None
        self._in_flight: asyncio.Future[None] | None = None

    def start(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(HEARTBEAT_S, self._tick, self._paused_s())

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _tick(self, paused_before_s: float) -> None:
        is_answered = self._in_flight is None or self._in_flight.done()
        if is_answered and self._paused_s() > paused_before_s:
            self._in_flight = self._steps.later(self._send())
        self.start()

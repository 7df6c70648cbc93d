"""Blocking rate limits. Their callers wait in the client's thread, and so share one order."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Self

from agi.core.dht.client.api.rate_limits import USED_ONCE, RateLimit, Reservation
from agi.core.dht.client.sync.bridge import CoroutineRunner, ReopenedAfterFork, SyncWrapper
from agi.core.dht.errors import ClientClosed, InvalidRequest


class SyncReservation(SyncWrapper[Reservation]):
    """A granted share of a rate limit, returned by `SyncRateLimit.reserve`."""

    def __init__(self, inner: Reservation, call: CoroutineRunner) -> None:
        super().__init__(inner, call)
        self._reserved = inner.amount
        self._has_ended = False

    @property
    def amount(self) -> float:
        """The reserved amount. Set it to the real one, and the end of the block returns or charges the difference, also
        if the block raises. If that fails, a warning is logged, so that the block's result is not lost.
        """
        return self._inner.amount

    @amount.setter
    def amount(self, amount: float) -> None:
        self._inner.amount = amount

    def __enter__(self) -> Self:
        if self._has_ended:
            raise InvalidRequest(USED_ONCE)
        return self

    def __exit__(self, *_: object) -> None:
        self._has_ended = True
        if self.amount != self._reserved:
            with contextlib.suppress(ClientClosed):
                self._call(self._inner.__aexit__())


class SyncRateLimit(ReopenedAfterFork[RateLimit]):
    """A rate limit that all processes share, returned by `SyncDHTClient.rate_limit`. Threads may share the object.

    Attributes:
        name: the limit's name.
        per_second: its rate.
        burst: the most that passes at once.
    """

    def __init__(self, inner: RateLimit, call: CoroutineRunner, reopen: Callable[[], RateLimit]) -> None:
        super().__init__(inner, call, reopen)
        self.name = inner.name
        self.per_second = inner.per_second
        self.burst = inner.burst

    def reserve(self, amount: float = 1, *, timeout: float | None = None) -> SyncReservation:
        """Waits until `amount` fits within the limit. Use it with `with` to correct the amount afterwards.

        Reservations become due in the order in which they are made. A client makes them in the order of its calls, but
        only a few seconds' worth at a time, so busy processes take turns. If the call is interrupted, its reservation
        goes to the client's next caller, or is lost.

        Args:
            timeout: the longest wait for a turn, in seconds. 0 never waits, and None waits for as long as it takes. The
                request to the cluster has the client's default timeout.

        Raises RateLimited as soon as the wait is known to exceed `timeout`, and InvalidRequest if `amount` exceeds the
        burst. Also raises Unavailable, and OutcomeUnknown, after which the amount may be spent.
        """
        reservation = self._inner.reserve(amount, timeout=timeout)
        return SyncReservation(self._call(reservation.__aenter__()), self._call)

    def pause(self, seconds: float, *, timeout: float | None = None) -> None:
        """Lets no caller in any process through for this long, as after an HTTP 429. It never shortens a pause.

        A caller that already waits, and would be due during the pause, reserves again. One that is due within two
        seconds may still pass.

        Raises InvalidRequest, Unavailable, OutcomeUnknown. A retry is safe.
        """
        self._call(self._inner.pause(seconds, timeout=timeout))

"""Decides whether and when to retry a failed request. It is pure: the caller sends, waits and reads the clock.

| the last attempt | is retried |
|---|---|
| found no node connected or serving | until the deadline |
| came too late by a clock that the reply has corrected | at once |
| was refused by a busy node | up to `refusals_max` times, with a longer backoff |
| was refused by a full store | up to `when_full_max` times |
| has an unknown outcome | up to `retries_max` times, if the request is idempotent |
| failed for another transient cause | up to `retries_max` times |
"""

from __future__ import annotations

from random import Random
from typing import NamedTuple

from agi.core.dht.errors import (
    DHTError,
    NotReady,
    OutcomeUnknown,
    Overloaded,
    Reason,
    StorageFull,
    TimedOut,
    TransportError,
    Unavailable,
    converted,
    reason_of,
)
from agi.core.dht.runtime.backoff import Backoff

PAUSE_FIRST_S = 0.02
PAUSE_MAX_S = 0.5
BUSY_PAUSE_MAX_S = 2.0


class Failures(NamedTuple):
    """How often a request has failed: by errors, by busy nodes' refusals, and in ways that no limit counts."""

    errors: int = 0
    refusals: int = 0
    waits: int = 0


NO_FAILURES = Failures()


class Retry(NamedTuple):
    pause_s: float
    failures: Failures


class RetryPolicy(NamedTuple):
    retries_max: float
    refusals_max: float
    when_full_max: float = 1
    """A full store stays full. One retry covers a delete that shared a batch with the write that filled it."""
    rng: Random | None = None
    first_pause_s: float = PAUSE_FIRST_S

    def decide(
        self,
        error: DHTError,
        failures: Failures,
        left_s: float,
        *,
        is_idempotent: bool,
        took_s: float = 0.0,
        has_other_node: bool = False,
    ) -> Retry | DHTError:
        """Returns the retry, or the error for the caller.

        Args:
            took_s: how long the attempt took. A retry with less time than that would end with an unknown outcome.
            has_other_node: whether the retry can go to a node that may not have the same problem.
        """
        errors, refusals, waits = failures
        backoff = Backoff(self.first_pause_s, PAUSE_MAX_S, self.rng)
        reason = reason_of(error)
        if isinstance(error, OutcomeUnknown):
            errors += 1
            if not is_idempotent or errors > self.retries_max:
                return error
            pause_s = 0.0 if has_other_node else backoff.after(errors)
            took_s = 0.0
        elif not error.retryable:
            return error
        elif reason is Reason.NOT_CONNECTED:  # Checking again costs the nodes nothing.
            pause_s = backoff.after(0)
            took_s = 0.0
        elif reason is Reason.CALL_EXPIRED:
            pause_s = backoff.after(waits) if waits else 0.0
            waits = waits + 1
        elif isinstance(error, NotReady):
            waits += 1
            pause_s = 0.0 if has_other_node else backoff.after(waits)
            took_s = 0.0
        elif is_busy_refusal(error):
            refusals += 1
            if errors + refusals > self.refusals_max:
                return error
            if (spare_s := left_s - 2 * took_s) < Backoff(self.first_pause_s, PAUSE_MAX_S).after(refusals):
                return _timed_out(error)
            pause_s = Backoff(self.first_pause_s, min(BUSY_PAUSE_MAX_S, spare_s / 2), self.rng).after(refusals)
        else:
            is_link = isinstance(error, TransportError)
            took_s = 0.0 if is_link else took_s
            errors = errors + 1
            most = min(self.retries_max, self.when_full_max) if isinstance(error, StorageFull) else self.retries_max
            if errors > most and took_s < left_s:
                return Unavailable(str(error)) if is_link else error
            pause_s = 0.0 if is_link and has_other_node else backoff.after(errors)
        return Retry(pause_s, Failures(errors, refusals, waits)) if max(pause_s, took_s) < left_s else _timed_out(error)


def is_busy_refusal(error: DHTError) -> bool:
    """Whether a node has refused a request only because of its load."""
    return isinstance(error, Overloaded) or reason_of(error) is Reason.STARTED_TOO_LATE


def _timed_out(error: DHTError) -> DHTError:
    """Converts the last attempt's error into TimedOut. More specific errors are returned unchanged."""
    return converted(error, TimedOut) if isinstance(error, TransportError) or type(error) is Unavailable else error

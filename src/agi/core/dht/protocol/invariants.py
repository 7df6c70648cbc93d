"""Stops an operation that finds the node's own state to be impossible, before it can corrupt data.

    if new < self.sealed:
        violated("G1", f"a watermark must not fall below {self.sealed}; got {new}")

Unlike `assert`, this also runs under `python -O`. Check before anything is written or sent, and once per batch where
possible. A violation is always a bug in this node: bad input from a peer or a client gets an ordinary error instead.

The node keeps running, because the same bug would otherwise stop every replica. The operation fails or times out,
and a background task ends.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NoReturn

_log = logging.getLogger("agi.core.dht.protocol.invariants")

LOG_EVENT = "invariant_violated"
"""Begins the log message of a violation. The chaos tests search the nodes' logs for it."""


class InvariantViolation(AssertionError):
    """The node was about to break a safety rule. It is not a DHTError, so it is caught only on purpose, to keep the
    other operations of a batch going."""

    def __init__(self, rule: str, detail: str) -> None:
        super().__init__(rule, detail)
        self.rule = rule
        self.detail = detail

    def __str__(self) -> str:
        return f"safety rule {self.rule}: {self.detail}"


violations: Counter[str] = Counter()
"""How often this process has found each rule violated."""
_observers: list[Callable[[InvariantViolation], None]] = []


def violated(rule: str, detail: str) -> NoReturn:
    """Counts, logs and raises an InvariantViolation. `rule` is a rule of design/protocol.md. `detail` states the
    requirement and the actual value, but no stored values, because it is logged."""
    violation = InvariantViolation(rule, detail)
    violations[rule] += 1
    _log.critical("%s: %s", LOG_EVENT, violation, stack_info=True)
    for observer in _observers:
        observer(violation)
    raise violation


def is_violation(error: BaseException) -> bool:
    """Whether an error is a violation, or a task group's failure that consists only of violations."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_violation, error.exceptions))
    return isinstance(error, InvariantViolation)


@contextmanager
def observe_violations(observer: Callable[[InvariantViolation], None]) -> Iterator[None]:
    """Passes every violation in this process to `observer`, including those that a catch-all handler then swallows."""
    _observers.append(observer)
    try:
        yield
    finally:
        _observers.remove(observer)

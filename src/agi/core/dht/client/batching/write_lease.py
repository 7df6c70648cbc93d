"""Lets a caller tie its writes to a lease, as a collection ties them to the lease on its definition (M13).

Checking the lease before a call is not enough, because a write gets its version only when it is sent or retried, and
then overwrites whatever was written meanwhile. The dispatcher therefore renews an expired lease before each attempt.
However long that attempt then takes, it is harmless in one of three ways (client/batching/leased_puts.py):

- it has a deadline, after which its coordinator refuses it;
- it already has versions from within the lease, so it loses to later writes;
- it is conditional on a version that was read before the lease was checked.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Protocol


class WriteLease(Protocol):
    @property
    def until(self) -> float:
        """The monotonic time at which the lease ends. Writes may be assigned versions until then."""

    async def renew(self, timeout: float) -> None:
        """Extends the lease, or raises the DHTError with which the writes must fail."""


_current: ContextVar[dict[object, WriteLease] | None] = ContextVar(
    "the lease of the running call, by client", default=None
)


@contextlib.contextmanager
def writing_under_lease(lease: WriteLease, core: object) -> Iterator[None]:
    """Makes the writes that the block sends through `core` depend on a lease. Each `put` must pass a timeout, because a
    `put` without options joins a batch that all callers share."""
    held = {core: lease}
    before = _current.set(held)
    try:
        yield
    finally:
        held.clear()  # Tasks that the block has started keep a copy of the context.
        _current.reset(before)


def current_lease(core: object) -> WriteLease | None:
    held = _current.get()
    return held.get(core) if held else None

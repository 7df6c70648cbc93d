"""A retried write reports that nothing was written only if that is true of all its attempts."""

from __future__ import annotations

import itertools
import math
from collections.abc import Awaitable, Callable, Sequence
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from agi.core.dht.client.api import queue_store
from agi.core.dht.client.queue_api.map_jobs import MapJobs
from agi.core.dht.client.ranks import patient
from agi.core.dht.errors import (
    AccessDenied,
    BatchError,
    ClockSkew,
    DHTError,
    OutcomeUnknown,
    Overloaded,
    StorageFull,
    Unavailable,
    VersionConflict,
)
from agi.core.dht.integrations.keyspace import OwnKeys
from agi.core.dht.runtime.retry import retry_until_known

KEYS = "ab"
REFUSALS = [kind("no") for kind in (Unavailable, Overloaded, StorageFull, ClockSkew, AccessDenied)]
UNKNOWN = OutcomeUnknown("maybe")
BATCHES = [
    BatchError({key: error for key, error in zip(KEYS, errors, strict=True) if error})
    for errors in itertools.product([None, UNKNOWN, REFUSALS[0]], repeat=2)
    if any(errors)
]
Attempt = Callable[..., Awaitable[None]]


async def patiently(attempt: Attempt) -> None:
    core = SimpleNamespace(seconds=lambda _: 1, rng=SimpleNamespace(random=float))
    with mock.patch.object(patient, "core_of", lambda _: core):
        await patient.patiently(mock.Mock(), attempt)


async def as_worker(attempt: Attempt) -> None:
    core = SimpleNamespace(connected=False, is_read_only=False, rng=SimpleNamespace(random=float))
    with mock.patch.object(queue_store, "core_of", lambda _: core):
        store = queue_store.ClientQueueStore(mock.Mock(delete_many=attempt), math.inf, mock.Mock())
    await store.delete(KEYS)


async def as_map(attempt: Attempt) -> None:
    jobs = mock.Mock(error=None, unsent=[], _batcher=mock.Mock(submit=attempt))
    jobs.context.submitter.new_jobs.return_value = []
    await MapJobs._submit(jobs, [])


LOOPS: dict[str, Callable[[Attempt], Awaitable[None]]] = {
    "writes": lambda attempt: retry_until_known(attempt, 0.1),
    "integrations": lambda attempt: OwnKeys(mock.Mock, None, retry_for_s=0.1).call_with_retries(attempt),
}


def unwritten(error: DHTError) -> set[str]:
    """Returns the keys of which an error promises that they were not written."""
    failed = error.failed if isinstance(error, BatchError) else dict.fromkeys(KEYS, error)
    return {key for key, each in failed.items() if not isinstance(each, OutcomeUnknown)}


async def check(loop: Callable[[Attempt], Awaitable[None]], errors: Sequence[DHTError]) -> None:
    """Fails the attempts with these errors, of which the last repeats."""
    raised: list[DHTError] = []

    async def attempt(*_: Any, **__: Any) -> None:
        raised.append(errors[min(len(raised), len(errors) - 1)])
        raise raised[-1]

    with pytest.raises(DHTError) as failure:
        await loop(attempt)
    assert unwritten(failure.value) == set.intersection(*map(unwritten, raised)), raised


@pytest.mark.parametrize("loop", LOOPS)
async def test_an_error_promises_what_all_attempts_have_promised(loop: str) -> None:
    for errors in itertools.product([*REFUSALS, VersionConflict("no"), UNKNOWN, *BATCHES], repeat=3):
        await check(LOOPS[loop], errors)


@pytest.mark.parametrize(
    ("loop", "last"),
    [*itertools.product([patiently, as_map], [StorageFull("no"), AccessDenied("no")]), (as_worker, AccessDenied("no"))],
)
async def test_the_error_of_an_endless_loop_promises_what_all_attempts_have_promised(
    loop: Callable[[Attempt], Awaitable[None]], last: DHTError
) -> None:
    for errors in itertools.product([*REFUSALS, UNKNOWN], repeat=2):
        await check(loop, [*errors, last])

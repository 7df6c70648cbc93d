"""Validates the options of a submission."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import get_args

from agi.core.dht.client.jobs.keyed import IfChanged
from agi.core.dht.client.jobs.submissions import JobOptions
from agi.core.dht.client.queue_api import handles
from agi.core.dht.client.queue_api.handles import JobHandle
from agi.core.dht.errors import InvalidKey, InvalidRequest
from agi.core.dht.jobs.gates import keys_that_fit
from agi.core.dht.queues.arguments import idempotency_key_of, priority_of, result_ttl_of, seconds_of


def job_options(
    priority: object,
    result_ttl: object,
    delay: object,
    key: object,
    group: str,
    after: Sequence[JobHandle] = (),
    retry: bool = False,
    if_changed: IfChanged = "keep",
    any_outcome: bool = False,
) -> JobOptions:
    delay_s = seconds_of("delay", delay)
    if if_changed not in get_args(IfChanged):
        raise InvalidRequest(f"if_changed must be 'raise', 'rerun' or 'keep'; got {if_changed!r:.40}")
    jobs = tuple(map(handles.dependency_of, after))
    checked = priority_of(priority), result_ttl_of(result_ttl), delay_s, idempotency_key_of(key)
    tolerated = len(jobs) if any_outcome else 0
    after_keys = keys_that_fit(handles.keys_of(after))
    return JobOptions(*checked, jobs, retry, if_changed, handles.digests_of(after), tolerated, after_keys, group)


def checked_keys(keys: Iterable[str]) -> list[str]:
    if isinstance(keys, str | bytes) or not isinstance(keys, Iterable):
        raise InvalidKey(f"keys must be a list with a string for each body; got {keys!r:.40}")
    checked: dict[str, None] = {}
    for key in map(idempotency_key_of, keys):
        if not key or key in checked:
            raise InvalidKey(f"keys must differ, and none may be empty; got {key!r:.60}")
        checked[key] = None
    return list(checked)

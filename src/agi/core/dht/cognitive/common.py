"""Helpers that the cognitive services (sessions, plans, memories, skills) share: id validation, clocks and lease
renewal."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from google.protobuf.message import Message

from agi.core.dht.client import DHTClient, SyncDHTClient
from agi.core.dht.errors import BatchError, ClientClosed, DHTError, InvalidKey, InvalidRequest
from agi.core.dht.runtime.clock import SystemClock
from agi.core.dht.runtime.retry import TRY_S, exempt_from_load_shedding

M = TypeVar("M", bound=Message)

ID_BYTES_MAX = 512
"""The maximum size of an id, such as a session id. It is half of the key size limit, because some keys contain more
than the id."""
RENEWALS = 3
"""How many times a lease is renewed per lease period."""

_clock = SystemClock()
_log = logging.getLogger("agi.core.dht.cognitive")


def now_ms() -> int:
    """Returns milliseconds since the Unix epoch, by this machine's clock."""
    return _clock.wall_ms()


def boottime() -> float:
    """Returns monotonic seconds, including time during which the machine was suspended."""
    return _clock.boottime()


def checked_client(client: DHTClient, service: object) -> DHTClient:
    """Returns the client. Raises InvalidRequest unless it is an async client."""
    if isinstance(client, SyncDHTClient) or not callable(getattr(client, "get", None)):
        name = type(service).__name__
        raise InvalidRequest(f"{name} requires a DHTClient; got {type(client).__name__}. For sync code, use Sync{name}")
    return client


def checked_id(name: str, value: object) -> str:
    """Validates an id that becomes part of a key, and returns it. Raises InvalidKey, whose message refers to the
    argument as `name`."""
    if not isinstance(value, str) or not value:
        raise InvalidKey(f"{name} must be a non-empty str; got {value!r:.40}")
    try:
        size = len(value.encode())
    except UnicodeEncodeError as error:
        raise InvalidKey(f"{name} must be valid Unicode: {error.reason} at index {error.start}") from None
    if size > ID_BYTES_MAX:
        raise InvalidKey(f"{name} must be at most {ID_BYTES_MAX} bytes; got {size}")
    return value


def apply(change: Callable[[M], object], record: M) -> None:
    """Applies the caller's `change` function to a record, in place. If the function returns a record of the same type,
    that replaces the content. Raises InvalidRequest if the function is async."""
    result = change(record)
    if isinstance(result, type(record)) and result is not record:
        record.CopyFrom(result)
    if inspect.iscoroutine(result):
        result.close()
        raise InvalidRequest("`change` must not be async: it is re-run after each conflicting write")


@contextmanager
def unbatched_errors() -> Iterator[None]:
    """Replaces a BatchError with the error of its first key, because a service's keys mean nothing to its caller."""
    try:
        yield
    except BatchError as error:
        raise next(iter(error.failed.values())) from None


async def read_all(client: DHTClient, keys: Iterable[str]) -> dict[str, bytes | None]:
    with unbatched_errors():
        return await client.get_many(keys)


async def wait_for_key(client: DHTClient, key: str, until: float, *, held: bool = True) -> bool:
    """Waits until a key exists (or, with `held=False`, is absent), or until the loop time `until`. Returns False if
    this client cannot watch the key, in which case the caller must poll."""
    holds = False
    try:
        async with asyncio.timeout_at(until), client.watch(key) as watch:
            async for event in watch:
                holds = holds if event.complete else event.value is not None
                if holds == held:
                    break
    except TimeoutError:
        return True
    except ClientClosed:
        raise
    except DHTError as error:
        _log.debug("%s cannot be watched: %s", key, error)
        return False
    return True


async def keep(lease: float, renew: Callable[[float], Awaitable[bool]]) -> None:
    """Keeps renewing a lease of this many seconds, until cancelled or until `renew` returns False. `renew` receives its
    timeout in seconds, and is retried sooner after an error."""
    step = lease / RENEWALS
    pause = step
    while True:
        await asyncio.sleep(pause)
        pause = step
        try:
            with exempt_from_load_shedding():
                if not await renew(min(step, TRY_S)):
                    return
        except ClientClosed:
            return
        except DHTError as error:
            _log.warning("lease renewal failed, retrying: %s", error)
            pause = step / RENEWALS

"""Service discovery. Each instance renews a key `service:NAME:INSTANCE`, which expires if its process crashes."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Collection, Coroutine, Iterator, Mapping
from typing import Any, Self

from agi.core.dht.client import DHTClient, LiveCopy, SyncLiveCopy
from agi.core.dht.cognitive.codec import Proto
from agi.core.dht.cognitive.common import checked_client, checked_id, keep
from agi.core.dht.errors import DHTError, InvalidTTL, InvalidValue
from agi.core.dht.parts.escaping import part
from agi.core.dht.proto.dht_cognitive_pb2 import ServiceInfo
from agi.core.dht.runtime.retry import retry_until_known
from agi.core.dht.runtime.tasks import as_async, cancel_all
from agi.core.dht.types import real_number

LEASE_S = 15.0
LEASE_MIN_S = 0.5
LEASE_MAX_S = 3600.0

_INFO = Proto(ServiceInfo)
_PREFIX = "service:"


class ServiceDirectory:
    """Registers and discovers service instances.

    Args:
        client: a connected client. `SyncServiceDirectory` takes a `SyncDHTClient`.
        lease: an entry expires this many seconds after its process crashes.

    >>> async def example(client: DHTClient) -> None:
    ...     directory = ServiceDirectory(client)
    ...     async with directory.announce("planner", "10.0.0.5", 8000, metadata={"model": "small"}):
    ...         for service in await directory.lookup("planner"):
    ...             print(service.host, service.port)
    """

    def __init__(self, client: DHTClient, *, lease: float = LEASE_S) -> None:
        seconds = real_number(lease)
        if seconds is None or not LEASE_MIN_S <= seconds <= LEASE_MAX_S:
            raise InvalidTTL(f"lease must be {LEASE_MIN_S:g} to {LEASE_MAX_S:g} seconds; got {lease!r:.40}")
        self._client = checked_client(client, self)
        self._lease = seconds

    @contextlib.asynccontextmanager
    async def announce(
        self, name: str, host: str, port: int, *, instance: str = "", metadata: Mapping[str, str] | None = None
    ) -> AsyncIterator[ServiceInfo]:
        """Registers a service instance for the duration of the block. `instance` defaults to a random id.

        Raises InvalidKey, InvalidValue, and the errors of `DHTClient.put`. The entry is then renewed in the background.
        If the cluster is unreachable for longer than the lease, the entry is missing until the cluster is reachable
        again.
        """
        info = _INFO.message(
            {
                "name": name,
                "instance": instance or secrets.token_hex(8),
                "host": host,
                "port": port,
                "metadata": metadata or {},
            }
        )
        if not info.host or not 0 < info.port < 65536:
            raise InvalidValue(f"host must be set and port must be 1 to 65535; got {host!r:.80} and {port!r:.40}")
        key = _prefix(info.name) + checked_id("instance", info.instance)
        data = info.SerializeToString(deterministic=True)
        await retry_until_known(lambda timeout: self._client.put(key, data, ttl_seconds=self._lease, timeout=timeout))

        async def renew(timeout: float) -> bool:
            return bool(await self._client.put(key, data, ttl_seconds=self._lease, timeout=timeout))

        renewal = asyncio.get_running_loop().create_task(keep(self._lease, renew))
        try:
            yield info
        finally:
            await cancel_all([renewal])
            with contextlib.suppress(DHTError):  # The entry expires anyway.
                if await self._client.get(key) in (data, None):  # A successor may have taken over the id.
                    await self._client.delete(key)

    async def lookup(self, name: str | None = None) -> list[ServiceInfo]:
        """Returns the instances of one service, or of all services. This scans the cluster, so use `follow` for
        frequent lookups."""
        prefix = _PREFIX if name is None else _prefix(name)
        return [_INFO.decode(value) async for _, value in self._client.iterate(prefix)]

    def follow(self, name: str | None = None) -> Services:
        """Returns a live view of the instances of one service, or of all services. Reading it sends no requests. A
        crashed instance disappears soon after its lease expires.

        >>> async def example(client: DHTClient) -> None:
        ...     async with ServiceDirectory(client).follow("planner") as planners:
        ...         print([service.host for service in planners])
        """
        return Services(self._client.copy(_PREFIX if name is None else _prefix(name)))


class _Entries(Collection[ServiceInfo]):
    """Decodes service entries from a live copy of their keys."""

    _copy: Mapping[str, bytes]

    def __iter__(self) -> Iterator[ServiceInfo]:
        return map(_INFO.decode, list(self._copy.values()))

    def __len__(self) -> int:
        return len(self._copy)

    def __contains__(self, entry: object) -> bool:
        return any(entry == each for each in self)


class Services(_Entries):
    """A live view of a service's instances. Create it with `async with directory.follow(name)`."""

    def __init__(self, copy: LiveCopy) -> None:
        self._copy: LiveCopy = copy

    @as_async
    def changed(self, timeout: float | None = None) -> Coroutine[Any, Any, None]:
        """Waits until an entry has been added, removed or renewed since the last call. Raises TimedOut."""
        return self._copy.changed(timeout)

    async def __aenter__(self) -> Self:
        await self._copy.__aenter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._copy.close()


class SyncServices(_Entries):
    """A synchronous live view of a service's instances. Create it with `with directory.follow(name)`."""

    def __init__(self, copy: SyncLiveCopy) -> None:
        self._copy: SyncLiveCopy = copy

    def changed(self, timeout: float | None = None) -> None:
        """Blocks until an entry has been added, removed or renewed since the last call. Raises TimedOut."""
        self._copy.changed(timeout)

    def __enter__(self) -> Self:
        self._copy.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self._copy.close()


def _prefix(name: str) -> str:
    return f"{_PREFIX}{part(checked_id('name', name))}:"

"""The base class of integrations: runs calls from any thread or event loop, with a sync or an async client.

Frameworks call some methods from threads and others from event loops, sometimes on the same object. An integration
implements each call once, as a coroutine, and addresses its keys without the prefix (integrations/keyspace.py):

    class Notes(Integration):
        default_prefix = "notes:"

        async def aget(self, name: str) -> bytes | None:
            return await self._run(self._keys.get(name))

        def get(self, name: str) -> bytes | None:
            return self._wait(self._keys.get(name))

Applications may copy an integration, or fork. A copy shares the original's client. A forked process connects its own
client, as a supplied SyncDHTClient does. Subclasses must therefore use `self._dht` and never cache the client.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import os
import secrets
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Iterator, Sequence
from pathlib import Path
from typing import Any, ClassVar, Self, TypeVar, cast
from weakref import WeakValueDictionary

from agi.core.dht import system
from agi.core.dht.client import DHTClient, SyncDHTClient
from agi.core.dht.client.extension import (
    addresses_of,
    connect_timeout_s,
    core_of,
    run_in_client_thread,
    runner_of,
    unwrap,
)
from agi.core.dht.errors import ClientClosed, DHTError, FolderUnusable, InvalidRequest
from agi.core.dht.integrations.journal import SMALL_BYTES, Journal
from agi.core.dht.integrations.keyspace import RETRY_FOR_S, OwnKeys, owner
from agi.core.dht.local_mode.address import directory_of
from agi.core.dht.local_mode.identity import store_identity
from agi.core.dht.runtime.greenlets import once_free
from agi.core.dht.runtime.iterators import CHUNK, next_of
from agi.core.dht.runtime.loop_affinity import FORKED
from agi.core.dht.runtime.native_threads import NativeExecutor
from agi.core.dht.runtime.signal_handlers import result_of
from agi.core.dht.security.dns_and_env_names import IDENTITY_VARIABLE

T = TypeVar("T")

CONNECT_S = 10.0
"""The timeout of the first connection attempt."""
RECONNECT_S = 10.0
RECONNECT_TIMEOUT_S = 1.0
"""After a failed connection attempt, a worker process waits RECONNECT_S, then retries with a timeout of
RECONNECT_TIMEOUT_S. An unreachable cache therefore costs at most a tenth of the worker's time."""


class SharedClient:
    """The client that an integration shares with its copies.

    Args:
        client: a client that the application has connected, or None to connect to `addresses`.
        addresses, identity: see `Integration.connect`.
        store: in local mode, the `store_identity` that the directory must have. Empty if any store will do.
    """

    def __init__(
        self,
        client: DHTClient | SyncDHTClient | None = None,
        addresses: Sequence[str] | str | None = None,
        identity: str | os.PathLike[str] | None = None,
        store: str = "",
    ) -> None:
        self.supplied = client is not None
        self.place = (addresses, identity)
        self.store = store
        self.id = secrets.token_hex(8)
        self._client = client
        self._closed = ""
        """The message of the ClientClosed error that any further use raises, or empty while the client is usable."""
        self._lock = threading.Lock()
        self._failed: tuple[float, DHTError] | None = None
        self.skipped_until = 0.0
        """Until this time by the client's clock, caches make no calls unless a node is connected."""
        _shared_clients[self.id] = self

    @property
    def client(self) -> DHTClient | SyncDHTClient:
        """The client, connected on first use. Raises ClientClosed, and any error of `connect`."""
        return self._client or self._connected()

    @property
    def connected(self) -> bool:
        return self._client is not None

    @property
    def dht(self) -> DHTClient:
        """The underlying async client."""
        client = self.client
        return unwrap(client) if isinstance(client, SyncDHTClient) else client

    def _connected(self) -> DHTClient | SyncDHTClient:
        with once_free(self._lock):
            if self._closed:
                raise ClientClosed(self._closed)
            if self._client is None:
                if self._failed and time.monotonic() < self._failed[0] + RECONNECT_S:
                    raise self._failed[1].with_traceback(None)  # Each raise would otherwise extend the traceback.
                addresses, identity = self.place
                if self.store:
                    first = addresses_of(addresses)[0]
                    if self.store != store_identity(first):
                        directory = directory_of(first)
                        raise FolderUnusable(f"{directory} was deleted, moved or replaced since it was opened")
                client = SyncDHTClient(identity=identity)
                try:
                    client.connect(
                        addresses,
                        timeout=RECONNECT_TIMEOUT_S if self._failed else connect_timeout_s(addresses, CONNECT_S),
                    )
                except BaseException as error:
                    client.close()
                    if isinstance(error, DHTError):
                        self._failed = time.monotonic(), error
                    raise
                self._pin(client)
                self._client = client
            return self._client

    def _pin(self, client: SyncDHTClient) -> None:
        """Makes the directory and certificate paths in `place` absolute, because a copy of the integration may connect
        from another working directory."""
        session = core_of(unwrap(client)).session
        assert session is not None
        (addresses, identity) = self.place
        first = session.cluster.given[0]
        certificate = identity
        if directory_of(first) is not None:
            addresses = first
            self.store = store_identity(first)
        elif not identity:
            certificate = os.environ.get(IDENTITY_VARIABLE)
        if certificate:
            path = Path(certificate).expanduser()
            if not path.is_absolute():
                identity = str(path.absolute())
        self.place = addresses, identity

    @property
    def closed(self) -> bool:
        return bool(self._closed)

    def open(self) -> None:
        """Allows reconnecting after `close`, unless the application supplied the client."""
        self._closed = "" if not self.supplied else self._closed
        self._failed = None
        self.store = self.store if self.connected else ""

    def close(self) -> None:
        with once_free(self._lock):
            client = self._client
            self._client = None
            self._closed = self._closed or "the client is closed"
        if isinstance(client, SyncDHTClient):
            client.close()

    def forked(self) -> None:
        """Discards the client in a forked process, unless the application supplied one that reconnects there."""
        self._lock = threading.Lock()
        self._failed = None
        if not self.supplied:
            self._client = None
        elif not isinstance(self._client, SyncDHTClient):
            self._client = None
            self._closed = f"{FORKED}, or let the integration own its client, as DHTCache.connect(...) does"


_shared_clients: WeakValueDictionary[str, SharedClient] = WeakValueDictionary()
_unpickled_clients: dict[str, SharedClient] = {}
"""Shared clients for unpickled integrations, by addresses and identity. They are cached because every task that a
worker process receives carries another copy."""


def _mark_forked() -> None:
    for shared in list(_shared_clients.values()):
        shared.forked()


system.at_fork(after_in_child=_mark_forked)


class Integration:
    """Base class of all integrations.

    Args:
        client: a connected client, which the application must close. If None, the integration connects to the cluster
            in the environment variable AGI_DHT_CONNECT, and `close` disconnects it.
        prefix: the prefix of all keys. Integrations with different prefixes are isolated from each other.
    """

    default_prefix: ClassVar[str]
    patience_s: ClassVar[float] = RETRY_FOR_S
    """How long calls are retried during node failures."""
    _needs_quorum: ClassVar[bool] = False
    """Whether the keys depend on each other, so that a default level of ONE must not apply."""
    _arguments: tuple[tuple[Any, ...], dict[str, Any]]
    _owns_client = False

    def __new__(cls, *positional: Any, **named: Any) -> Self:
        instance = super().__new__(cls)
        named.pop("client", None)
        instance._arguments = positional[1:], named  # Kept for pickling.
        return instance

    def __init__(self, client: DHTClient | SyncDHTClient | None = None, *, prefix: str | None = None) -> None:
        if not isinstance(client, DHTClient | SyncDHTClient | SharedClient | None):
            advice = f"{type(self).__name__}.connect(...) takes addresses"
            raise InvalidRequest(f"{type(self).__name__} requires a connected client; got {client!r:.40}. {advice}")
        self.prefix = self.default_prefix if prefix is None else prefix
        if (other := owner(self.prefix)) is not None:
            raise InvalidRequest(f"prefix {self.prefix!r:.80} must not be inside the reserved prefix {other!r:.80}")
        self._shared_client = client if isinstance(client, SharedClient) else SharedClient(client)
        self._owns_client = client is None
        if self._owns_client:
            self._shared_client.client  # noqa: B018  # Connect now, to fail early.
        shared = self._shared_client
        self._keys = OwnKeys(lambda: shared.dht, self.prefix, self.patience_s)
        self._keys.needs_quorum = self._needs_quorum

    @classmethod
    def connect(
        cls,
        addresses: Sequence[str] | str | None = None,
        *,
        identity: str | os.PathLike[str] | None = None,
        **settings: Any,
    ) -> Self:
        """Creates an instance that owns its client.

        Raises ConnectFailed if the cluster is down. The instance reconnects in a forked child. Its copies share its
        client, including copies made with `pickle`. Copies in another process share a new client, which connects on
        first use and waits up to 10 s for the cluster.

        Args:
            addresses: see `DHTClient.connect`.
            identity: the client's certificate file. Defaults to AGI_DHT_IDENTITY, or else to your personal one.
            settings: the other arguments of this class's constructor.
        """
        shared = SharedClient(None, addresses, identity)
        try:
            instance = cls(shared, **settings)  # type: ignore[arg-type]  # `__init__` also accepts a SharedClient
            shared.client  # noqa: B018  # Connect now, to fail early.
        except BaseException:
            shared.close()
            raise
        instance._owns_client = True
        return instance

    def __copy__(self) -> Self:
        """Returns a copy that shares the client. Only the original closes it."""
        instance = object.__new__(type(self))
        vars(instance).update(vars(self), _owns_client=False)
        return instance

    def __deepcopy__(self, _: object) -> Self:
        return self.__copy__()

    def __reduce__(self) -> tuple[Any, ...]:
        """Supports pickling. The receiving process connects one client on first use, which all its copies share.
        Unpickling does not connect, so that a worker process can run without its cache."""
        if self._shared_client.supplied:
            name = type(self).__name__
            raise InvalidRequest(
                f"an integration that was given a client cannot be pickled: create the {name} with {name}.connect(...)"
            )
        shared = self._shared_client
        return _again, (type(self), *shared.place, self._arguments, shared.id, shared.store)

    def close(self) -> None:
        """Closes the client if this object owns it. Idempotent."""
        if self._owns_client:
            self._shared_client.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await in_thread(self.close)

    # --- helpers for subclasses

    @property
    def _dht(self) -> DHTClient:
        return self._shared_client.dht

    async def _in_journal(
        self,
        name: str,
        call: Callable[[Journal], Awaitable[T]],
        small_bytes: int = SMALL_BYTES,
        ttl_seconds: float | None = None,
    ) -> T:
        """Runs `call` on the journal (an append-only log, integrations/journal.py) with this name, and returns its
        result."""
        keys = OwnKeys(lambda: self._dht, None, self.patience_s)
        key = await self._keys.start() + name
        ttl_seconds = ttl_seconds or self._keys.ttl_seconds
        return await call(Journal(keys, key, small_bytes=small_bytes, ttl_seconds=ttl_seconds))

    @property
    def _sync(self) -> SyncDHTClient | None:
        """The client if it is a `SyncDHTClient`, otherwise None."""
        client = self._shared_client.client
        return client if isinstance(client, SyncDHTClient) else None

    async def _run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine on the client's event loop without blocking the caller's."""
        if asyncio._get_running_loop() is None:  # The caller runs under trio.
            return await in_thread(self._wait, coroutine)
        if not self._shared_client.connected:  # Connecting blocks.
            try:
                await in_thread(lambda: self._shared_client.client)
            except BaseException:
                coroutine.close()
                raise
        client = self._client_for(coroutine)
        if isinstance(client, SyncDHTClient):
            return await run_in_client_thread(client, coroutine)
        loop = self._client_loop(coroutine)
        if loop is asyncio.get_running_loop():
            return await coroutine
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coroutine, loop))

    def _wait(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine on the client's event loop and blocks until it finishes. Raises InvalidRequest if called
        from the event loop of a `DHTClient`, because that would deadlock."""
        client = self._client_for(coroutine)
        if isinstance(client, SyncDHTClient):
            return runner_of(client)(coroutine)
        loop = self._client_loop(coroutine)
        if asyncio._get_running_loop() is loop:
            coroutine.close()
            raise InvalidRequest(
                "this call would block its DHTClient's event loop: use the async method, or give the "
                f"{type(self).__name__} a SyncDHTClient"
            )
        return result_of(asyncio.run_coroutine_threadsafe(coroutine, loop))

    async def _run_each(self, found: AsyncIterator[T], batch_size: int = CHUNK) -> AsyncIterator[T]:
        """Yields the items of an async iterator that runs on the client's event loop."""
        while batch := await self._run(next_of(found, batch_size)):
            for each in batch:
                yield each

    def _wait_each(self, found: AsyncIterator[T], batch_size: int = CHUNK) -> Iterator[T]:
        """Yields the items of an async iterator that runs on the client's event loop, blocking the calling thread while
        it waits."""
        while batch := self._wait(next_of(found, batch_size)):
            yield from batch

    def _client_for(self, coroutine: Coroutine[Any, Any, Any]) -> DHTClient | SyncDHTClient:
        try:
            return self._shared_client.client
        except BaseException:
            coroutine.close()
            raise

    def _client_loop(self, coroutine: Coroutine[Any, Any, Any]) -> asyncio.AbstractEventLoop:
        client = self._dht
        if not core_of(client).connected or not core_of(client).loop.is_running():
            coroutine.close()
            core_of(client).live()  # Raises the appropriate error.
        return core_of(client).loop


async def in_thread(call: Callable[..., T], *arguments: Any) -> T:
    """Like `asyncio.to_thread`, but also works under trio, and after the main thread has returned."""
    if (loop := asyncio._get_running_loop()) is not None:
        run = functools.partial(contextvars.copy_context().run, call, *arguments)
        try:
            running = loop.run_in_executor(None, run)
        except RuntimeError as error:
            if "shutdown" not in str(error):  # An executor that cannot start a thread has still queued the call.
                raise
            running = loop.run_in_executor(NativeExecutor(), run)
        return await running
    from anyio import to_thread  # Frameworks that support trio depend on anyio.

    return cast(T, await to_thread.run_sync(call, *arguments))


def refuse_arguments(names: Collection[str], call: str) -> None:
    """Raises InvalidRequest if a framework's `**kwargs` passed any of these arguments, which `call` cannot honour."""
    if names:
        raise InvalidRequest(f"{call} does not support the argument {', '.join(sorted(names))}, so nothing was done")


def _again(
    kind: type[Integration],
    addresses: Sequence[str] | str | None,
    identity: str | os.PathLike[str] | None,
    arguments: tuple[tuple[Any, ...], dict[str, Any]],
    id: str,
    store: str = "",
) -> Integration:
    shared = _shared_clients.get(id)
    if shared is None or shared.closed:
        place = repr((addresses, identity, store))
        shared = _unpickled_clients.get(place) or SharedClient(None, addresses, identity, store)
        _unpickled_clients[place] = shared
    positional, named = arguments
    return kind(shared, *positional, **named)  # type: ignore[arg-type]  # `__init__` also accepts a SharedClient


def origin_of(integration: Integration) -> tuple[object, object] | None:
    """Returns the addresses and arguments that an integration was created with, or None if it was given a client."""
    shared = integration._shared_client  # noqa: SLF001  # Its class is in this module.
    return None if shared.supplied else (shared.place[0], integration._arguments)  # noqa: SLF001  # Its class is in this module.


def allow_reconnect(integration: Any) -> None:
    """Lets a closed integration connect again on its next call, if it owns its client."""
    shared = integration._shared_client  # noqa: SLF001  # Its class is in this module.
    if shared.closed:
        shared.open()

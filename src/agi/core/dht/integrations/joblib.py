"""A `joblib.Memory` backend that shares function results between jobs and allocations.

A result is stored under joblib's path, `NAME/joblib/FUNCTION/ARGUMENTS/output.pkl`, next to the call's metadata. The
function's source is stored too. Cluster errors never fail a computation: joblib warns and recomputes.

joblib compares only the source, and only once per process, so another function of the same name and module may replace
it later. The result's path therefore includes a hash of the source, followed by the fingerprint of any helpers and
constants that the function uses: `.../ARGUMENTS/HASH/output.pkl`. Versions before 0.7.0 omitted the hash.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import os
import re
import secrets
import warnings
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, Self, cast

from agi.core.dht.client import DHTClient, SyncDHTClient
from agi.core.dht.errors import DHTError
from agi.core.dht.integrations.base import refuse_arguments
from agi.core.dht.integrations.cache_base import CachesValues
from agi.core.dht.integrations.fingerprint import fingerprint_of_helpers
from agi.core.dht.integrations.frameworks import needs, wrap_once
from agi.core.dht.parts.escaping import part
from agi.core.dht.runtime.signal_handlers import is_from_handler

with needs("joblib"):
    from joblib import numpy_pickle, register_store_backend
    from joblib._store_backends import CacheWarning, StoreBackendBase, StoreBackendMixin
    from joblib.func_inspect import filter_args
    from joblib.memory import MemorizedFunc, extract_first_line

__all__ = ["DHTStoreBackend", "register"]

CODE = "func_code.py"
FILES = ("output.pkl", "metadata.json", CODE)
_SOURCE_HASH_IN_PATH = re.compile(r"(?<=/[0-9a-f]{32})/[0-9a-f]{16}(?=/[^/]+$|$)")
"""Matches the hash in the path of a call to a function without helpers."""


class Results(CachesValues):
    """The cluster connection that all `Memory` objects of a process share."""

    default_prefix = "joblib:"

    def read(self, path: str) -> bytes:
        """Returns the value at a path. Raises FileNotFoundError or OSError, as reading a file does."""
        try:
            value = self._wait(self._keys.get(_name(path)))
        except DHTError as error:
            raise OSError(f"{path} cannot be read: {error}") from error
        if value is None:
            raise FileNotFoundError(path)
        return value

    def write(self, path: str, value: bytes) -> None:
        self._wait(self._keys.put_many({_name(path): value}, self.ttl_seconds))

    def exists(self, path: str) -> bool:
        return self._wait(self._keys.exists(_name(path)))

    def delete(self, path: str) -> None:
        """Deletes everything below a path."""
        self._wait(self._keys.delete_prefix(f"{_name(path)}/"))


def _name(path: str) -> str:
    return "/".join(map(part, path.replace(os.sep, "/").split("/")))


_registered: Results | None = None


def register(
    cluster: DHTClient | SyncDHTClient | Sequence[str] | str | None = None,
    *,
    identity: str | os.PathLike[str] | None = None,
    prefix: str | None = None,
    ttl_seconds: float | timedelta | None = None,
) -> None:
    """Registers the `dht` backend, which lets `joblib.Memory` store results in a cluster.

        register("localhost:7000")
        memory = Memory("results", backend="dht")

    Args:
        cluster: node addresses or a connected client. Defaults to AGI_DHT_CONNECT. Pass addresses if `joblib.Parallel`
            runs the functions in other processes.
        identity: the client's certificate file. Defaults to AGI_DHT_IDENTITY, or else to your personal one.
        prefix: the prefix of all keys.
        ttl_seconds: results expire after this time. None means no expiry.
    """
    global _registered
    if isinstance(cluster, DHTClient | SyncDHTClient):
        _registered = Results(cluster, prefix=prefix, ttl_seconds=ttl_seconds)
    else:
        _registered = Results.connect(cluster, identity=identity, prefix=prefix, ttl_seconds=ttl_seconds)
    register_store_backend("dht", DHTStoreBackend)


class DHTStoreBackend(StoreBackendBase, StoreBackendMixin):
    """The store backend behind `Memory(..., backend="dht")`."""

    def __new__(cls) -> Self:
        """Adapts joblib. A worker process only unpickles the backend, which runs no other method."""
        stale = "a result is reused after a function that its own function calls has changed"
        wrap_once(MemorizedFunc, "_get_args_id", _identify_call, stale)
        wrap_once(MemorizedFunc, "_is_in_cache_and_valid", _is_cached_and_valid, "a call may fail during an outage")
        return cast(Self, super().__new__(cls))

    def configure(self, location: str, verbose: int = 1, backend_options: dict[str, Any] | None = None) -> None:
        assert _registered is not None  # joblib finds this class only through `register`.
        self._results = _registered
        self.location = location
        self.verbose = verbose
        options = dict(backend_options or {})
        self.compress = options.pop("compress", False)
        if options.pop("mmap_mode", None) is not None:
            warnings.warn("mmap_mode has no effect, because results are not files", CacheWarning, stacklevel=2)
        refuse_arguments(options, "backend_options")

    def dump_item(self, call_id: Sequence[str], item: object, verbose: int = 1) -> None:
        try:
            data = io.BytesIO()
            numpy_pickle.dump(item, data, compress=self.compress)
            self._results.write("/".join((self.location, *call_id, "output.pkl")), data.getvalue())
        except Exception as error:  # A cache error must not lose the computed result.
            if is_from_handler(error):
                raise
            warnings.warn(f"a result was not stored: {error}", CacheWarning, stacklevel=2)

    def clear_location(self, location: str) -> None:
        self._results.delete(_SOURCE_HASH_IN_PATH.sub("", location.replace(os.sep, "/")))

    def get_items(self) -> list[Any]:
        raise NotImplementedError(
            "the cluster does not track access times for LRU eviction: use register(ttl_seconds=...)"
        )

    def create_location(self, location: str) -> None:
        """Does nothing, because the key space has no directories."""

    def _item_exists(self, location: str) -> bool:
        if not location.endswith(FILES):
            return True
        try:
            return any(map(self._results.exists, self._paths(location)))
        except DHTError as error:
            warnings.warn(
                f"recomputing a function, because the cache lookup failed: {error}", CacheWarning, stacklevel=2
            )
            return False

    object_exists = _item_exists

    def _open_item(self, location: str, mode: str) -> io.BytesIO:
        if mode != "rb":
            return _File(self, location)
        for path in self._paths(location):
            with contextlib.suppress(FileNotFoundError):
                value = self._results.read(path)
                self.learn(path, value)
                return io.BytesIO(value)
        raise FileNotFoundError(location)

    def write(self, location: str, value: bytes) -> None:
        self._results.write(location, value)

    def learn(self, location: str, value: bytes) -> None:
        """Validates a function's source when it has been read from the store, and raises OSError if it is invalid. The
        source is not remembered, because each call hashes its own code."""
        if location.endswith(CODE):
            _check_source(location, value)

    def _paths(self, location: str) -> list[str]:
        """Returns the paths at which this or an earlier version may have stored a file."""
        call, _, name = location.rpartition("/")
        # A `call_and_shelve` reference that was pickled by 0.7 or 0.8 has the hash in this attribute.
        code = getattr(self, "_codes", {}).get(call.rpartition("/")[0].removeprefix(self.location))
        paths = (f"{call}/{code}/{name}", location) if code else (location, _SOURCE_HASH_IN_PATH.sub("", location))
        return [*dict.fromkeys(paths)]

    def _concurrency_safe_write(self, item: object, location: str, write: Callable[[object, str], None]) -> None:
        write(item, location)  # Writes are already atomic.

    def _move_item(self, source: str, target: str) -> None:
        raise NotImplementedError("renaming is not supported, because writes are already atomic")


def _check_source(path: str, value: bytes) -> None:
    try:
        extract_first_line(value.decode())
    except ValueError as error:  # joblib crashes on ValueError, but rewrites the source after an OSError.
        raise OSError(f"{path} is not valid function source: {error}") from error


def _identify_call(hash_arguments: Callable[..., str], self: Any, /, *args: Any, **kwargs: Any) -> str:
    """Replaces joblib's method that hashes a call's arguments, and appends a hash of the code if the cluster stores the
    result. A backend cannot do this itself, because joblib never passes it the function."""
    arguments = hash_arguments(self, *args, **kwargs)
    if not isinstance(self.store_backend, DHTStoreBackend):
        return arguments
    source = hashlib.sha256(self.func_code_info[0].encode()).hexdigest()[:16]
    try:
        named = filter_args(self.func, self.ignore, args, kwargs)
        values = *named.pop("*", ()), *named.pop("**", {}).values(), *named.values()
        helpers = fingerprint_of_helpers(self.func, values)[:16]
    except Exception as error:  # noqa: BLE001  # It inspects the application's objects, which may raise anything.
        warnings.warn(f"recomputing a function, because it cannot be hashed: {error!r}", CacheWarning, stacklevel=2)
        helpers = secrets.token_hex(8)
    return f"{arguments}/{source}{helpers}"


def _is_cached_and_valid(is_cached: Callable[..., object], self: Any, call_id: Sequence[str]) -> bool:
    """Wraps joblib's cache check, so that a failure to delete an outdated result only warns. A backend cannot do this
    itself, because it cannot distinguish that deletion from an explicit `clear()`, which must raise."""
    try:
        return bool(is_cached(self, call_id))
    except DHTError as error:
        if not isinstance(self.store_backend, DHTStoreBackend):
            raise
        warnings.warn(f"an outdated result was not deleted: {error}", CacheWarning, stacklevel=2)
        return False


class _File(io.BytesIO):
    """A file object that stores its contents when its `with` block exits without an error."""

    def __init__(self, backend: DHTStoreBackend, path: str) -> None:
        super().__init__()
        self._backend = backend
        self._path = path

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            try:
                self._backend.write(self._path, self.getvalue())
            except DHTError as error:
                warnings.warn(
                    f"a cache write failed, so other processes will recompute the result: {error}",
                    CacheWarning,
                    stacklevel=2,
                )
        self.close()

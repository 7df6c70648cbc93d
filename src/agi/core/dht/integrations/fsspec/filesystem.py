"""The fsspec interface. fsspec derives the blocking methods, such as `ls`, from the coroutines, such as `_ls`."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from collections.abc import AsyncIterator, Awaitable, Iterable, Iterator
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from agi.core.dht.client.extension import addresses_of
from agi.core.dht.integrations.base import SharedClient, in_thread, refuse_arguments
from agi.core.dht.integrations.frameworks import needs
from agi.core.dht.integrations.fsspec.blocking import blocking_loop
from agi.core.dht.integrations.fsspec.downloads import Download
from agi.core.dht.integrations.fsspec.files import DeferredFile, ReadingFile, TextFile, WritingFile
from agi.core.dht.integrations.fsspec.serialized import FileLock, SerializedText
from agi.core.dht.integrations.fsspec.store import (
    Expiry,
    FileStore,
    changed,
    checked,
    directory_info,
    expiry_of,
    failure,
    file_info,
    normalize_path,
)
from agi.core.dht.integrations.fsspec.transactions import CallersTransaction, Transactions
from agi.core.dht.local_mode.address import SCHEME
from agi.core.dht.parts.large import size_of
from agi.core.dht.parts.streaming import STEP_BYTES, split_at_chunks, write_all
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.types import CONNECT_VARIABLE, Entry, seconds_of, ttl_to_ms

with needs("fsspec"):
    from fsspec import register_implementation
    from fsspec.asyn import AsyncFileSystem, sync
    from fsspec.callbacks import DEFAULT_CALLBACK
    from fsspec.compression import compr
    from fsspec.core import get_compression
    from fsspec.spec import make_instance

CONCURRENT_FILES = 16
"""The default number of files that one call transfers concurrently. Each can hold 32 MiB."""
_COMMON_OPTIONS = {"asynchronous", "loop", "use_listings_cache", "listings_expiry_time", "max_paths", "auto_mkdir"}
_TUNING_KEYWORDS = {
    "batch_size", "block_size", "cache_options", "cache_type", "callback", "concurrency", "default_block_size",
    "default_cache", "default_cache_type", "default_fill_cache", "expand_info", "fill_cache",
    "max_concurrency", "max_gap", "refresh", "size", "sizes",
}  # fmt: skip
"""Keywords that tune caching, concurrency or progress reports in some file systems, and never change a result."""
_MODES = ("rb", "wb", "xb", "ab", "r+b", "w+b", "x+b")
_Ttl = float | timedelta | None
_Bounds = Iterable[int | None] | int | None

_clients: dict[str, SharedClient] = {}
"""One client per cluster and identity. fsspec creates a file system for each combination of options."""
_current_put: ContextVar[tuple[asyncio.Semaphore | None, _Ttl]] = ContextVar("current put", default=(None, None))
"""A bound on the directories that the current `put` creates concurrently, and their TTL. fsspec starts them all at
once, and without the call's options."""
_current_get: ContextVar[dict[str, str] | None] = ContextVar("current get", default=None)
"""The source of each local file that the current `get` writes."""


class _Environment:
    """A descriptor that returns the environment variables that select a cluster, and the working directory to which
    they are relative. They are part of the key under which fsspec caches a file system."""

    def __get__(self, *_: object) -> tuple[str | None, ...]:
        directory = None
        with contextlib.suppress(FileNotFoundError):  # It has been deleted.
            directory = str(Path.cwd())
        return os.environ.get(CONNECT_VARIABLE), os.environ.get("AGI_DHT_IDENTITY"), directory


class _TransferView:
    """A file system as fsspec's `copy`, `get` and `put` should see it."""

    def __init__(self, fs: DHTFileSystem, source: object, recursive: bool) -> None:
        self._fs = fs
        self._wants_directory = recursive or (isinstance(source, str) and source.endswith("/"))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._fs, name)

    async def _expand_path(self, *arguments: Any, **options: Any) -> list[str]:
        """Adds a leading slash. fsspec treats a path without any as its own parent, and so would drop a top-level name
        from the targets."""
        return [f"/{path}" for path in await self._fs._expand_path(*arguments, **options)]

    async def _isdir(self, path: str) -> bool:
        """In a transfer of files, a file hides a directory of the same name, as in `info`. That saves a scan."""
        return (self._wants_directory or not await self._fs._isfile(path)) and await self._fs._isdir(path)


class DHTFileSystem(AsyncFileSystem):
    """The file system behind `dht://path`. The arguments are its storage options.

    Errors are `OSError`s, with the store's error as their cause. Reads, and writes of up to 4 MiB without a condition,
    are retried for 30 s. So is `rm`, which raises FileNotFoundError if an earlier attempt has already deleted the file.
    A transfer times out when it stalls, and not because the link is slow.

    A download replaces an existing local file by a rename. If that would lose something, as with a hard link, another
    user's file or an open `NamedTemporaryFile`, the complete download is copied over it.

    Calls ignore the tuning keywords of other file systems, such as `refresh`. Any other unknown keyword, such as
    `version_id`, raises an error unless it is None.

    `open`, `pipe`, `put` and `copy` also take `ttl_seconds`.

    It differs from s3fs only in these outcomes, as `make test-frameworks` checks with generated programs:

    - A `with` block that fails leaves the path unchanged. So does an unclosed file that is empty, or whose path was
      saved again or removed after it was opened. That check costs each `open` one read.
    - Processes that download to one cache directory at once each read the whole file.
    - Mode "xb" raises FileExistsError for an existing file, and `rm` raises FileNotFoundError for a missing path.
    - A path with a `..` part raises ValueError, so no name leaves the root of a mapper or `DirFileSystem`.
    - A range beyond the end of a file returns no bytes, and `cat_ranges` reads one version of each file.
    - A directory that `mkdir`, `fsspec.open` or a copy has created stays when it is empty.

    Any key below a path makes it a directory, so checking for one reaches every node, unless `mkdir` created it.
    `isdir` and `mkdir` make this check. So do `exists`, `info`, `rm` and opening for reading if the file is missing,
    and `get`, `put`, `copy` and `mv` if a path is not a file. To create a file by contacting only its replicas, use
    `open`, `pipe`, `put_file`, `cp_file`, or a target that ends in a slash.

    Overlapping calls on a file from `fs.open` run one at a time. A wrapper around it, such as `gzip.open` or the text
    mode of `fsspec.open`, has a buffer of its own, which can lose or repeat data if threads share it: use
    `fs.open(path, "w", compression=...)` instead. At exit, a call raises `OSError` (EBUSY) if a daemon thread stays in
    another for over a second.

    A signal handler may use a file, except under gevent. It must not wait for another thread that uses one, because it
    may have interrupted the call that this thread is waiting for.

    Import this module before you register an exit handler that uses the file system, because the client stops its
    thread in an exit handler of its own.

    If a file and a directory have the same name, a transfer applies to the file, unless it is recursive or the name
    ends in a slash.

    If a file's `with` block fails after the file was closed, the file remains stored, and a warning is logged.

    Most of fsspec's calls fail in a process that gevent has patched, as with its other asynchronous file systems. The
    nodes delete the unfinished upload of a killed writer after an hour, so a writer that is suspended for longer gets
    an error.

    Args:
        connect: node addresses, or a directory for local mode. Defaults to AGI_DHT_CONNECT.
        identity: the client's certificate file. Defaults to AGI_DHT_IDENTITY, or else to your personal one.
        prefix: a file's key is this prefix and its path. Defaults to "files:".
        ttl_seconds: files expire after this time. None means no expiry.
        batch_size: the number of files that one call transfers concurrently.
    """

    protocol = "dht"
    _environment = _Environment()
    _extra_tokenize_attributes = ("_environment",)

    def __init__(
        self,
        connect: list[str] | str | os.PathLike[str] | None = None,
        *,
        identity: str | os.PathLike[str] | None = None,
        prefix: str | None = None,
        ttl_seconds: _Ttl = None,
        batch_size: int = CONCURRENT_FILES,
        **options: Any,
    ) -> None:
        refuse_arguments(options.keys() - _COMMON_OPTIONS, "the dht:// file system")
        ttl_to_ms(ttl_seconds)
        self._transactions = Transactions()
        if not options.get("asynchronous") and not options.get("loop"):
            options["loop"] = blocking_loop()
        super().__init__(batch_size=batch_size, **options)
        addresses = addresses_of(connect)
        certificate = identity or self._environment[1]
        self._resolved: dict[str, Any] = {}
        """The options that may mean something else in another working directory, or that JSON cannot represent."""
        if any(address.startswith(SCHEME) for address in addresses):
            self._resolved["connect"] = addresses
        if certificate and not Path(certificate).is_absolute():
            certificate = identity = self._resolved["identity"] = str(Path(certificate).absolute())
        place = repr((addresses, certificate))
        self._shared = _clients.setdefault(place, SharedClient(None, addresses, identity))
        self._shared.open()
        shared: Any = self._shared  # An integration also accepts a SharedClient.
        self._store = FileStore(shared, prefix=prefix, ttl_seconds=ttl_seconds)
        if isinstance(ttl_seconds, timedelta):
            self._resolved["ttl_seconds"] = ttl_seconds.total_seconds()
        self._identity = place, self._store.prefix, ttl_to_ms(ttl_seconds)

    def __eq__(self, other: object) -> bool:
        """Compares what the options mean. fsspec compares how, and in which process, they were written."""
        return isinstance(other, DHTFileSystem) and self._identity == other._identity

    def __hash__(self) -> int:
        return hash(self._identity)

    def __reduce__(self) -> tuple[Any, ...]:
        arguments = () if "connect" in self._resolved else self.storage_args
        return make_instance, (type(self), arguments, self.storage_options | self._resolved)

    def to_dict(self, *, include_password: bool = True) -> dict[str, Any]:
        """Returns the form that `to_json` encodes. Like a pickle, it is valid in any working directory."""
        arguments, options = self.__reduce__()[1][1:]
        portable: Any = object.__new__(type(self))
        vars(portable).update(vars(self), storage_args=arguments, storage_options=options)
        described: dict[str, Any] = AsyncFileSystem.to_dict(portable, include_password=include_password)
        return described

    def disconnect(self) -> None:
        """Closes this process's connection to the cluster. The next call reconnects."""
        self._shared.close()
        self._shared.open()

    @property
    def loop(self) -> Any:
        """The event loop of the blocking methods. Unlike the inherited property, it also works after a fork."""
        try:
            return super().loop or blocking_loop()
        except RuntimeError:  # This process is a fork.
            return blocking_loop()

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(each) for each in path]
        stripped = super()._strip_protocol(path)
        # A mapper or DirFileSystem joins any name to its root, because it guards only a local disk against "..".
        if ".." in stripped.split("/"):
            raise ValueError(f"a dht:// path must not have a '..' part; got {stripped!r:.200}")
        return normalize_path(stripped)

    # --- transactions

    @property
    def transaction(self) -> CallersTransaction:
        """A context whose files are stored when it ends. Each thread or asyncio task has its own."""
        return self._transactions.current(self)

    def start_transaction(self) -> CallersTransaction:
        self.transaction.start()
        return self.transaction

    def end_transaction(self) -> None:
        # Otherwise it would return as if it had stored the other caller's files.
        if not self.transaction.has_started and self._transactions.any_started():
            raise RuntimeError("a transaction must be ended in the same thread or task that started it")
        self.transaction.complete()

    # --- listing

    async def _info(self, path: str, **hints: Any) -> dict[str, Any]:
        _check_keywords("info", hints, "detail")
        path = self._strip_protocol(path)
        return await self._store.run(path, self._store.info(path))

    async def _isfile(self, path: str) -> bool:
        """Returns whether the path is a file.

        Unlike the inherited method, it raises an error if the cluster is unreachable, instead of reporting the file as
        missing.
        """
        path = self._strip_protocol(path)
        return await self._store.run(path, self._store.summary(path)) is not None

    async def _isdir(self, path: str) -> bool:
        path = self._strip_protocol(path)
        return await self._store.run(path, self._store.is_directory(path))

    async def _ls(self, path: str, detail: bool = True, **hints: Any) -> list[Any]:
        _check_keywords("ls", hints)
        path = self._strip_protocol(path)
        found = await self._store.run(path, self._store.listing(path, 1))
        if not found:
            info = await self._info(path)
            if info["type"] == "file":
                found = [info]
        return found if detail else [info["name"] for info in found]

    async def _find(
        self, path: str, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False, **hints: Any
    ) -> Any:
        _check_keywords("find", hints, "prefix", "on_error", "topdown")
        if maxdepth is not None and maxdepth < 1:
            raise ValueError(f"maxdepth must be at least 1; got {maxdepth}")
        path = self._strip_protocol(path)
        found = await self._store.run(path, self._store.listing(path, maxdepth, hints.get("prefix", "")))
        if not found:
            with contextlib.suppress(FileNotFoundError):
                found = [await self._info(path)] if path else []
        elif path:
            found.insert(0, directory_info(path))
        named = {info["name"]: info for info in found if withdirs or info["type"] == "file"}
        return named if detail else list(named)

    async def _du(self, path: str, total: bool = True, maxdepth: int | None = None, **options: Any) -> Any:
        """Returns the total size of the files under a path, or the size of each, from one listing.

        The inherited method would look up each file again.
        """
        found = await self._find(path, maxdepth, **options | {"detail": True})
        sizes = {name: info["size"] for name, info in found.items()}
        return sum(sizes.values()) if total else sizes

    async def _walk(self, path: str, *arguments: Any, **options: Any) -> AsyncIterator[Any]:
        def raise_unless_missing(error: OSError) -> None:
            if not isinstance(error, FileNotFoundError):
                raise error

        if len(arguments) < 3:
            options.setdefault("on_error", raise_unless_missing)
        async for level in super()._walk(path, *arguments, **options):
            yield level

    def created(self, path: str) -> datetime:
        return datetime.fromtimestamp(self._entry(path, summary=True).created_ms / 1000, UTC)

    def modified(self, path: str) -> datetime:
        return datetime.fromtimestamp(self._entry(path, summary=True).updated_ms / 1000, UTC)

    def _entry(self, path: str, *, summary: bool = False) -> Entry:
        path = self._strip_protocol(path)
        return self._store.wait(path, self._store.file(path, summary=summary))

    # --- directories and deletion

    async def _mkdir(self, path: str, create_parents: bool = True, *, exist_ok: bool = False, **hints: Any) -> None:
        _check_keywords("mkdir", hints, "mode")  # universal_pathlib always passes POSIX permissions.
        parent = self._strip_protocol(path).rpartition("/")[0]
        if not create_parents and not await self._isdir(parent):
            raise failure(errno.ENOENT, parent)
        await self._makedirs(path, exist_ok)

    async def _makedirs(self, path: str, exist_ok: bool = False) -> None:
        path = self._strip_protocol(path)
        if not exist_ok and await self._isdir(path):
            raise failure(errno.EEXIST, path)
        slots, ttl_seconds = _current_put.get()
        async with slots or contextlib.nullcontext():
            await self._make_directory(path, ttl_seconds)

    async def _make_directory(self, path: str, ttl_seconds: _Ttl) -> None:
        await self._store.run(path, self._store.make_directory(path, self._ttl(ttl_seconds)))

    def rmdir(self, path: str) -> None:
        path = self._strip_protocol(path)
        self._store.wait(path, self._store.remove_directory(path))

    async def _rm_file(self, path: str, **hints: Any) -> None:
        _check_keywords("rm_file", hints)
        await self._remove([self._strip_protocol(path)], recursive=False)

    async def _rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None, **hints: Any) -> None:
        _check_keywords("rm", hints)
        await self._remove(await self._expand_path(path, recursive=recursive, maxdepth=maxdepth), recursive=recursive)

    async def _remove(self, paths: list[str], *, recursive: bool) -> None:
        store = self._store
        names = [path for path in paths if path]
        files = set[str]()
        if recursive and paths[0]:
            try:
                files = await store.run(paths[0], store.delete([names.pop(0)]))
            except PermissionError:  # A role for a directory does not cover a file of the same name.
                if await self._isfile(paths[0]):
                    raise
        files |= await store.run(paths[0], store.delete(names))
        if recursive:
            parents = {path.rpartition("/")[0] for path in paths}
            await store.run(paths[0], store.delete([f"{p}/" for p in paths if p not in files or p in parents]))
            return
        for path in reversed(paths):
            if path not in files:
                await store.run(path, store.remove_directory(path))

    # --- moving

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any) -> None:
        """Copies files with their expiry times, and then deletes the versions that it has copied. Each file appears
        atomically, but a directory does not.

        A path that is its own target stays. Refuses other targets that overlap the sources or each other.
        """
        _check_keywords("mv", options)
        if self._strip_protocol(path1) != self._strip_protocol(path2):
            pairs = sync(self.loop, self._plan_move, path1, path2, recursive, maxdepth)
            sync(self.loop, self._move, pairs, recursive=recursive)

    async def _mv_file(self, path1: str, path2: str) -> None:
        await self._move([(self._strip_protocol(path1), self._strip_protocol(path2))], recursive=False)

    async def _plan_move(self, path1: Any, path2: Any, recursive: bool, maxdepth: int | None) -> list[tuple[str, str]]:
        """Returns the sources and their targets, by the rules of `copy`."""
        pairs: list[tuple[str, str]] = []
        if isinstance(path1, list) and isinstance(path2, list):  # `copy` would not enter these directories.
            for source, target in zip(self._strip_protocol(path1), self._strip_protocol(path2), strict=True):
                found = await self._find(source, maxdepth, withdirs=True) if recursive else []
                pairs += [(each, normalize_path(target + each.removeprefix(source))) for each in found or [source]]
            return pairs
        await self._copy(path1, path2, recursive=recursive, maxdepth=maxdepth, on_error="raise", _plan=pairs)
        if not pairs:
            raise failure(
                errno.EISDIR, self._strip_protocol(path1), "moving a directory requires recursive=True and no maxdepth"
            )
        return pairs

    async def _move(self, pairs: list[tuple[str, str]], *, recursive: bool) -> None:
        _refuse_overlaps(pairs)
        pairs = [(source, target) for source, target in pairs if source != target]
        store = self._store
        copied = dict[str, int]()
        parents = {source.rpartition("/")[0] for source, _ in pairs}

        async def copy_key(source: str, target: str) -> bool:
            if (entry := await store.run(source, store.entry(source))) is not None:
                await self._upload(target, self._blocks(source, entry), expiry_of(entry), None)
                copied[source] = entry.version
            return entry is not None

        async def check_directory(source: str, target: str) -> None:
            if await self._isfile(target) and not await self._isfile(source):
                raise failure(errno.EEXIST, target)

        async def copy(source: str, target: str) -> None:
            if await copy_key(source, target):
                return
            if not await self._isdir(source):
                raise failure(errno.ENOENT, source)
            if not recursive:
                raise failure(errno.EISDIR, source, "moving a directory requires recursive=True")
            if source not in parents:
                await check_directory(source, target)
            if target:
                await copy_key(f"{source}/", f"{target}/")
            elif (marker := await store.run(source, store.entry(f"{source}/"))) is not None:  # The root has no marker.
                copied[f"{source}/"] = marker.version

        async def delete(name: str) -> None:
            await store.run(name, store.delete_version(name, copied[name]))

        await _run_all((check_directory(*pair) for pair in pairs if pair[0] in parents), self.batch_size)
        await _run_all((copy(*pair) for pair in pairs), self.batch_size)
        await _run_all((delete(name) for name in copied), self.batch_size)

    # --- whole files

    async def _cat_file(self, path: str, start: int | None = None, end: int | None = None, **hints: Any) -> bytes:
        _check_keywords("cat_file", hints)
        path = self._strip_protocol(path)
        return await self._store.run(path, self._store.content(path, start, end))

    async def _cat_ranges(
        self,
        paths: list[str],
        starts: _Bounds,
        ends: _Bounds,
        max_gap: int | None = None,
        batch_size: int | None = None,
        on_error: str = "return",
        **hints: Any,
    ) -> list[bytes | Exception]:
        """Returns a range of each path. The ranges of one file come from one version of it, or all fail.

        Nearby ranges are fetched together, whatever `max_gap` says. The inherited method would fetch a chunk for each.
        """
        _check_keywords("cat_ranges", hints)
        ranges = _ranges_of(paths, starts, ends)
        batch_size = _concurrency(batch_size or self.batch_size)
        slots = asyncio.Semaphore(batch_size)
        files: dict[str, dict[int, slice]] = {}
        results: dict[int, bytes | Exception] = {}

        @contextlib.contextmanager
        def failing(indexes: Iterable[int]) -> Iterator[None]:
            try:
                yield
            except Exception as error:
                if on_error != "return":
                    raise
                results.update(dict.fromkeys(indexes, error))

        async def read(path: str, slices: dict[int, slice]) -> None:
            with failing(slices):
                parts = await self._store.run(path, self._store.contents(path, [*slices.values()], slots))
                results.update(zip(slices, parts, strict=True))

        for index, (path, bounds) in enumerate(ranges):
            with failing([index]):
                bounds.indices(0)  # A malformed bound must not fail the file's other ranges.
                files.setdefault(self._strip_protocol(path), {})[index] = bounds
        await _run_all((read(*file) for file in files.items()), batch_size)
        return [results[index] for index in range(len(paths))]

    async def _pipe_file(
        self, path: str, value: bytes, mode: str = "overwrite", *, ttl_seconds: _Ttl = None, **hints: Any
    ) -> None:
        _check_keywords("pipe", hints)
        path = self._strip_protocol(path)
        await self._store.run(path, self._store.write(path, value, self._ttl(ttl_seconds), _required_version(mode)))

    async def _copy(self, path1: Any, path2: Any, recursive: bool = False, *arguments: Any, **options: Any) -> None:
        if isinstance(path2, str) and not self._strip_protocol(path2):  # fsspec would create the directory "dht:".
            path2 = "/"
        await AsyncFileSystem._copy(
            _TransferView(self, path1, recursive), path1, path2, recursive, *arguments, **options
        )

    async def _cp_file(
        self,
        path1: str,
        path2: str,
        *,
        ttl_seconds: _Ttl = None,
        _plan: list[tuple[str, str]] | None = None,
        **hints: Any,
    ) -> None:
        """Copies one file, or creates the target directory.

        With `_plan`, it only appends the two paths to that list, which shows what `copy` would do.
        """
        _check_keywords("copy", hints)
        source = self._strip_protocol(path1)
        target = self._strip_protocol(path2)
        if _plan is not None:
            _plan.append((source, target))
            return
        if source == target:
            raise failure(errno.EINVAL, source, "the source and the target must be different files")
        try:
            entry = await self._store.run(source, self._store.file(source))
        except IsADirectoryError:
            await self._make_directory(target, ttl_seconds)
        else:
            await self._upload(target, self._blocks(source, entry), self._ttl(ttl_seconds), None)

    async def _put(self, lpath: Any, rpath: Any, recursive: bool = False, *arguments: Any, **options: Any) -> Any:
        token = _current_put.set((asyncio.Semaphore(CONCURRENT_FILES), options.get("ttl_seconds")))
        try:
            return await AsyncFileSystem._put(
                _TransferView(self, lpath, recursive), lpath, rpath, recursive, *arguments, **options
            )
        finally:
            _current_put.reset(token)

    async def _put_file(
        self,
        lpath: str,
        rpath: str,
        mode: str = "overwrite",
        *,
        callback: Any = DEFAULT_CALLBACK,
        ttl_seconds: _Ttl = None,
        **hints: Any,
    ) -> None:
        _check_keywords("put", hints)

        async def blocks() -> AsyncIterator[bytes]:
            while data := await in_thread(file.read, STEP_BYTES):
                yield data
                callback.relative_update(len(data))

        if await in_thread(os.path.isdir, lpath):
            await self._make_directory(self._strip_protocol(rpath), ttl_seconds)
            return
        with await in_thread(lambda: Path(lpath).open("rb")) as file:
            callback.set_size(os.fstat(file.fileno()).st_size)
            await self._upload(self._strip_protocol(rpath), blocks(), self._ttl(ttl_seconds), _required_version(mode))

    async def _get(self, rpath: Any, lpath: Any, recursive: bool = False, *arguments: Any, **options: Any) -> Any:
        token = _current_get.set({})
        try:
            return await AsyncFileSystem._get(
                _TransferView(self, rpath, recursive), rpath, lpath, recursive, *arguments, **options
            )
        finally:
            _current_get.reset(token)

    async def _get_file(self, rpath: str, lpath: Any, *, callback: Any = DEFAULT_CALLBACK, **hints: Any) -> None:
        _check_keywords("get", hints)
        path = self._strip_protocol(rpath)
        try:
            entry = await self._store.run(path, self._store.file(path))
        except IsADirectoryError:
            await in_thread(lambda: Path(lpath).mkdir(parents=True, exist_ok=True))
            return
        callback.set_size(size_of(entry.value))

        async def write_to(file: Any) -> None:
            async for data in self._blocks(path, entry):
                await in_thread(write_all, file, data)
                callback.relative_update(len(data))

        if hasattr(lpath, "write"):
            await write_to(lpath)
            return
        sources = _current_get.get()
        other = path if sources is None else sources.setdefault(os.fspath(lpath), path)
        if other != path:
            raise failure(errno.EINVAL, path, f"{other!r} and {path!r} cannot be downloaded to the same path {lpath!r}")
        with contextlib.closing(Download()) as download:
            await in_thread(download.open, lpath)
            await write_to(download.file)
            await in_thread(download.finish)

    async def _blocks(self, path: str, entry: Entry) -> AsyncIterator[bytes]:
        for start, size in split_at_chunks(size_of(entry.value), 0, None):
            yield await self._store.run(path, self._store.read(path, entry, start, size))

    async def _upload(self, path: str, blocks: AsyncIterator[bytes], expiry: Expiry, version: int | None) -> None:
        store = self._store
        data = await anext(blocks, b"")
        if len(data) < STEP_BYTES:  # Only the last block is short. A write of the whole file can be retried.
            data += b"".join([rest async for rest in blocks])
            await store.run(path, store.write(path, data, expiry, version))
            return
        writer = await store.run(path, store.writer(path, expiry, version))
        try:
            await store.run(path, checked(path, version, writer.write(data)))
            async for data in blocks:
                await store.run(path, checked(path, version, writer.write(data)))
            await store.run(path, checked(path, version, writer.commit()))
        finally:
            if not writer.closed:
                await store.run(path, writer.abort())

    def _ttl(self, ttl_seconds: _Ttl) -> float | None:
        ttl_to_ms(ttl_seconds)
        return self._store.ttl_seconds if ttl_seconds is None else seconds_of(ttl_seconds)

    # --- open files

    def open(
        self,
        path: Any,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: dict[str, Any] | None = None,
        compression: str | None = None,
        **options: Any,
    ) -> Any:
        """Opens a file. Pass `version=` to read a known version.

        Mode "xb" raises FileExistsError at the latest when the file is closed. Modes "ab" and "r+b" keep the file's
        expiry time, unless `ttl_seconds` is set. A writer that is suspended, for however long, stores the whole file or
        gets an error, provided that `expiry.parts_interval_ms` is at least an hour.

        A file is discarded if its `with` block raises, or that of the fsspec, pandas or PyArrow object that owns it. In
        the following cases the file cannot detect the exception, and stores what was written:

        - It was opened through `simplecache::`.
        - Another thread closes it.
        - A `close()` comes first, even one in a wrapper's `finally` clause. The failure is then logged.
        - The only `with` block belongs to a wrapper, such as `gzip.open`.

        Use `fs.transaction` there. It keeps about the last 20 MiB of each closed file in memory. To include a file that
        another thread writes, open it in the transaction and pass it to that thread.

        A file that is never closed is stored when it is garbage-collected or the interpreter exits. Because a failed
        `to_parquet` leaves its file open, an unclosed file never overwrites a later save through the same file system,
        and an empty one never overwrites existing content. The file of an unclosed `pandas.ExcelWriter` is stored only
        if its workbook has been saved.
        """
        # The inherited method would never commit a compressed file, or an "r+b" one in a transaction.
        if mode == "rb":
            return super().open(path, mode, block_size, cache_options, compression, **options)
        if "b" not in mode:
            text = {name: options.pop(name) for name in ("encoding", "errors", "newline") if name in options}
            binary = mode.replace("t", "") + "b"
            file = self.open(path, binary, block_size, cache_options, compression, **options)
            if binary == "rb":
                return SerializedText(file, FileLock(self._store.is_client_thread), **text)
            return TextFile(file, **text)
        if compression := get_compression(self._strip_protocol(path), compression):
            if "r" in mode:
                raise ValueError(f"a compressed file cannot be updated in place; got mode {mode!r}")
            mode = mode.replace("+", "")
        transaction = self.transaction
        autocommit = options.pop("autocommit", not transaction.has_started)
        file = self._open(path, mode, block_size, autocommit, cache_options, **options)
        if compression:
            file.compress(compr[compression])
        if transaction.has_started and not autocommit:
            transaction.files.append(DeferredFile(file))
        return file

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        autocommit: bool = True,
        cache_options: dict[str, Any] | None = None,
        *,
        cache_type: str = "readahead",
        version: int | None = None,
        ttl_seconds: _Ttl = None,
        **hints: Any,
    ) -> ReadingFile | WritingFile:
        _check_keywords("open", hints)
        path = self._strip_protocol(path)
        mode = mode.replace("b+", "+b")
        if mode not in _MODES:
            raise ValueError(f"mode must be one of {', '.join(_MODES)}; got {mode!r}")
        store = self._store
        old: Entry | None
        if mode[0] == "r":
            old = self._entry(path)
        elif mode[0] == "w":
            old = None
        else:
            old = store.wait(path, store.entry(path))
        if mode[0] == "x" and old is not None:
            raise failure(errno.EEXIST, path)
        if mode[0] != "w":
            found = 0 if old is None else old.version
            if version not in (None, found):
                raise changed(path)
            version = found
        if mode == "rb":
            assert old is not None
            return ReadingFile(self, file_info(path, old), old, block_size, cache_type, cache_options)
        expiry: Expiry = self._ttl(ttl_seconds)
        if old is not None and ttl_seconds is None and store.ttl_seconds is None:
            expiry = expiry_of(old)
        file = WritingFile(store, path, mode, expiry, version, autocommit)
        if old is not None:
            try:
                for start, count in split_at_chunks(size_of(old.value), 0, None):
                    file.write(store.wait(path, store.read(path, old, start, count)))
                if mode == "r+b":
                    file.seek(0)
            except BaseException:
                file.discard()
                raise
        return file


async def _run_all(calls: Iterator[Awaitable[object]], batch_size: int | None) -> None:
    """Awaits `batch_size` calls at a time, and stops at the first error."""

    async def work() -> None:
        for call in calls:
            await call

    await all_of(work() for _ in range(_concurrency(batch_size)))


def _concurrency(batch_size: int | None) -> int:
    return batch_size if batch_size and batch_size > 0 else CONCURRENT_FILES


def _ranges_of(paths: list[str], starts: _Bounds, ends: _Bounds) -> list[tuple[str, slice]]:
    """Pairs each path of a `cat_ranges` call with its bounds."""
    if not isinstance(paths, list):
        raise TypeError(f"paths must be a list; got {type(paths).__name__}")
    bounds = [list(each) if isinstance(each, Iterable) else [each] * len(paths) for each in (starts, ends)]
    if (counts := [*map(len, bounds)]) != [len(paths)] * 2:
        raise ValueError(f"starts and ends must each have {len(paths)} items, like paths; got {counts}")
    return [(path, slice(start, end)) for path, start, end in zip(paths, *bounds, strict=True)]


def _check_keywords(call: str, given: dict[str, Any], *harmless: str) -> None:
    """Raises InvalidRequest for a keyword that could change the result, such as `version_id`, unless it is None."""
    refuse_arguments(
        {name for name, value in given.items() if value is not None} - _TUNING_KEYWORDS - set(harmless), call
    )


def _refuse_overlaps(pairs: list[tuple[str, str]]) -> None:
    """Raises OSError if a move would overwrite or delete content that it is meant to keep."""
    sources = {source for source, _ in pairs}
    taken = dict[str, str]()
    for source, target in pairs:
        if not source or target.startswith(f"{source}/"):
            raise failure(errno.EINVAL, source, "a directory cannot be moved into itself")
        if target != source and target in sources:
            raise failure(errno.EINVAL, target, "the target of a move must not be one of its sources")
        if taken.setdefault(target, source) != source:
            raise failure(errno.EINVAL, target, f"{taken[target]!r} and {source!r} cannot be moved to the same path")


def _required_version(mode: str) -> int | None:
    if mode not in ("overwrite", "create"):
        raise ValueError(f"mode must be 'overwrite' or 'create'; got {mode!r}")
    return 0 if mode == "create" else None


register_implementation("dht", DHTFileSystem, clobber=True)  # The entry point does this without an import.

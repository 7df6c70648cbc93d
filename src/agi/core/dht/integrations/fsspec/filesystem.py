"""The fsspec interface. fsspec derives the blocking methods, such as `ls`, from the coroutines, such as `_ls`."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from agi.core.dht.client.api.large_values import STEP_BYTES, steps_of, write_all
from agi.core.dht.client.arguments import CONNECT_VARIABLE, addresses_of
from agi.core.dht.integrations.base import SharedClient, refuse_arguments
from agi.core.dht.integrations.frameworks import needs
from agi.core.dht.integrations.fsspec.files import ReadingFile, WritingFile
from agi.core.dht.integrations.fsspec.store import FileStore, changed, checked, directory_info, failure, normalized
from agi.core.dht.parts.large import size_of
from agi.core.dht.types import Entry, seconds_of, ttl_to_ms

with needs("fsspec"):
    from fsspec import register_implementation
    from fsspec.asyn import AsyncFileSystem, get_loop
    from fsspec.callbacks import DEFAULT_CALLBACK

BATCH_FILES = 16
"""The default number of files that one call transfers concurrently. Each can hold 32 MiB."""
_COMMON_OPTIONS = {"asynchronous", "loop", "use_listings_cache", "listings_expiry_time", "max_paths", "auto_mkdir"}
_MODES = ("rb", "wb", "xb", "ab", "r+b", "w+b", "x+b")
_Ttl = float | timedelta | None

_clients: dict[str, SharedClient] = {}
"""One client per cluster and identity. fsspec creates a file system for each thread and combination of options."""


class _Environment:
    """The settings that select a cluster. They are part of the key under which fsspec caches a file system."""

    def __get__(self, *_: object) -> tuple[str | None, ...]:
        return os.environ.get(CONNECT_VARIABLE), os.environ.get("AGI_DHT_IDENTITY")


class DHTFileSystem(AsyncFileSystem):
    """The file system behind `dht://path`. The arguments are its storage options.

    Args:
        connect: node addresses, or a directory for local mode. Defaults to AGI_DHT_CONNECT.
        identity: the client's certificate file, for secured clusters. Defaults to AGI_DHT_IDENTITY.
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
        batch_size: int = BATCH_FILES,
        **options: Any,
    ) -> None:
        refuse_arguments(options.keys() - _COMMON_OPTIONS, "the dht:// file system")
        ttl_to_ms(ttl_seconds)
        super().__init__(batch_size=batch_size, **options)
        addresses = addresses_of(connect)
        place = repr((addresses, identity or self._environment[1]))
        self._shared = _clients.setdefault(place, SharedClient(None, addresses, identity))
        self._shared.open()
        shared: Any = self._shared  # An integration also accepts a SharedClient.
        self._store = FileStore(shared, prefix=prefix, ttl_seconds=ttl_seconds)

    def disconnect(self) -> None:
        """Closes this process's connection to the cluster. The next call reconnects."""
        self._shared.close()
        self._shared.open()

    @property
    def loop(self) -> Any:
        """The event loop of the blocking methods. Unlike the inherited property, it also works after a fork."""
        return (self._pid == os.getpid() and self._loop) or get_loop()

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(each) for each in path]
        return normalized(super()._strip_protocol(path))

    # --- listing

    async def _info(self, path: str, **_: Any) -> dict[str, Any]:
        path = self._strip_protocol(path)
        return await self._store.run(path, self._store.info(path))

    async def _isfile(self, path: str) -> bool:
        """The inherited methods of this kind take an unreachable cluster for a missing file."""
        path = self._strip_protocol(path)
        return await self._store.run(path, self._store.entry(path)) is not None

    async def _isdir(self, path: str) -> bool:
        path = self._strip_protocol(path)
        return await self._store.run(path, self._store.is_directory(path))

    async def _ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        path = self._strip_protocol(path)
        found = await self._store.run(path, self._store.listing(path, 1, sizes=detail))
        if not found and (info := await self._info(path))["type"] == "file":
            found = [info]
        return found if detail else [info["name"] for info in found]

    async def _find(
        self, path: str, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False, **hints: Any
    ) -> Any:
        if maxdepth is not None and maxdepth < 1:
            raise ValueError(f"maxdepth must be at least 1; got {maxdepth}")
        path, sizes = self._strip_protocol(path), detail and hints.get("sizes", True)
        below = self._store.listing(path, maxdepth, sizes=sizes, stem=hints.get("prefix", ""))
        found = await self._store.run(path, below)
        if not found:
            with contextlib.suppress(FileNotFoundError):
                found = [await self._info(path)] if path else []
        elif path:
            found.insert(0, directory_info(path))
        named = {info["name"]: info for info in found if withdirs or info["type"] == "file"}
        return named if detail else list(named)

    async def _glob(self, path: str, maxdepth: int | None = None, **options: Any) -> Any:
        return await super()._glob(path, maxdepth, sizes=options.get("detail", False), **options)

    async def _walk(self, path: str, *arguments: Any, **options: Any) -> AsyncIterator[Any]:
        def raise_unless_missing(error: OSError) -> None:
            if not isinstance(error, FileNotFoundError):
                raise error

        if len(arguments) < 3:
            options.setdefault("on_error", raise_unless_missing)
        async for level in super()._walk(path, *arguments, **options):
            yield level

    def created(self, path: str) -> datetime:
        return datetime.fromtimestamp(self._entry(path).created_at / 1000, UTC)

    def modified(self, path: str) -> datetime:
        return datetime.fromtimestamp(self._entry(path).updated_at / 1000, UTC)

    def _entry(self, path: str) -> Entry:
        path = self._strip_protocol(path)
        return self._store.wait(path, self._store.file(path))

    # --- directories and deletion

    async def _mkdir(self, path: str, create_parents: bool = True, **_: Any) -> None:
        if not create_parents and not await self._isdir(self._parent(path)):
            raise failure(errno.ENOENT, self._parent(path))
        await self._makedirs(path)

    async def _makedirs(self, path: str, exist_ok: bool = False) -> None:
        path = self._strip_protocol(path)
        if not exist_ok and await self._isdir(path):
            raise failure(errno.EEXIST, path)
        await self._store.run(path, self._store.make_directory(path))

    def rmdir(self, path: str) -> None:
        path = self._strip_protocol(path)
        self._store.wait(path, self._store.remove_directory(path))

    async def _rm_file(self, path: str, **_: Any) -> None:
        await self._remove([self._strip_protocol(path)], recursive=False)

    async def _rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None, **_: Any) -> None:
        await self._remove(await self._expand_path(path, recursive=recursive, maxdepth=maxdepth), recursive=recursive)

    async def _remove(self, paths: list[str], *, recursive: bool) -> None:
        store = self._store
        files = await store.run(paths[0], store.delete([path for path in paths if path]))
        if recursive:
            parents = {path.rpartition("/")[0] for path in paths}
            await store.run(paths[0], store.delete([f"{p}/" for p in paths if p not in files or p in parents]))
            return
        for path in reversed(paths):
            if path not in files:
                await store.run(path, store.remove_directory(path))

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any) -> None:
        """Copies and then deletes. Each file appears atomically, but a directory does not."""
        refuse_arguments(options, "mv")
        if not isinstance(path1, list) and not isinstance(path2, list):
            source, target = self._strip_protocol(path1), self._strip_protocol(path2)
            if source == target:
                return
            if not source or target.startswith(f"{source}/"):
                raise failure(errno.EINVAL, source, "a directory cannot be moved into itself")
        super().mv(path1, path2, recursive=recursive, maxdepth=maxdepth)

    # --- whole files

    async def _cat_file(self, path: str, start: int | None = None, end: int | None = None, **_: Any) -> bytes:
        path = self._strip_protocol(path)
        return await self._store.run(path, self._store.content(path, start, end))

    async def _pipe_file(self, path: str, value: bytes, mode: str = "overwrite", *, ttl_seconds: _Ttl = None) -> None:
        path = self._strip_protocol(path)
        await self._store.run(path, self._store.write(path, value, self._ttl(ttl_seconds), _required_version(mode)))

    async def _cp_file(self, path1: str, path2: str, *, ttl_seconds: _Ttl = None) -> None:
        source, target = self._strip_protocol(path1), self._strip_protocol(path2)
        if source == target:  # A move would then delete the only copy.
            raise failure(errno.EINVAL, source, "the source and the target must be different files")
        try:
            entry = await self._store.run(source, self._store.file(source))
        except IsADirectoryError:
            await self._makedirs(target, exist_ok=True)
        else:
            await self._upload(target, self._blocks(source, entry), ttl_seconds, None)

    async def _put_file(
        self,
        lpath: str,
        rpath: str,
        mode: str = "overwrite",
        *,
        callback: Any = DEFAULT_CALLBACK,
        ttl_seconds: _Ttl = None,
    ) -> None:
        async def blocks() -> AsyncIterator[bytes]:
            while data := await asyncio.to_thread(file.read, STEP_BYTES):
                yield data
                callback.relative_update(len(data))

        if await asyncio.to_thread(os.path.isdir, lpath):
            await self._makedirs(rpath, exist_ok=True)
            return
        with await asyncio.to_thread(Path(lpath).open, "rb") as file:
            callback.set_size(os.fstat(file.fileno()).st_size)
            await self._upload(self._strip_protocol(rpath), blocks(), ttl_seconds, _required_version(mode))

    async def _get_file(self, rpath: str, lpath: Any, *, callback: Any = DEFAULT_CALLBACK) -> None:
        path = self._strip_protocol(rpath)
        try:
            entry = await self._store.run(path, self._store.file(path))
        except IsADirectoryError:
            await asyncio.to_thread(os.makedirs, lpath, exist_ok=True)
            return
        callback.set_size(size_of(entry.value))
        with contextlib.ExitStack() as opened:
            file = lpath
            if not hasattr(lpath, "write"):
                file = opened.enter_context(await asyncio.to_thread(Path(lpath).open, "wb"))
            async for data in self._blocks(path, entry):
                await asyncio.to_thread(write_all, file, data)
                callback.relative_update(len(data))

    async def _blocks(self, path: str, entry: Entry) -> AsyncIterator[bytes]:
        for start, size in steps_of(size_of(entry.value), 0, None):
            yield await self._store.run(path, self._store.read(path, entry, start, size))

    async def _upload(self, path: str, blocks: AsyncIterator[bytes], ttl_seconds: _Ttl, version: int | None) -> None:
        store, ttl_seconds = self._store, self._ttl(ttl_seconds)
        data = await anext(blocks, b"")
        if len(data) < STEP_BYTES:  # Only the last block is short. A write of the whole file can be retried.
            data += b"".join([rest async for rest in blocks])
            await store.run(path, store.write(path, data, ttl_seconds, version))
            return
        writer = await store.run(path, store.writer(path, ttl_seconds, version))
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

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        autocommit: bool = True,
        cache_options: dict[str, Any] | None = None,
        *,
        cache_type: str = "readahead",
        size: int | None = None,  # A hint that saves other file systems a request.
        version: int | None = None,
        ttl_seconds: _Ttl = None,
    ) -> ReadingFile | WritingFile:
        path, mode = self._strip_protocol(path), mode.replace("b+", "+b")
        if mode not in _MODES:
            raise ValueError(f"mode must be one of {', '.join(_MODES)}; got {mode!r}")
        store = self._store
        old = self._entry(path) if mode[0] == "r" else None if mode[0] == "w" else store.wait(path, store.entry(path))
        if mode[0] == "x" and old is not None:
            raise failure(errno.EEXIST, path)
        if mode[0] != "w":
            if version not in (None, found := 0 if old is None else old.version):
                raise changed(path)
            version = found
        if mode == "rb":
            assert old is not None
            caching = {"block_size": block_size, "cache_type": cache_type, "cache_options": cache_options}
            return ReadingFile(self, store, path, old, **caching)
        file = WritingFile(store, path, mode, self._ttl(ttl_seconds), version, autocommit)
        if old is not None:
            try:
                for start, count in steps_of(size_of(old.value), 0, None):
                    file.write(store.wait(path, store.read(path, old, start, count)))
                if mode == "r+b":
                    file.seek(0)
            except BaseException:
                file.discard()
                raise
        return file


def _required_version(mode: str) -> int | None:
    if mode not in ("overwrite", "create"):
        raise ValueError(f"mode must be 'overwrite' or 'create'; got {mode!r}")
    return 0 if mode == "create" else None


register_implementation("dht", DHTFileSystem, clobber=True)  # The entry point does this without an import.

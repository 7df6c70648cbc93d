"""Maps files to keys. The coroutines run on the client's event loop, and take normalized paths.

    PREFIX + PATH       a file: an ordinary value of any size
    PREFIX + PATH/      a marker, through which a directory exists while it is empty

Any other directory exists as long as a key is below it.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import posixpath
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from datetime import UTC, datetime
from operator import itemgetter
from typing import Any, TypeAlias, TypeVar

from agi.core.dht.client import DHTClient, ValueReader, ValueWriter
from agi.core.dht.client.extension import ChunkStore, ClientCore, LargeValues, ScanCursor, core_of, read_summary
from agi.core.dht.errors import (
    AccessDenied,
    BatchError,
    DHTError,
    InvalidRequest,
    ReadOnly,
    StorageFull,
    VersionConflict,
)
from agi.core.dht.integrations.cache_base import KeepsValues
from agi.core.dht.integrations.fsspec.ranges import Span, merge_ranges
from agi.core.dht.parts.large import is_collectable, size_of
from agi.core.dht.parts.reassembly import read_attempts
from agi.core.dht.protocol.access import prefix_end
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.types import KEY_BYTES_MAX, SCAN_LIMIT_MAX, Entry

T = TypeVar("T")
Expiry: TypeAlias = float | datetime | None
"""When a file expires: after a TTL in seconds, at a time by the nodes' clocks, or never."""

PAGE_KEYS_MIN = 8
"""The smallest page of a listing, which is all that it reads of a large subdirectory."""
KEYS_PER_DELETE = 1000
_ERRNO_BY_ERROR = (
    (AccessDenied, errno.EACCES),
    (ReadOnly, errno.EROFS),
    (StorageFull, errno.ENOSPC),
    (InvalidRequest, errno.EINVAL),
)


def normalize_path(path: str) -> str:
    """Returns a path without outer or repeated slashes, `.` and `..`. The root is the empty path."""
    return posixpath.normpath(f"/{path.lstrip('/')}")[1:]


def failure(code: int, path: str, message: str | None = None) -> OSError:
    """Returns the subclass of OSError that belongs to an error number."""
    return OSError(code, message or os.strerror(code), f"dht://{path}")


def changed(path: str) -> OSError:
    return failure(errno.ESTALE, path, "the file was replaced or deleted after it was opened")


def expiry_of(entry: Entry) -> Expiry:
    return None if entry.expires_ms is None else datetime.fromtimestamp(entry.expires_ms / 1000, UTC)


def directory_info(path: str) -> dict[str, Any]:
    return {"name": path, "size": 0, "type": "directory"}


def file_info(path: str, entry: Entry) -> dict[str, Any]:
    return {
        "name": path,
        "size": size_of(entry.value),
        "type": "file",
        "version": entry.version,
        "ETag": f'"{entry.version:x}"',
        "created": entry.created_ms / 1000,
        "mtime": entry.updated_ms / 1000,
        "expires": None if entry.expires_ms is None else entry.expires_ms / 1000,
    }


@contextlib.contextmanager
def _as_os_errors(path: str) -> Iterator[None]:
    try:
        yield
    except DHTError as error:
        cause = next(iter(error.failed.values())) if isinstance(error, BatchError) else error
        code = next((code for kind, code in _ERRNO_BY_ERROR if isinstance(cause, kind)), errno.EIO)
        raise failure(code, path, cause.message) from error


class FileStore(KeepsValues):
    """The files under one prefix. An `Entry` is a file's stored value, which is the manifest if the file is large."""

    default_prefix = "files:"

    async def run(self, path: str, coroutine: Coroutine[Any, Any, T]) -> T:
        """Awaits a coroutine of this class from any event loop. Raises the store's errors as OSError about `path`."""
        with _as_os_errors(path):
            return await self._run(coroutine)

    def wait(self, path: str, coroutine: Coroutine[Any, Any, T]) -> T:
        """The blocking form of `run`."""
        with _as_os_errors(path):
            return self._wait(coroutine)

    def is_client_thread(self) -> bool:
        """Returns whether the caller runs in the client's event loop, where `wait` cannot be used."""
        if asyncio._get_running_loop() is None:  # At exit, the main thread runs that loop only while it waits.
            return False
        return self._shared_client.connected and core_of(self._dht).thread == threading.get_ident()

    # --- reading

    async def entry(self, path: str) -> Entry | None:
        return await self._look_up(path, lambda core, key, limit: core.read_entry(key, None, limit))

    async def summary(self, path: str) -> Entry | None:
        """Like `entry`, but does not read the content. Only `size_of` can use the entry's value."""
        return await self._look_up(path, read_summary)

    async def _look_up(
        self, path: str, read: Callable[[ClientCore, str, float | None], Awaitable[Entry | None]]
    ) -> Entry | None:
        if not path:
            return None
        key = await self._keys.start() + path
        call = self._keys.call_with_retries
        try:
            return await call(lambda client, limit: read(core_of(client), key, limit))
        except AccessDenied:
            if await self._can_only_be_file(path):
                raise
            # A role for a directory does not cover a file of the same name. Any other role is denied here too.
            await call(lambda client, limit: read(core_of(client), f"{key}/", limit))
            return None

    async def file(self, path: str, *, summary: bool = False) -> Entry:
        """Like `entry` or `summary`, but raises FileNotFoundError or IsADirectoryError."""
        if (entry := await (self.summary(path) if summary else self.entry(path))) is None:
            raise failure(errno.EISDIR if await self.is_directory(path) else errno.ENOENT, path)
        return entry

    async def read(self, path: str, entry: Entry, start: int, size: int) -> bytes:
        return await self._read(path, entry, lambda reader: reader.read(offset=start, size=max(0, size)))

    async def read_into(self, path: str, entry: Entry, start: int, buffer: Any) -> int:
        return await self._read(path, entry, lambda reader: reader.read_into(buffer, start))

    async def _read(self, path: str, entry: Entry, call: Callable[[ValueReader], Awaitable[T]]) -> T:
        """Calls `call` with a reader of one version of a file. Each call gets a new reader, because a forked process
        has a different client."""

        async def attempt(client: DHTClient, timeout: float | None) -> T:
            try:
                return await call(ValueReader(client, entry, timeout))
            except VersionConflict:
                raise changed(path) from None

        return await self._keys.call_with_retries(attempt)

    async def content(self, path: str, start: int | None, end: int | None) -> bytes:
        """Returns a slice of a file's current content."""

        async def read(entry: Entry) -> bytes:
            first, last, _ = slice(start, end).indices(size_of(entry.value))
            return await self.read(path, entry, first, last - first)

        return await self._read_current(path, read)

    async def contents(self, path: str, slices: list[slice], slots: asyncio.Semaphore) -> list[bytes]:
        """Returns slices of one version of a file. Each read holds one of the slots."""

        async def read(entry: Entry) -> list[bytes]:
            whole = range(size_of(entry.value))
            ranges = [whole[each] for each in slices]
            parts = [b""] * len(ranges)

            async def read_span(span: Span) -> None:
                async with slots:
                    data = await self.read(path, entry, span.start, span.stop - span.start)
                for index in span.indexes:
                    parts[index] = data[ranges[index].start - span.start : ranges[index].stop - span.start]

            await all_of(map(read_span, merge_ranges(ranges)))
            return parts

        return await self._read_current(path, read)

    async def _read_current(self, path: str, read: Callable[[Entry], Awaitable[T]]) -> T:
        """Calls `read` with a file's current entry, and again if the file is replaced meanwhile."""
        for _ in read_attempts("the file"):
            if (entry := await self.entry(path)) is None:  # Zarr asks for many absent chunks, so this saves a scan.
                raise failure(errno.ENOENT, path)
            try:
                result = await read(entry)
                break
            except OSError as error:
                if error.errno != errno.ESTALE:
                    raise
        return result

    # --- writing

    async def writer(self, path: str, expiry: Expiry, version: int | None) -> ValueWriter:
        """Returns a writer that requires the file to have this version: 0 for absent, None for any."""
        if not path:
            raise failure(errno.EISDIR, path)
        key = await self._keys.start() + path
        if not isinstance(expiry, datetime):
            return self._dht.open_writer(key, ttl_seconds=expiry, if_absent=version == 0, if_version=version or None)
        expires_ms = round(expiry.timestamp() * 1000)
        left_s = max(1, expires_ms - core_of(self._dht).time.expiry_ms()) / 1000
        terms = LargeValues(self._dht).write_terms(key, left_s, None)
        return ValueWriter(self._dht, key, terms.replace(version=version, expires_ms=expires_ms, allows_plain_put=True))

    async def write(self, path: str, value: bytes, expiry: Expiry, version: int | None) -> int:
        """Stores a whole file and returns its version. Only an unconditional write is retried, because a retry could
        conflict with itself."""

        async def attempt(*_: object) -> int:
            async with await self.writer(path, expiry, version) as writer:
                await writer.write(value)
                return await writer.commit()

        return await checked(path, version, self._keys.call_with_retries(attempt) if version is None else attempt())

    async def delete(self, names: list[str]) -> set[str]:
        """Deletes files or markers, and returns those that existed. The nodes free the chunks if they can."""
        start = await self._keys.start()
        existed = set[str]()
        for first in range(0, len(names), KEYS_PER_DELETE):
            batch = names[first : first + KEYS_PER_DELETE]
            some = await self._keys.delete_many([name for name in batch if is_collectable(start + name)], whole=False)
            some |= await self._keys.delete_many([name for name in batch if name not in some])
            existed.update(name for name, was_there in some.items() if was_there)
        return existed

    async def delete_version(self, name: str, version: int) -> None:
        """Deletes a file or marker, unless it has been replaced."""
        key = await self._keys.start() + name

        async def attempt(client: DHTClient, timeout: float | None) -> None:
            with contextlib.suppress(VersionConflict):
                if is_collectable(key):
                    await client.delete(key, if_version=version, timeout=timeout)
                else:
                    await ChunkStore(client, timeout).delete_version(key, version)

        await self._keys.call_with_retries(attempt)

    # --- directories

    async def info(self, path: str) -> dict[str, Any]:
        if (entry := await self.summary(path)) is not None:
            return file_info(path, entry)
        if await self.is_directory(path):
            return directory_info(path)
        raise failure(errno.ENOENT, path)

    async def _can_only_be_file(self, path: str) -> bool:
        """Returns whether the path's key is too long for a slash to be appended, so that it cannot be a directory."""
        return len((await self._keys.start() + path).encode(errors="replace")) == KEY_BYTES_MAX

    async def is_directory(self, path: str) -> bool:
        if await self._can_only_be_file(path):
            return False
        if not path or await self.summary(f"{path}/") is not None:
            return True
        return await anext(self._keys.iterate_keys(f"{path}/", page_size=1), None) is not None

    async def make_directory(self, path: str, ttl_seconds: float | None) -> None:
        if not path:
            return
        entry, marker = await all_of([self.summary(path), self.summary(f"{path}/")])
        if entry is not None:
            raise failure(errno.EEXIST, path)
        if marker is None:
            await self.write(f"{path}/", b"", ttl_seconds, None)
            # The parent must stay when this directory is removed. It may be a file, or outside the user's role.
            with contextlib.suppress(FileExistsError, AccessDenied):
                await self.make_directory(path.rpartition("/")[0], ttl_seconds)

    async def remove_directory(self, path: str) -> None:
        if not await self._can_only_be_file(path):
            async for name in self._keys.iterate_keys(f"{path}/" if path else "", page_size=2):
                if name != f"{path}/":
                    raise failure(errno.ENOTEMPTY, path)
            if await self.delete([f"{path}/"]):
                return
        raise failure(errno.ENOENT if await self.summary(path) is None else errno.ENOTDIR, path)

    async def listing(self, path: str, depth: int | None, stem: str = "") -> list[dict[str, Any]]:
        """Returns the files and directories below a directory, at most `depth` levels down, whose names start with
        `stem`."""
        if await self._can_only_be_file(path):
            return []
        directories, files = await self._scan(f"{path}/" if path else "", stem, depth)
        return sorted([*map(directory_info, directories), *files], key=itemgetter("name"))

    async def _scan(self, under: str, stem: str, depth: int | None) -> tuple[set[str], list[dict[str, Any]]]:
        """Returns the directories and files for `listing`.

        The scan skips the content of each directory that is at the maximum depth.
        """
        start = await self._keys.start()
        cursor = ScanCursor.start(core_of(self._dht), start + under + stem, page_size=8 * PAGE_KEYS_MIN)
        directories: set[str] = set()
        files: list[dict[str, Any]] = []
        while not cursor.over:
            before = len(directories) + len(files)
            skipped = ""
            for entry in await self._keys.call_with_retries(lambda client, _: cursor.next_summaries(core_of(client))):
                name = entry.key[len(start) :]
                skipped = ""
                if not self._keys.owns_key(entry.key) or normalize_path(name) != name.removesuffix("/"):
                    continue  # No path leads to this key.
                *parents, last = name[len(under) :].split("/")
                directories.update(under + "/".join(parents[: end + 1]) for end in range(len(parents[:depth])))
                if depth is not None and len(parents) >= depth:
                    skipped = f"{start}{under}{'/'.join(parents[:depth])}/"
                elif last:
                    files.append(file_info(name, entry))
            if skipped:
                cursor.low = max(cursor.low, prefix_end(skipped.encode()))
                cursor.over = cursor.over or cursor.low >= cursor.high
            cursor.size = min(SCAN_LIMIT_MAX, max(PAGE_KEYS_MIN, 4 * (len(directories) + len(files) - before)))
        return directories, files


async def checked(path: str, version: int | None, write: Awaitable[T]) -> T:
    """Awaits a step of a write that requires the file to have this version, and converts a VersionConflict to
    OSError."""
    try:
        return await write
    except VersionConflict:
        raise (changed(path) if version else failure(errno.EEXIST, path)) from None

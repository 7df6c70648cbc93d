"""A node's tamper-evident audit log: hash-chained JSON lines.

Each line ends with a SHA-256 over the previous line's hash and its own content:

    {"n":8,"at":"2026-03-04T05:06:07.890Z","what":"put","who":"user ann","from":"10.0.0.7:40112","keys":["plan:1"],
    "trace":"c1:5","chain":"5e88..."}

`write` passes a line to the operating system before returning, so kill -9 loses none; `sync` makes the lines durable.
Files rotate at FILE_BYTES, and the chain continues across them. Each file's first line identifies the node and the
`log` that the file belongs to.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import mmap
import os
import secrets
import time
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
import structlog

from agi.core.dht import system
from agi.core.dht.errors import UNREADABLE, FolderUnusable, StorageError, StorageFull
from agi.core.dht.runtime.decoders import json_decoder

_log = structlog.get_logger("agi.core.dht.observability.audit")

FILE_BYTES = 64 << 20
CHAIN_FIELD = b',"chain":"'
"""The bytes that start the last JSON field of an audit line, which holds the line's hash. The hash covers everything
before them."""
NAMES = "audit-*.log"
_encode = msgspec.json.Encoder().encode


class AuditLine(msgspec.Struct, omit_defaults=True, rename={"source": "from"}):
    """One audit log entry.

    Attributes:
        what: the event. Client events are named after the call.
        who: the user or node, or the client's self-reported name.
        source: the remote address.
        keys: the affected keys, or the bounds of a range.
        error: why the request was refused.
        more: the number of similar entries suppressed before this one.
        node, log: in a file's first line, the node id and the log's random id.
        file: in a file's first line, the file's sequence number.
        after: in a file's first line, the last hash of the previous file.
        line, head, signature, certificate: in an entry that records the chain head of `node` and `log`, the line
            number, its hash, and that node's signature and certificate.
    """

    n: int
    at: str
    what: str
    who: str = ""
    source: str = ""
    keys: list[str] | None = None
    trace: str = ""
    error: str = ""
    more: int = 0
    node: str = ""
    log: str = ""
    file: int = 0
    after: str = ""
    line: int = 0
    head: str = ""
    signature: str = ""
    certificate: str = ""


class Head(NamedTuple):
    """The number and hash of an audit log's last line at some point in time. Each hash includes the previous one, so it
    vouches for the whole log up to that line."""

    number: int
    chain: str


class AuditLog:
    """Writes one node's audit log.

    Args:
        directory: the directory for the `audit-NUMBER.log` files; created if missing.
        keep_bytes: the total size above which the oldest files are deleted.
        exclusive: whether to lock the directory while the log is open.

    Attributes:
        name: the log's random id, which persists across restarts.
        synced: the number and hash of the last line that is known to be on disk.
        trouble: why the last write failed, or empty if it succeeded.
    """

    def __init__(self, directory: Path, keep_bytes: int, *, exclusive: bool = False) -> None:
        self._exclusive = exclusive
        self._lock = contextlib.ExitStack()
        self._directory = directory
        self._node_id = ""
        self._keep_bytes = keep_bytes
        self._file_bytes = min(FILE_BYTES, keep_bytes // 4)
        self._descriptor = -1
        self._size = self._number = 0
        self._torn = False
        """Whether the file may end with a partial line."""
        self._removed = False
        """Whether the open file has been moved, deleted or truncated, so that entries would be lost."""
        self._chain = b""
        self._next = 1
        self._second = 0
        self._time = ""
        self.name = ""
        self.synced = Head(0, "")
        self.trouble = ""
        self._full = False

    def open(self, node_id: str) -> None:
        """Resumes the last file or creates the first. Raises FolderUnusable or another StorageError."""
        self._node_id = node_id
        try:
            system.make_private_directory(self._directory, parents=True)
            if self._exclusive:
                self._lock_directory()
            files = self._files()
            while files and not files[max(files)].stat().st_size:  # Left behind by a log rotation tool.
                files.pop(max(files)).unlink()
            if files:
                self._number = max(files)
                self._resume(files[self._number])
            if self._descriptor < 0:
                self._begin()
        except OSError as error:
            way = "set audit.path to another directory, or audit.level to off"
            raise FolderUnusable(f"cannot keep the audit log in {self._directory}: {error.strerror}; {way}") from error

    def _lock_directory(self) -> None:
        try:
            self._lock.callback(os.close, system.lock_directory(self._directory.resolve()))
        except BlockingIOError:
            raise FolderUnusable(
                f"each node needs its own audit.path, but another node is writing to {self._directory}"
            ) from None
        except OSError as error:  # Some network file systems cannot lock a directory.
            _log.debug("audit_log_not_locked", error=str(error))

    @property
    def is_open(self) -> bool:
        return self._descriptor >= 0

    def _files(self) -> dict[int, Path]:
        found = {path.stem.removeprefix("audit-"): path for path in self._directory.glob(NAMES)}
        return {int(number): path for number, path in found.items() if number.isdigit()}

    def _resume(self, path: Path) -> None:
        """Reopens an existing log file for appending after its last complete line. A partial line left by a crash is
        cut off, because its request was never acknowledged. Damage before an intact line stays, for `audit verify` to
        report."""
        descriptor = os.open(path, os.O_RDWR | os.O_APPEND | system.O_PLAIN)
        size = os.fstat(descriptor).st_size
        try:
            if size and not any(chunk.strip(b"\0") for chunk in iter(partial(os.read, descriptor, 65536), b"")):
                os.ftruncate(descriptor, 0)  # The power failed before its first sync.
            with mmap.mmap(descriptor, 0, access=mmap.ACCESS_READ) as content:
                end = content.rfind(b"\n") + 1
                # After a power loss, unsynced lines may read as zeros.
                while True:
                    last = content[content.rfind(b"\n", 0, max(end - 1, 0)) + 1 : end]
                    if b"\0" not in last:
                        break
                    end -= len(last)
                first = json_decoder(AuditLine)(content[: content.find(b"\n") + 1])
                has_hole = content.find(b"\0", 0, end) >= 0
            number = json_decoder(AuditLine)(last).n
            chain = last[last.rindex(CHAIN_FIELD) + len(CHAIN_FIELD) : -3]
        except (ValueError, *UNREADABLE):  # An empty file cannot be mapped.
            os.close(descriptor)
            _log.warning("audit_log_damaged", file=str(path), effect="a new log begins")
            return
        if has_hole:
            _log.warning("audit_log_damaged", file=str(path), effect="the log continues after its last intact entry")
        if end < size:
            os.ftruncate(descriptor, end)
        self._descriptor = descriptor
        self._size = end
        self._next = number + 1
        self.name = first.log
        self._chain = chain

    def _begin(self) -> None:
        """Starts the next file, after syncing the current one so that it cannot lose its tail."""
        if self._descriptor >= 0:
            if self._torn and not self._removed:
                os.ftruncate(self._descriptor, self._size)
            system.sync_file(self._descriptor)
        system.make_private_directory(self._directory)  # It may have been removed.
        number = self._number + 1
        path = self._directory / f"audit-{number:06}.log"
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND | system.O_PLAIN, 0o600)
        before = self._descriptor, self._size, self._torn, self._removed
        self._descriptor = descriptor
        self._size = 0
        self._torn = False
        self._removed = False
        self.name = self.name or secrets.token_hex(8)
        try:
            self.write("file", node=self._node_id, log=self.name, file=number, after=self._chain.decode())
        except StorageError:  # A file without its first line belongs to no log.
            self._descriptor, self._size, self._torn, self._removed = before
            os.close(descriptor)
            path.unlink()
            raise
        self._number = number
        if before[0] >= 0:
            os.close(before[0])

    def write(
        self,
        what: str,
        who: str = "",
        source: str = "",
        keys: list[str] | None = None,
        trace: str = "",
        **fields: object,
    ) -> None:
        """Appends an entry, which survives kill -9 once this returns.

        Raises StorageFull or StorageError if nothing was logged, in which case the action must not be performed.
        """
        now_ms = time.time_ns() // 1_000_000
        second, ms = divmod(now_ms, 1000)
        if second != self._second:
            self._time = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))
            self._second = second
        at = f"{self._time}.{ms:03}Z"
        line = AuditLine(self._next, at, what, who, source, keys, trace, **fields)  # type: ignore[arg-type]  # fields
        body = _encode(line)[:-1]
        chain = hashlib.sha256(self._chain + body).hexdigest().encode()
        self._append(b'%b%b%b"}\n' % (body, CHAIN_FIELD, chain))
        self._chain = chain
        self._next += 1

    def _append(self, text: bytes) -> None:
        try:
            if self._removed:
                raise OSError(errno.ENOENT, "its file was removed, and no new one can be created")
            if self._torn:
                os.ftruncate(self._descriptor, self._size)
                self._torn = False
            written = os.write(self._descriptor, text)
            if written < len(text):  # The disk filled up, or a signal interrupted the write.
                self._torn = True
                written += os.write(self._descriptor, text[written:])
                if written < len(text):
                    raise OSError(errno.ENOSPC, "the disk is full")
                self._torn = False
        except OSError as error:
            kind = StorageFull if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG) else StorageError
            self._full = error.errno == errno.ENOSPC
            self.trouble = f"the audit log in {self._directory} cannot be written: {error.strerror}"
            raise kind(f"the request cannot be written to the audit log: {error.strerror}") from None
        if self.trouble:
            self.trouble = ""
        self._size += written

    # --- maintenance

    def check_free_space(self) -> None:
        """Clears a disk-full error once there is free space, even if nothing was written since."""
        if self.trouble and self._full:
            with contextlib.suppress(OSError):
                if system.disk_space(self._directory)[0]:
                    self.trouble = ""

    @property
    def head(self) -> Head:
        return Head(self._next - 1, self._chain.decode())

    def sync(self, head: Head) -> None:
        """Syncs the log file to disk, and records `head` (a line's number and hash) as durable. Safe to call from a
        thread while the event loop writes.

        Raises StorageError, after which the log must not be used.
        """
        try:
            system.sync_file(self._descriptor)
        except OSError as error:
            raise StorageError(f"the audit log cannot be synced: {error.strerror}") from error
        self.synced = head

    def turn(self) -> None:
        """Rotates if the current file is full, moved, deleted or truncated, and deletes the oldest files.

        Call it periodically. Raises StorageError, after which it can be retried.
        """
        try:
            files = self._files()
            there = files.get(self._number)
            ours = os.fstat(self._descriptor)
            if there is None or there.stat().st_ino != ours.st_ino or ours.st_size < self._size:
                if not self._removed:
                    _log.error("audit_log_removed", file=f"audit-{self._number:06}.log", folder=str(self._directory))
                self._removed = True
            elif self._removed:  # The file has been put back.
                self._removed = False
                return
            elif self._size < self._file_bytes:
                return
            self._begin()
            kept = self._file_bytes
            for _, path in sorted(files.items(), reverse=True):
                kept += path.stat().st_size
                if kept > self._keep_bytes:
                    path.unlink()
                    _log.warning("audit_file_deleted", file=path.name, reason="the log has reached audit.keep_mb")
        except OSError as error:
            raise StorageError(f"the audit log cannot be rotated: {error.strerror}") from error

    def close(self) -> None:
        if self._descriptor >= 0:
            try:
                self.sync(self.head)
            finally:
                os.close(self._descriptor)
                self._descriptor = -1
                self._lock.close()

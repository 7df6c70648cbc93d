"""Reopens the log file after it has been rotated, and trims one that has a size limit.

Tools such as logrotate rename the file to which a shell or supervisor redirected stderr. Only this process can reopen
it, because only it knows that it writes there.
"""

from __future__ import annotations

import contextlib
import os
import stat
import threading
from pathlib import Path
from typing import BinaryIO

import structlog

from agi.core.dht import system

_log = structlog.get_logger("agi.core.dht.observability.log_rotation")

RECREATE_DELAY_S = 0.2
"""How long to wait before creating a missing file, because logrotate may be about to create it."""
LOG_BYTES_MAX = 1 << 20
"""The size limit of a log file that no operator rotates, such as that of local mode."""
_COPY_BLOCK_BYTES = 1 << 20


class MovedFile:
    """Keeps a file descriptor writing to the same path when the log file there is renamed or deleted. It does nothing
    for pipes and terminals.

    Args:
        bytes_max: if not 0, the size above which `trim` drops the older lines.

    Attributes:
        spares_others: whether other programs may share the file. `trim` then drops only what this process has written
            since anything else was last added.
    """

    def __init__(self, descriptor: int, bytes_max: int = 0) -> None:
        self._descriptor = descriptor
        self.bytes_max = bytes_max
        self.spares_others = False
        self._path: Path | None = None
        self._own_from = self._size = 0
        """The offsets between which only this process has written."""
        self._warned: set[str] = set()
        with contextlib.suppress(OSError):  # It is not a file, or the file is deleted.
            path = system.path_of(descriptor)
            file = os.fstat(descriptor)
            if stat.S_ISREG(file.st_mode) and os.path.samestat(path.stat(), file):
                self._path = path
                self._own_from = self._size = file.st_size
                # Without O_APPEND, writing after a copytruncate rotation would leave a hole in the file.
                system.set_append(descriptor)

    def trim(self, appended: int) -> None:
        """Cuts a file that exceeds its limit to the newest lines that fill half of it. This is done in place, which
        needs no free space, keeps the file's owner, and works on Windows while the file is open.

        Args:
            appended: how many bytes this process has written since the last call.
        """
        if self._path is None:
            return
        try:
            written = os.fstat(self._descriptor)
            if written.st_size != self._size + appended:
                self._own_from = written.st_size
            self._size = written.st_size
            start = self._own_from if self.spares_others else 0
            if 0 < self.bytes_max < self._size - start:
                with self._path.open("r+b") as file:
                    opened = None if _is_being_trimmed(file) else os.fstat(file.fileno())
                    if opened and os.path.samestat(opened, written) and opened.st_size == self._size:
                        self._size -= _drop_lines(file, start, self._size - self.bytes_max // 2)
                        self._warned.discard("log_file_not_trimmed")  # It may have been among those lines.
            if 0 < self.bytes_max < start:
                self._warn("log_file_not_trimmed", "it has the output of other programs or earlier runs; rotate it")
        except OSError as error:  # The next write retries.
            self._warn("log_file_not_trimmed", error.strerror)

    def follow(self) -> None:
        """Reopens the log file if it has been rotated. The descriptor then refers to the new file, and so do stdout and
        stderr if they wrote to the old one."""
        if self._path is None:
            return
        try:
            before = os.fstat(self._descriptor)
            if self._path.exists():
                if os.path.samestat(self._path.stat(), before):
                    return
            elif before.st_nlink and "log_file_not_reopened" not in self._warned:
                threading.Event().wait(RECREATE_DELAY_S)
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | system.O_PLAIN
            present = os.open(self._path, flags, stat.S_IMODE(before.st_mode))
        except OSError as error:  # If the directory is gone or not writable, keep using the old file.
            self._warn("log_file_not_reopened", error.strerror)
            return
        self._own_from = self._size = 0
        self._warned.clear()
        for number in (self._descriptor, 1, 2):
            with contextlib.suppress(OSError):  # It is closed.
                if os.path.samestat(os.fstat(number), before):
                    os.dup2(present, number, inheritable=number <= 2)
        os.close(present)

    def _warn(self, event: str, reason: str | None) -> None:
        if event not in self._warned:
            self._warned.add(event)
            _log.warning(event, path=str(self._path), reason=reason)


def _drop_lines(file: BinaryIO, start: int, end: int) -> int:
    """Removes the lines that begin between two offsets, and returns their size."""
    file.seek(end)
    dropped = end + len(file.readline(_COPY_BLOCK_BYTES)) - start
    while True:  # Up to the current end, in case another process has begun to append.
        file.seek(start + dropped)
        if not (block := file.read(_COPY_BLOCK_BYTES)):
            break
        file.seek(start)
        start += file.write(block)
    file.truncate(start)
    return dropped


def _is_being_trimmed(file: BinaryIO) -> bool:
    """Tries to lock the file until it is closed. Returns True if another node that logs to it holds the lock."""
    try:
        system.lock_descriptor(file.fileno())
    except OSError as error:  # A file system without locks must not let the log grow.
        return isinstance(error, BlockingIOError)
    return False

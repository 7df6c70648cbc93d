"""Reopens the log file after it has been rotated, and trims one that has a size limit.

Tools such as logrotate rename the file to which a shell or supervisor redirected stderr. Only this process can reopen
it, because only it knows that it writes there.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
import time
from pathlib import Path
from typing import BinaryIO

from agi.core.dht import system

POLL_INTERVAL_S = 1.0
"""How often to check whether the log file has been rotated. A missing file is created only on the second check, because
logrotate may be about to create it."""
LOG_BYTES_MAX = 1 << 20
"""The size limit of a log file that no operator rotates, such as that of local mode."""
FOREIGN_SHARE = 1 / 16
"""A file counts as another program's if more than this share of its limit is old output that is not a node's log."""
_COPY_BYTES = 1 << 20
_LOG_LINE = re.compile(rb'\{.*"logged_by": "agi-dht"|(\x1b\[\d+m)*[-\d]{10}T[:\d]{8}Z\S* \[')


class MovedFile:
    """Keeps a file descriptor writing to the same path when the log file there is renamed or deleted. It does nothing
    for pipes and terminals.

    Args:
        bytes_max: if not 0, the size above which `trim` drops the older lines.

    Attributes:
        check_now: set it to check for a rotation on the next write, and to create a missing file immediately.
        spares_others: whether `trim` keeps all output other than log lines, because programs may share the file.
    """

    def __init__(self, descriptor: int, bytes_max: int = 0) -> None:
        self._descriptor = descriptor
        self.bytes_max = bytes_max
        self._path: Path | None = None
        self._check_at = 0.0
        self._head = 0
        """The size of the output at the start of the file that does not count towards the limit."""
        self._missing = self.check_now = self.spares_others = False
        with contextlib.suppress(OSError):  # It is not a file, or the file is deleted.
            path = system.path_of(descriptor)
            if stat.S_ISREG(os.fstat(descriptor).st_mode) and os.path.samestat(path.stat(), os.fstat(descriptor)):
                self._path = path
                # Without O_APPEND, writing after a copytruncate rotation would leave a hole in the file.
                system.set_append(descriptor)

    def trim(self) -> None:
        """Cuts a file that exceeds its limit to the newest lines that fill half of it. This is done in place, which
        needs no free space, keeps the file's owner, and works on Windows while the file is open. A line that another
        process appends between the last read and the truncation is lost, because appending takes no lock."""
        if self._path is None or not self.bytes_max:
            return
        with contextlib.suppress(OSError):  # The next write retries.
            written = os.fstat(self._descriptor)
            if written.st_size <= self._head + self.bytes_max:
                return
            with self._path.open("r+b") as file:
                if _is_being_trimmed(file):
                    return
                opened = os.fstat(file.fileno())
                self._head = self._measure_head(file)
                if os.path.samestat(opened, written) and opened.st_size > self._head + self.bytes_max:
                    self._drop_lines(file, opened.st_size - self.bytes_max // 2)

    def _measure_head(self, file: BinaryIO) -> int:
        """Returns the size of the output before the first log line, if it is enough to stop the trimming, or else 0.
        It may be the log of an earlier version, whose lines look like an application's."""
        size = 0
        while self.spares_others and (line := file.readline(_COPY_BYTES)) and not _LOG_LINE.match(line):
            size += len(line)
        return size if size > FOREIGN_SHARE * self.bytes_max else 0

    def _drop_lines(self, file: BinaryIO, end: int) -> None:
        """Drops the lines that start up to the offset `end`. Stops trimming if the file is another program's."""
        spared = bytearray()
        file.seek(start := self._head if self.spares_others else end)
        while start <= end and (line := file.readline(_COPY_BYTES)):
            start += len(line)
            if self.spares_others and not _LOG_LINE.match(line):
                spared += line
                if len(spared) > FOREIGN_SHARE * self.bytes_max:
                    self.bytes_max = 0
                    return
        kept = file.seek(self._head) + file.write(spared)
        while True:  # Up to the current end, because other processes may be appending.
            file.seek(start)
            if not (block := file.read(_COPY_BYTES)):
                break
            start += len(block)
            file.seek(kept)
            kept += file.write(block)
        file.truncate(kept)

    def follow(self) -> None:
        """Reopens the log file if it has been rotated. The descriptor then refers to the new file, and so do stdout and
        stderr if they wrote to the old one."""
        if self._path is None or (not self.check_now and time.monotonic() < self._check_at):
            return
        check_now, self.check_now, self._check_at = self.check_now, False, time.monotonic() + POLL_INTERVAL_S
        with contextlib.suppress(OSError):  # If the directory is gone or not writable, keep using the old file.
            before = os.fstat(self._descriptor)
            try:
                if os.path.samestat(self._path.stat(), before):
                    self._missing = False
                    return
            except FileNotFoundError:
                if not check_now and not self._missing:
                    self._missing = True
                    return
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | system.O_PLAIN
            present = os.open(self._path, flags, stat.S_IMODE(before.st_mode))
            self._missing, self._head = False, 0
            for number in (self._descriptor, 1, 2):
                with contextlib.suppress(OSError):  # It is closed.
                    if os.path.samestat(os.fstat(number), before):
                        os.dup2(present, number, inheritable=number <= 2)
            os.close(present)


def _is_being_trimmed(file: BinaryIO) -> bool:
    """Locks the file until it is closed, or returns True if another node that logs to it holds the lock."""
    try:
        system.lock_descriptor(file.fileno())
    except OSError as error:  # A file system without locks must not let the log grow.
        return isinstance(error, BlockingIOError)
    return False

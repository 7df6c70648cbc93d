"""The file operations that `record.c` writes to a trace."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

_HEADER = struct.Struct("7Q")


class Kind(IntEnum):
    CREATE = 0
    MKDIR = 1
    LINK = 2
    UNLINK = 3
    RENAME = 4
    WRITE = 5
    RESIZE = 6
    SYNC = 7
    SYNCED = 8


class Operation(NamedTuple):
    """The fields of `struct header` in `record.c`, and the data that follows it."""

    kind: Kind
    file: int
    directory: int = 0
    old_directory: int = 0
    offset: int = 0
    thread: int = 0
    data: bytes = b""

    @property
    def changes_name(self) -> bool:
        return self.kind <= Kind.RENAME

    @property
    def name(self) -> str:
        return self.data.decode().partition("/")[0]

    @property
    def old_name(self) -> str:
        return self.data.decode().partition("/")[2]


def read_trace(path: Path) -> Iterator[Operation]:
    with path.open("rb") as trace:
        while header := trace.read(_HEADER.size):
            kind, file, directory, old_directory, offset, thread, size = _HEADER.unpack(header)
            yield Operation(Kind(kind), file, directory, old_directory, offset, thread, trace.read(size))


def describe_existing(root: Path) -> Iterator[Operation]:
    """Yields operations that create and sync everything below `root`, so that a trace can start from those files."""
    inodes = {root.stat().st_ino}
    for path in sorted(root.rglob("*")):
        inode = path.stat().st_ino
        directory = path.parent.stat().st_ino
        name = path.name.encode()
        if path.is_dir():
            yield Operation(Kind.MKDIR, inode, directory, data=name)
        elif inode in inodes:
            yield Operation(Kind.LINK, inode, directory, data=name)
        else:
            yield Operation(Kind.CREATE, inode, directory, data=name)
            yield Operation(Kind.WRITE, inode, data=path.read_bytes())
        inodes.add(inode)
    for inode in sorted(inodes):
        yield Operation(Kind.SYNC, inode)
        yield Operation(Kind.SYNCED, inode)

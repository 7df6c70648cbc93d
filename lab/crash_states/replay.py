"""Replays a trace, to get the names and contents of its files at any moment. Knows nothing of the store's formats."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from lab.crash_states.marks import MARKS_FILE
from lab.crash_states.trace import Kind, Operation

ROOT = 0
_IGNORED = re.compile(r"LOG(\.old\.\d+)?|dht\.log|dht\.sock")
"""Files that no program reads back. They are left out of every state."""


class Content(NamedTuple):
    """A file after its first `changes` changes, cut to `size`, with the bytes in `zeros` not written."""

    file: int
    changes: int
    size: int
    zeros: range = range(0)

    @property
    def has_hole(self) -> bool:
        return bool(self.zeros) and self.zeros.stop < self.size


Tree = tuple[tuple[str, Content | None], ...]
"""Each path with its content, or with None for a directory."""


class Replay:
    """The operations below one directory. Files get numbers of their own, because the kernel reuses inodes."""

    def __init__(self, root_inode: int) -> None:
        self.operations: list[Operation] = []
        self.marks: list[bytes] = []
        self.names = {ROOT: "."}
        """The first name of each file."""
        self.directories = {ROOT}
        self.changes: dict[int, list[Operation]] = defaultdict(list)
        self.sizes: dict[int, list[int]] = defaultdict(lambda: [0])
        """The size of each file after each number of changes."""
        self._numbers_by_inode = {root_inode: ROOT}

    def extend(self, operations: Iterable[Operation], without_syncs: str = "") -> None:
        """Adds operations. Drops the syncs of files whose names match `without_syncs`, as if the code lacked them."""
        for operation in self._renumber(operations):
            is_sync = operation.kind in (Kind.SYNC, Kind.SYNCED)
            if is_sync and re.fullmatch(without_syncs, self.names[operation.file]):
                continue
            self._add(operation)

    def _renumber(self, operations: Iterable[Operation]) -> Iterator[Operation]:
        numbers = self._numbers_by_inode
        for operation in operations:
            if operation.kind in (Kind.CREATE, Kind.MKDIR):
                numbers.pop(operation.file, None)
                if operation.directory in numbers and not _IGNORED.fullmatch(operation.name):
                    number = len(self.names)
                    numbers[operation.file] = number
                    self.names[number] = operation.name
            if operation.file not in numbers:
                continue
            if not operation.changes_name:
                yield operation._replace(file=numbers[operation.file])
            elif operation.directory in numbers:
                yield operation._replace(
                    file=numbers[operation.file],
                    directory=numbers[operation.directory],
                    old_directory=numbers.get(operation.old_directory, ROOT),
                )

    def _add(self, operation: Operation) -> None:
        sizes = self.sizes[operation.file]
        if self.is_mark(operation):
            if operation.kind != Kind.WRITE:
                return
            self.marks.append(operation.data)
        elif operation.kind == Kind.MKDIR:
            self.directories.add(operation.file)
        elif operation.kind == Kind.WRITE:
            self.changes[operation.file].append(operation)
            sizes.append(max(sizes[-1], operation.offset + len(operation.data)))
        elif operation.kind == Kind.RESIZE:
            if operation.offset == sizes[-1]:
                return
            self.changes[operation.file].append(operation)
            sizes.append(operation.offset)
        self.operations.append(operation)

    def is_mark(self, operation: Operation) -> bool:
        return self.names[operation.file] == MARKS_FILE

    def describe(self, operation: Operation) -> str:
        name = operation.name if operation.changes_name else self.names[operation.file]
        return f"{operation.kind.name.lower()} {name}"

    def list_paths(self, name_changes: Iterable[Operation]) -> dict[str, int]:
        """Returns the file at each path after these operations. A directory comes before its entries."""
        entries: dict[int, dict[str, int]] = defaultdict(dict)
        for change in name_changes:
            if change.kind == Kind.RENAME:
                entries[change.old_directory].pop(change.old_name, None)
            if change.kind == Kind.UNLINK:
                entries[change.directory].pop(change.name, None)
            else:
                entries[change.directory][change.name] = change.file

        def walk(directory: int, prefix: str) -> Iterator[tuple[str, int]]:
            for name, file in sorted(entries[directory].items()):
                yield prefix + name, file
                if file in self.directories:
                    yield from walk(file, f"{prefix}{name}/")

        return dict(walk(ROOT, ""))

    def content_after(self, file: int, changes: int) -> Content:
        return Content(file, changes, self.sizes[file][changes])

    def read(self, content: Content) -> bytes:
        data = bytearray()
        for change in self.changes[content.file][: content.changes]:
            if change.offset > len(data):
                data += bytes(change.offset - len(data))
            if change.kind == Kind.RESIZE:
                del data[change.offset :]
            else:
                data[change.offset : change.offset + len(change.data)] = change.data
        data[content.zeros.start : content.zeros.stop] = bytes(len(content.zeros))
        return bytes(data[: content.size])

    def build(self, tree: Tree, root: Path) -> None:
        """Creates the directory `root` with this tree."""
        root.mkdir(parents=True)
        first_paths: dict[Content, Path] = {}
        for name, content in tree:
            path = root / name
            if content is None:
                path.mkdir(0o700)
            elif content in first_paths:
                os.link(first_paths[content], path)
            else:
                first_paths[content] = path
                path.touch(0o600)
                path.write_bytes(self.read(content))

    def verify(self, root: Path) -> None:
        """Raises RuntimeError unless all operations together give the real directory, byte for byte."""
        name_changes = [operation for operation in self.operations if operation.changes_name]
        replayed: dict[str, bytes | None] = {}
        for name, file in self.list_paths(name_changes).items():
            content = self.content_after(file, len(self.changes[file]))
            replayed[name] = None if file in self.directories else self.read(content)
        real: dict[str, bytes | None] = {}
        for path in root.rglob("*"):
            if path.name != MARKS_FILE and not _IGNORED.fullmatch(path.name):
                real[str(path.relative_to(root))] = None if path.is_dir() else path.read_bytes()
        if real != replayed:
            wrong = {name for name, _ in real.items() ^ replayed.items()}
            raise RuntimeError(f"the recorder missed an operation on {sorted(wrong)}")

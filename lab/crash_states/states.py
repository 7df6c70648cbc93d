"""Lists the directory trees that a power loss could leave at each moment of a recording.

ext4 and XFS journal changes to names in order, and keep no later file size without them. A tree in which they have
lost some names is therefore a tree of an earlier moment. Only the POSIX-only tier undoes names out of order.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from lab.crash_states.replay import Content, Replay, Tree
from lab.crash_states.trace import Kind, Operation

PAGE = 4096
SECTOR = 512
RECENT_OPERATIONS = 8


class Tier(StrEnum):
    """The file systems on which a state is possible."""

    JOURNALED = "ext4/XFS"
    POSIX = "POSIX only"


@dataclass
class State:
    tree: Tree
    tier: Tier
    damage: str
    moment: str
    """The last operation before the power loss."""
    first_marks: int
    """The number of marks at the first moment at which a power loss can leave this tree."""
    marks: int
    """The number of marks at the last such moment, when the store has promised the most."""


class _Sync(NamedTuple):
    """What a sync in progress covers."""

    changes: int
    names: set[int]


class _Disk:
    """Tracks which operations have been made, and which of them are synced."""

    def __init__(self, replay: Replay) -> None:
        self._replay = replay
        self._written: Counter[int] = Counter()
        self._synced: Counter[int] = Counter()
        self._name_changes: list[Operation] = []
        self._unsynced_names: set[int] = set()
        """Indexes into `_name_changes`."""
        self._syncs_by_thread: dict[int, _Sync] = {}

    def apply(self, operation: Operation) -> None:
        file = operation.file
        if operation.changes_name:
            self._unsynced_names.add(len(self._name_changes))
            self._name_changes.append(operation)
        elif operation.kind == Kind.SYNC:
            names = {index for index in self._unsynced_names if self._name_changes[index].directory == file}
            self._syncs_by_thread[operation.thread] = _Sync(self._written[file], names)
        elif operation.kind == Kind.SYNCED:
            sync = self._syncs_by_thread.pop(operation.thread)
            self._synced[file] = max(self._synced[file], sync.changes)
            self._unsynced_names -= sync.names
        else:
            self._written[file] += 1

    def list_trees(self, damageable: set[int]) -> Iterator[tuple[Tier, str, Tree]]:
        """Yields the trees of this moment, each with its damage. Only `damageable` files are damaged singly."""
        paths = self._replay.list_paths(self._name_changes)
        yield Tier.JOURNALED, "nothing lost", self._tree(paths, self._written)
        yield Tier.JOURNALED, "all unsynced data lost", self._tree(paths, self._synced)
        for path, file in paths.items():
            if file not in damageable or self._synced[file] == self._written[file]:
                continue
            whole = self._replay.content_after(file, self._written[file])
            yield Tier.JOURNALED, f"all unsynced data lost, except in {path}", self._tree(paths, self._synced, whole)
            for damage, content in self._lose_writes(file):
                yield Tier.JOURNALED, f"{path} {damage}", self._tree(paths, self._written, content)
            for tier, damage, content in self._tear_writes(file):
                yield tier, f"{path} {damage}", self._tree(paths, self._written, content)
        if len(self._unsynced_names) > 1:
            yield Tier.POSIX, "undone: all unsynced names", self._undo_names(self._unsynced_names)
        for index in sorted(self._unsynced_names):
            change = self._replay.describe(self._name_changes[index])
            yield Tier.POSIX, f"undone: {change}", self._undo_names({index})

    def _tree(self, paths: dict[str, int], changes: Counter[int], exception: Content | None = None) -> Tree:
        def content_of(file: int) -> Content | None:
            if file in self._replay.directories:
                return None
            if exception is not None and exception.file == file:
                return exception
            return self._replay.content_after(file, changes[file])

        return tuple((path, content_of(file)) for path, file in paths.items())

    def _undo_names(self, undone: set[int]) -> Tree:
        kept = [change for index, change in enumerate(self._name_changes) if index not in undone]
        return self._tree(self._replay.list_paths(kept), self._written)

    def _lose_writes(self, file: int) -> Iterator[tuple[str, Content]]:
        """Yields the file with none, one, half, and all but one of its unsynced changes."""
        synced = self._synced[file]
        written = self._written[file]
        counts = {synced, synced + 1, (synced + written) // 2, written - 1}
        for changes in sorted(counts - {written}):
            content = self._replay.content_after(file, changes)
            if content.size == 0:
                yield "empty", content
            elif changes == synced:
                yield "as last synced", content
            else:
                yield "without its last writes", content

    def _tear_writes(self, file: int) -> Iterator[tuple[Tier, str, Content]]:
        """Yields the file with only some pages or sectors of its unsynced tail."""
        written = self._written[file]
        whole = self._replay.content_after(file, written)
        start = min(self._replay.sizes[file][self._synced[file] : written + 1])
        end = whole.size
        if start == end or self._replay.changes[file][written - 1].kind == Kind.RESIZE:
            return
        yield Tier.JOURNALED, "with zeros for all unsynced bytes", whole._replace(zeros=range(start, end))
        pages = _boundaries(start, end, PAGE)
        sectors = _boundaries(start, end, SECTOR)
        for cut in sorted({*pages[:1], *pages[-1:], *sectors[:1], *sectors[-1:]}):
            # Sizes grow by whole pages, but a disk may write a part of a page.
            tier = Tier.POSIX if cut % PAGE else Tier.JOURNALED
            yield tier, "cut short", whole._replace(size=cut)
            yield Tier.JOURNALED, "with a tail of zeros", whole._replace(zeros=range(cut, end))
        if pages:
            yield Tier.JOURNALED, "with a hole", whole._replace(zeros=range(start, pages[0]))
        if len(pages) > 1:
            yield Tier.JOURNALED, "with a hole", whole._replace(zeros=range(pages[-2], pages[-1]))


def _boundaries(start: int, end: int, unit: int) -> range:
    """Returns the multiples of `unit` strictly between `start` and `end`."""
    first = (start // unit + 1) * unit
    return range(first, end, unit)


def list_states(replay: Replay, earlier_marks: int) -> list[State]:
    """Returns the distinct states over all moments between two operations.

    `earlier_marks` is the number of marks that were made before the recording.
    """
    disk = _Disk(replay)
    states: dict[tuple[Tree, Tier], State] = {}
    last_used: dict[int, int] = {}
    marks = earlier_marks
    moment = ""
    for now, operation in enumerate(replay.operations):
        if replay.is_mark(operation):
            marks += 1
            damageable = set(last_used)
        else:
            disk.apply(operation)
            if operation.kind == Kind.SYNC:  # Nothing is safer until the sync has finished.
                continue
            moment = replay.describe(operation)
            last_used[operation.file] = now
            # A file that is never synced would multiply the states of all moments, so it is damaged at fewer of them.
            damageable = {file for file, used in last_used.items() if now - used < RECENT_OPERATIONS}
        for tier, damage, tree in disk.list_trees(damageable):
            earlier = states.get((tree, tier))
            if earlier is None:
                states[tree, tier] = State(tree, tier, damage, moment, marks, marks)
            elif earlier.marks < marks:
                states[tree, tier] = State(tree, tier, damage, moment, earlier.first_marks, marks)

    def is_redundant(state: State) -> bool:
        journaled = states.get((state.tree, Tier.JOURNALED))
        return state.tier == Tier.POSIX and journaled is not None and journaled.marks >= state.marks

    return [state for state in states.values() if not is_redundant(state)]

"""Writes a file so that a reader, or the disk after a power loss, has either the old content or all of the new.

Every function blocks, and raises OSError.
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, cast

from agi.core.dht import system

DRAFT_PREFIX = ".agi-dht-"
"""Begins the names of files that are still being written."""
_UNSUPPORTED = frozenset({errno.EINVAL, errno.ENOTSUP})


def draft_name() -> str:
    """Returns a temporary file name. It omits the final name, which may already be of maximum length."""
    return f"{DRAFT_PREFIX}{secrets.token_hex(8)}"


@contextlib.contextmanager
def replacing(
    path: Path,
    mode: int,
    *,
    like: os.stat_result | None = None,
    exclusive: bool = False,
    durable: bool = True,
    draft: Path | None = None,
) -> Iterator[BinaryIO]:
    """Opens a temporary file that becomes `path` when the block ends. If the block raises, `path` is unchanged.

    Args:
        like: gives the file this mode and owner. If that is not permitted, the block does not run.
        exclusive: raises FileExistsError instead of replacing a file.
        durable: syncs the file and its directory.
        draft: the temporary file, for a caller that deletes it on a signal.
    """
    draft = draft or path.with_name(draft_name())
    descriptor = system.open_file(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode if like is None else 0o600)
    try:
        with os.fdopen(descriptor, "wb") as file:
            if like is not None:
                system.copy_access(descriptor, like)
            yield file
            file.flush()
            if durable:
                system.sync_file(descriptor)  # Otherwise a power loss could persist the name but not the content.
        if exclusive:
            _create_from(draft, path)
        else:
            system.despite_conflicts(lambda: draft.replace(path))
    finally:
        with contextlib.suppress(OSError):  # It has usually been renamed.
            system.despite_conflicts(draft.unlink)
    if durable:
        with where_directories_sync():
            system.sync_path(path.parent)


@contextlib.contextmanager
def rewriting(path: Path, mode: int, *, draft: Path | None = None) -> Iterator[BinaryIO]:
    """Like `replacing`, for a file that the user manages: it keeps its mode and owner, and a symlink is followed. If
    this user cannot create such a file, the complete content is copied into the old one, which is not atomic."""
    path = Path(os.path.realpath(path))
    old = path.stat() if os.path.lexists(path) else None
    with contextlib.ExitStack() as opened:
        try:
            file = opened.enter_context(replacing(path, mode, like=old, draft=draft))
        except OSError as error:
            if old is None or not (isinstance(error, PermissionError) or error.errno in _UNSUPPORTED):
                raise
            file = opened.enter_context(_overwriting(path))
        yield file


@contextlib.contextmanager
def where_directories_sync() -> Iterator[None]:
    """Ignores that a directory cannot be synced, because it is write-only or its file system has no such call."""
    try:
        yield
    except OSError as error:
        if not (isinstance(error, PermissionError) or error.errno in _UNSUPPORTED):
            raise


@contextlib.contextmanager
def _overwriting(path: Path) -> Iterator[BinaryIO]:
    directory = path.parent if system.may_write(path.parent) else None
    with path.open("r+b") as file, tempfile.TemporaryFile(dir=directory) as draft:
        yield cast(BinaryIO, draft)  # On Windows it is a wrapper.
        draft.seek(0)
        shutil.copyfileobj(draft, file)
        file.truncate()
        file.flush()
        system.sync_file(file.fileno())


def _create_from(draft: Path, path: Path) -> None:
    """Gives a file a name that must not exist yet. With a hard link, a crash cannot leave an empty file there."""
    try:
        os.link(draft, path)
    except FileExistsError:
        raise
    except OSError:  # The file system has no hard links.
        os.close(system.open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
        system.despite_conflicts(lambda: draft.replace(path))

"""Reads and writes key files safely."""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Iterator
from pathlib import Path

from agi.core.dht import system
from agi.core.dht.errors import ConfigError

KEY_BYTES_MAX = 1 << 20


@contextlib.contextmanager
def typed_errors(directory: Path) -> Iterator[None]:
    """Converts file system errors to ConfigError."""
    try:
        yield
    except OSError as error:
        reason = "not a directory" if isinstance(error, FileExistsError) else error.strerror or str(error)
        which = f" ({error.filename})" if error.filename else ""
        raise ConfigError(f"certificate directory {directory}: {reason}{which}") from None


def read_secret(path: Path) -> bytes:
    """Reads a key file. Raises ConfigError if other users can read or modify it, and OSError.

    A file owned by root may be group-readable, because Kubernetes mounts secrets that way.
    """
    with system.despite_conflicts(lambda: open(path, "rb", opener=system.open_file)) as file:
        found = os.fstat(file.fileno())
        if system.HAS_FILE_MODES and _reach(found.st_mode, path) & (0o027 if found.st_uid == 0 else 0o077):
            raise ConfigError(
                f"{path} holds a key, and other users can read it: run `chmod 600 {path}`, or `chmod 700` on its "
                "directory; a container secret needs mode 0400"
            )
        return file.read(KEY_BYTES_MAX)


def _reach(mode: int, path: Path) -> int:
    """Returns the permission bits that effectively apply to a file, given who can enter its directory. A world-readable
    key file, as Docker Compose creates, is safe in a private directory."""
    directory = path.resolve().parent.stat()
    if directory.st_uid not in (0, system.effective_user_id()):
        return mode
    if not directory.st_mode & 0o011:
        return 0
    return mode if directory.st_mode & 0o001 else (mode | mode << 3) & 0o070


def rewrite_file(path: Path, content: bytes, mode: int) -> None:
    """Like `write_file`, for a file that the user manages: it keeps its mode and owner, and a symlink is followed. If
    this user cannot give a new file that owner, the old file is overwritten in place."""
    existing = path.stat() if path.exists() else None
    try:
        write_file(Path(os.path.realpath(path)), content, mode, like=existing)
    except PermissionError:
        if existing is None:
            raise
        with path.open("r+b") as file:
            file.write(content)
            file.truncate()
            file.flush()
            system.sync_file(file.fileno())


def write_file(
    path: Path, content: bytes, mode: int, *, lasting: bool = True, like: os.stat_result | None = None
) -> None:
    """Replaces a file atomically. With `lasting`, the content is synced to survive a power loss. With `like`, it gets
    that file's mode and owner. Raises OSError."""
    fresh = path.with_name(f".{secrets.token_hex(8)}")
    descriptor = system.open_file(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with os.fdopen(descriptor, "wb") as file:
            if like is not None:
                system.copy_access(descriptor, like)
            file.write(content)
            file.flush()
            if lasting:
                system.sync_file(file.fileno())
        system.despite_conflicts(lambda: fresh.replace(path))
    except BaseException:
        fresh.unlink(missing_ok=True)
        raise

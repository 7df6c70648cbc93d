"""Lets every user who may write a data directory use its files, whichever of them started the node."""

from __future__ import annotations

import contextlib
import os
import stat
from functools import partial
from pathlib import Path

from agi.core.dht import system


def node_umask(folder: str, umask: int) -> int:
    """Returns the starter's umask, relaxed for the users who may write the directory. Raises OSError."""
    directory = Path(folder).stat()
    if system.effective_user_id() == 0 != directory.st_uid:
        umask &= 0o022  # If the node crashes, the owner must still be able to read root's newest files.
    return umask & ~_shared_bits(directory)


def _shared_bits(directory: os.stat_result) -> int:
    """Returns the permissions of the owner, and of the group if it may write. A sticky directory is not shared."""
    return 0o770 if directory.st_mode & (stat.S_IWGRP | stat.S_ISVTX) == stat.S_IWGRP else 0o700


def share(folder: str, name: str) -> None:
    """Makes a file of this user's accessible to the directory's owner and writing group, as far as it may."""
    with contextlib.suppress(OSError):  # Some file systems have no permissions. Other users then get an error.
        system.change_access(Path(folder, name), partial(_shared_access, Path(folder).stat()))


def _shared_access(directory: os.stat_result, file: os.stat_result) -> tuple[int, int, int] | None:
    """Returns the mode, owner and group that a file in the directory should have."""
    if file.st_uid != system.effective_user_id() or file.st_nlink != 1:
        return None  # A link may lead out of the directory.
    bits = _shared_bits(directory) & 0o660
    owner = directory.st_uid if system.effective_user_id() == 0 else file.st_uid
    group = directory.st_gid if bits & stat.S_IWGRP or owner != file.st_uid else file.st_gid
    return stat.S_IMODE(file.st_mode) | bits, owner, group

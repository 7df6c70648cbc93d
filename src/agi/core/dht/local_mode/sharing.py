"""Lets every user who may write a data directory use its files, whichever of them started the node."""

from __future__ import annotations

import contextlib
from pathlib import Path

from agi.core.dht import system
from agi.core.dht.storage import files, retire


def node_umask(folder: str, umask: int) -> int:
    """Returns the starter's umask, adjusted so that exactly the directory's writers may write the node's files.
    That includes its socket, which admits every user who may write it. Raises OSError."""
    directory = Path(folder).stat()
    umask |= 0o022 & ~directory.st_mode
    if system.effective_user_id() == 0 != directory.st_uid:
        umask &= 0o022  # If the node crashes, the owner must still be able to read root's newest files.
    return umask & ~files.shared_permission_bits(directory)


def share(directory: str, name: str) -> None:
    """Makes a file of this user's accessible to the directory's owner and writing group, as far as it may."""
    files.share(Path(directory), Path(directory, name))


def share_store_files(directory: str) -> None:
    """Makes the store's files accessible to the directory's owner and group. Leaves the user's other files alone."""
    with contextlib.suppress(OSError):
        for path in Path(directory).iterdir():
            if retire.is_own(path.name):
                share(directory, path.name)

"""Overcomes the caches of an NFS client."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path


def refresh_directory(directory: str | Path) -> None:
    """Makes this host see the names that other hosts have created, replaced or deleted in a directory.

    An NFS client remembers for up to a minute that a name is absent, or which file it has. Neither a lock nor opening
    that name checks with the server, but opening the directory does.
    """
    path = Path(directory)
    with contextlib.suppress(OSError):  # The caller's next step reports it.
        try:
            os.scandir(path).close()
        except FileNotFoundError:  # The directory's own absence may be cached too.
            if path.parent != path:
                refresh_directory(path.parent)
                os.scandir(path).close()

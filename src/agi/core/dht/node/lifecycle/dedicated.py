"""Process-wide settings for a node that runs in its own process, rather than embedded in an application."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from agi.core.dht import system
from agi.core.dht.errors import FolderUnusable
from agi.core.dht.local_mode.sharing import node_umask
from agi.core.dht.storage.files import excess_permission_bits
from agi.core.dht.storage.pinned import pin, unpin


class DedicatedProcess:
    """Sets the working directory and the umask while a store is open, as the background node of local mode does."""

    def __init__(self) -> None:
        self._umask = os.umask(0o077)
        os.umask(self._umask)

    def enter(self, directory: str) -> None:
        with contextlib.suppress(OSError, FolderUnusable):  # Opening the store reports it.
            excess = excess_permission_bits(Path(directory).stat().st_mode)  # The directory could not be closed.
            os.umask(node_umask(directory, self._umask | excess))
            if system.DELETES_OPEN_FILES:  # Otherwise the directory of an open store cannot be moved.
                pin(Path(directory))

    def leave(self) -> None:
        """Restores the umask and the working directory. The store must already be closed."""
        os.umask(self._umask)
        unpin()

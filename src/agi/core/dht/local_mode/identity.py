"""Tells a local-mode store from another one at the same path."""

from __future__ import annotations

from pathlib import Path

from agi.core.dht.local_mode.address import SCHEME
from agi.core.dht.storage.directory_kinds import is_launch, launched_nodes


def store_identity(address: str) -> str:
    """Returns a string that identifies the local-mode store at this address, also to other processes. It changes if the
    store is replaced, even by a copy, and is empty for the address of a node."""
    if not address.startswith(SCHEME):
        return ""
    directory = Path(address.removeprefix(SCHEME))
    if is_launch(directory):
        directory = launched_nodes(directory)[0]
    parts = ["store"]
    try:
        parts.append(str((directory / "LOCK").stat().st_ino))  # Hosts that share a file system differ in st_dev.
        parts.append((directory / "IDENTITY").read_text(errors="replace"))  # A new store may reuse the inode.
    except OSError as error:
        if error.errno is None:  # A signal handler has raised it.
            raise
    return " ".join(parts)

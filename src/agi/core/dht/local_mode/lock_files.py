"""The small files in a data directory through which local-mode clients and nodes coordinate.

Unlike signals, they work across containers and, except for the socket, across hosts that share a file system.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import socket
import threading
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from agi.core.dht import system
from agi.core.dht.local_mode.sharing import share
from agi.core.dht.runtime.nfs import refresh_directory
from agi.core.dht.storage.dir_lock import is_locked
from agi.core.dht.storage.files import is_database_file, is_system_file

SOCKET = "dht.sock"
LOCK = "dht.lock"
"""Locked by the process that is starting or replacing the directory's node, and by the node while it closes."""
HOLDER = "dht.open"
"""Records the process and host that have the directory open and, for `agi-dht serve`, the address and disk id."""
WANTED = "dht.wanted"
"""Created by `agi-dht serve` to request a takeover. The local-mode node then exits."""
LOG = "dht.log"
OURS = "dht."
RELEASE = "release"
"""The query with which a client announces that it is closing. The reply is whether the node closes the directory."""
START_S = 30.0
CLOSE_S = 60.0
"""How long a client waits for a node to start, by default, and to close the directory."""
POLL_INTERVAL_S = 0.02

_held: dict[tuple[int, int, str], object] = {}
"""The locks that threads of this process hold, by directory and name, because POSIX locks only exclude processes."""
system.at_fork(after_in_child=_held.clear)
pause = threading.Event().wait


def listener(directory: str) -> int | None:
    """Returns the pid listening on the directory's socket, 0 if that pid is not visible, or None without a listener."""
    return system.process_at(str(Path(directory, SOCKET)))


def holder_of(directory: str) -> dict[str, Any]:
    """Returns the `pid`, `host` and, if any, `address` and `disk_id` that the directory's last node recorded."""
    refresh_directory(directory)
    try:
        return dict(json.loads(Path(directory, HOLDER).read_text()))
    except (OSError, ValueError, TypeError):
        return {}


def record_holder(directory: str, **node: str) -> None:
    """Records that this process has the directory open, with the `address` and `disk_id` of its node, if any."""
    path = Path(directory, HOLDER)
    with contextlib.suppress(OSError):  # Best effort: it only helps diagnostics and clients on other hosts.
        path.unlink(missing_ok=True)  # The file may belong to another user.
        path.write_text(json.dumps({**_this_process(), **node}))


def clear_holder(directory: str) -> None:
    """Removes the holder file, unless another process has rewritten it."""
    if _this_process().items() <= holder_of(directory).items():
        with contextlib.suppress(OSError):
            Path(directory, HOLDER).unlink()


def _this_process() -> dict[str, object]:
    return {"pid": os.getpid(), "host": socket.gethostname()}


def is_store_file(name: str) -> bool:
    return name.startswith(OURS) or is_database_file(name)


def other_file(names: Collection[str]) -> str:
    """Returns the first file name that does not belong to a store, or an empty string.

    A first start that is in progress or was interrupted has created some of the database's files, but not CURRENT.
    """
    if "CURRENT" in names:
        return ""
    begun = any(name.startswith(OURS) for name in names)
    ours = (name for name in names if name.startswith(".") or is_system_file(name) or (begun and is_store_file(name)))
    return min({*names} - {*ours}, default="")


def is_read_only(directory: str) -> bool:
    """Whether the directory contains a store that this process may read, but neither write nor reach a node of."""
    database_lock = Path(directory, "LOCK")
    writable = system.may_write(directory)
    if writable and (system.may_write(database_lock) or not os.access(database_lock, os.F_OK)):
        return False
    if not os.access(Path(directory, "CURRENT"), os.R_OK) or listener(directory) is not None:
        return False
    # A node that is starting may be about to share its files, and one with an address can be reached there.
    # A reader cannot damage the store, so it does not wait for another host's lease.
    return not ((writable or "address" in holder_of(directory)) and is_locked(Path(directory)))


@contextlib.contextmanager
def starting(folder: str, timeout_s: float, lock: str = LOCK) -> Iterator[bool]:
    """Holds the lock for starting, replacing or closing a directory's node. Yields False on timeout. Raises OSError.

    It is a POSIX record lock, so it works over NFS, is not inherited by a fork, and is released if the process is
    killed.
    """
    until = time.monotonic() + timeout_s
    directory = Path(folder).stat()
    me = object()
    key = (directory.st_dev, directory.st_ino, lock)
    file = None
    try:
        while True:
            if _held.setdefault(key, me) is me:
                file = _try_lock(folder, lock)
            if file is not None or time.monotonic() >= until:
                break
            pause(POLL_INTERVAL_S)
        yield file is not None
    finally:
        if file is not None:
            os.close(file)
        if _held.get(key) is me:
            del _held[key]


def _try_lock(directory: str, name: str) -> int | None:
    path = Path(directory, name)
    try:
        file = os.open(path, os.O_RDWR | os.O_CREAT | system.O_PLAIN, 0o600)
    except PermissionError:
        pause(POLL_INTERVAL_S)  # Another user may have just created it, and be about to share it.
        file = os.open(path, os.O_RDWR | os.O_CREAT | system.O_PLAIN, 0o600)
    share(directory, name)
    try:
        system.lock_for_process(file)
        refresh_directory(directory)  # The previous holder may have been on another host.
        if path.exists() and os.path.samestat(os.fstat(file), path.stat()):
            return file  # Otherwise the previous holder unlinked it after a failed start.
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EAGAIN, errno.ENOENT):
            os.close(file)
            raise
    os.close(file)
    return None

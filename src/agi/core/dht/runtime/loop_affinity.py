"""Errors for using a client outside the event loop or process in which it was connected."""

from __future__ import annotations

import contextlib
import os
from asyncio import AbstractEventLoop
from typing import NoReturn, Protocol
from weakref import WeakSet

from agi.core.dht import system
from agi.core.dht.errors import ClientClosed, DHTError, InvalidRequest

FORKED = "the client cannot be used after a fork: create one in this process"

LOCK_STAYS = (
    "a lock cannot be copied or sent to another process: send its `fence`, which others can use for fenced writes"
)


class Connected(Protocol):
    """The interface through which a connected client is notified that its process has forked."""

    def after_fork(self) -> None:
        """Called in a forked process, where the inherited client is unusable."""


connected: WeakSet[Connected] = WeakSet()
_local_sockets: dict[int, os.stat_result] = {}
"""The identity of the socket that each descriptor had when it connected to a local node. It may have closed since."""


def close_in_forks(descriptor: int) -> None:
    """Registers a socket that forked children must not keep open. A daemonized child would otherwise keep its parent's
    connection alive, and a local-mode node would never close its directory."""
    with contextlib.suppress(OSError):  # A Windows handle is no descriptor, and Windows does not fork.
        _local_sockets[descriptor] = os.fstat(descriptor)


def _mark_forked() -> None:
    for client in list(connected):
        client.after_fork()
    while _local_sockets:
        descriptor, known = _local_sockets.popitem()
        with contextlib.suppress(OSError):
            if os.path.samestat(known, os.fstat(descriptor)):
                null = os.open(os.devnull, os.O_RDWR)  # The number stays taken, since the socket's object may close it.
                os.dup2(null, descriptor, inheritable=False)
                os.close(null)


system.at_fork(after_in_child=_mark_forked)


def wrong_loop_error(loop: AbstractEventLoop, *, forked: bool) -> DHTError:
    """Returns the error for using a client outside `loop`, in which it was connected."""
    if forked:
        return ClientClosed(FORKED)
    if loop.is_running():
        return InvalidRequest(
            "the client belongs to another event loop and thread: create one in each loop, or share a SyncDHTClient"
        )
    return ClientClosed(
        "the event loop in which the client was connected is no longer running: connect a client in each asyncio.run"
    )


class Unsendable:
    """Base class of objects that own connections of this process, and so cannot be pickled or copied."""

    _instead = "a client cannot be copied or sent to another process: create and connect one there"

    def __reduce__(self) -> NoReturn:
        raise InvalidRequest(self._instead)

"""Lets a node process that has closed its directory reopen it, which saves starting Python and importing the node.

While on standby, the process has no file of the directory open and listens on a socket outside it. That socket may have
no permissions, so both ends check that the peer is the same user.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

import xxhash

from agi.core.dht import system

STANDBY_S = 2.0


def standby_name(directory: str, program: Iterable[str]) -> str:
    """Returns the standby socket's name. Clients share it only if their directory, program, user and mounts match."""
    context = [directory, *program, *system.process_context()]
    return f"agi-dht-{xxhash.xxh3_128_hexdigest(ascii(context).encode())}"


def listen(name: str) -> system.NamedSocket | None:
    """Returns the standby socket, or None if it cannot be bound."""
    try:
        return system.listen_by_name(name)
    except OSError:
        return None


def wait(listener: system.NamedSocket) -> int | None:
    """Waits up to STANDBY_S for a client, and closes the listener. Returns the descriptor on which to report to it."""
    with listener, contextlib.suppress(OSError):
        listener.settimeout(STANDBY_S)
        with listener.accept()[0] as client:
            return client.detach() if system.is_own_user(client) else None
    return None


def wake(name: str) -> int | None:
    """Asks a process on standby to reopen its directory. Returns the descriptor of its report, or None without one."""
    with contextlib.suppress(OSError), system.connect_by_name(name) as node:
        return node.detach() if system.is_own_user(node) else None
    return None

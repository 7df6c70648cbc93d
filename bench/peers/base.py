"""Defines a peer: facts about it, and a context in which its servers run and a client is connected.

A peer offers only the features of its client's documentation. A missing feature is None in its `Calls`, and
`Facts.lacks` has the reason.
"""

from __future__ import annotations

import importlib.util
import os
import shutil
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

CALLERS_MAX = 256
"""Pools of connections have room for this many callers."""
CALL_TIMEOUT_S = 15.0
"""For clients that take their own timeout. Each cell has another one."""
SERVER_FOLDERS = ("/usr/sbin", "/sbin")
"""Debian installs some servers here, and these directories may not be on a user's PATH."""


class PeerFailed(Exception):
    """A peer's servers did not start or did not work. The text says which one and why."""


@dataclass(frozen=True, slots=True)
class Facts:
    """The context that a reader needs to interpret a peer's results."""

    name: str
    """The name in `--peers` and in the results."""
    title: str
    guarantee: str
    durability: str
    against: str
    """Our variant with the closest guarantees: ours-memory, ours-interval or ours-group."""
    replicated: bool = True
    """Whether it keeps several copies. Only such a peer can be named as the fastest."""
    modules: tuple[str, ...] = ()
    """Modules that must be importable."""
    distributions: tuple[str, ...] = ()
    """The distributions of the client, for its version."""
    programs: tuple[str, ...] = ()
    """Programs that the machine must have. The Debian packages in `packages` contain them."""
    packages: tuple[str, ...] = ()
    value_bytes_max: int = 1 << 20
    lacks: Mapping[str, str] = field(default_factory=dict)
    """Maps each missing workload to the reason."""
    note: str = ""


@dataclass(frozen=True, slots=True)
class Calls:
    """The calls of a connected client. Each raises its client's own errors."""

    get: Callable[[str], Awaitable[bytes | None]]
    put: Callable[[str, bytes], Awaitable[object]] | None = None
    get_many: Callable[[list[str]], Awaitable[list[bytes | None]]] | None = None
    put_many: Callable[[dict[str, bytes]], Awaitable[object]] | None = None
    swap_begin: Callable[[str, bytes], Awaitable[Any]] | None = None
    """Creates a key. Returns the state that the next `swap` of it expects."""
    swap: Callable[[str, Any, bytes], Awaitable[Any]] | None = None
    """Compare-and-set. Stores the value if the key has the expected state, and returns the next expected state. Raises
    otherwise."""
    lock: Callable[[str], Awaitable[object]] | None = None
    """Acquires a lock that is free, and releases it."""
    scan: Callable[[str], Awaitable[list[bytes]]] | None = None
    """Returns the values of all keys under a prefix."""


Connect = Callable[[], AbstractAsyncContextManager[Calls]]


@dataclass(frozen=True, slots=True)
class Running:
    """A peer whose servers run."""

    calls: Calls
    pids: tuple[int, ...]
    """The pids of its servers, without their children."""
    connect: Connect | None = None
    """Connects a further client. It can be sent to another process."""


class Peer(Protocol):
    """One system with one stated guarantee and durability."""

    @property
    def facts(self) -> Facts: ...

    def running(self, directory: Path) -> AbstractAsyncContextManager[Running]:
        """Starts servers in an empty directory and connects a client. Raises PeerFailed, or the client's errors."""


def program(name: str) -> str | None:
    """Returns the path of an executable, even if only root's PATH has it."""
    return shutil.which(name) or shutil.which(name, path=os.pathsep.join(SERVER_FOLDERS))


def missing(facts: Facts) -> str:
    """Returns why a peer cannot run here, or an empty string."""
    absent = [name for name in facts.programs if program(name) is None and not Path(name).exists()]
    if absent:
        return f"{', '.join(absent)} not found (Debian: {' '.join(facts.packages)})"
    absent = [name for name in facts.modules if not importable(name)]
    if absent:
        return f"Python module {', '.join(absent)} not installed (PyPI: {' '.join(facts.distributions)})"
    return ""


def importable(module: str) -> bool:
    """Whether a module is installed, without importing it."""
    try:
        return importlib.util.find_spec(module) is not None
    except ModuleNotFoundError:  # The package of the module is missing.
        return False

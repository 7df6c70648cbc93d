"""The services that macOS and Windows provide in the same way. system/linux.py documents them."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import asyncio

LINUX_ONLY: Mapping[str, str] = dict.fromkeys(
    ("agi-dht launch", "dht.node.numa", "dht.redis.allow_users", "dht.shared.prefixes", "the UCX transport"), "Linux"
)
NAMES_TCP_USERS = False
_LOOPBACK = "127.0.0.1"


def boot_id() -> str:
    return socket.gethostname()


def boottime_origin() -> str:
    return socket.gethostname()  # A reboot only sets the clock back.


def allowed_cpus() -> set[int]:
    return set(range(os.cpu_count() or 1))


def set_cpus(cpus: Collection[int]) -> None:
    """Threads are not pinned here."""


def address_space_limit() -> int | None:
    return None


def set_thread_stacks(size: int) -> None:
    """Only a limited address space calls for it."""


def tune_malloc(options: Mapping[int, int]) -> None:
    """There is no glibc here."""


def allocate(file: int, offset: int, length: int) -> None:
    os.ftruncate(file, offset + length)


def lock_scope(directory: Path) -> str:
    return boot_id()


def scratch_parent() -> str | None:
    return None


@contextlib.contextmanager
def secret_as_file(content: bytes) -> Iterator[str]:
    """The file is on disk for a moment, in a private directory."""
    import tempfile

    with tempfile.TemporaryDirectory(prefix="agi-dht-") as directory:
        path = Path(directory, "key")
        path.write_bytes(content)
        yield str(path)


def interface_addresses() -> list[tuple[str, str]]:
    """`agi-dht launch` needs Linux anyway, and certificates get the addresses of the host's name."""
    return []


def reserve_port() -> tuple[int, socket.socket]:
    sock = _loopback_socket()
    return sock.getsockname()[1], sock


def hand_over_port(sock: socket.socket) -> None:
    """Ends the reservation, because a second socket on the port could get the node's connections."""
    sock.close()


def moved_bytes(sock: socket.socket | None) -> int:
    return 0


def add_inner_port(add_port: Callable[[str], int]) -> str:
    return str(add_port(f"{_LOOPBACK}:0"))


@contextlib.contextmanager
def private_inner_port(add_port: Callable[[str], int]) -> Iterator[str]:
    yield ""


def client_user_id(sock: socket.socket) -> int | None:
    return None


def server_user_id(sock: socket.socket) -> int | None:
    return None


def user_id_of(name: str) -> int | None:
    return None


def inner_socket() -> tuple[socket.socket, str]:
    sock = _loopback_socket()
    return sock, f"{_LOOPBACK}:{sock.getsockname()[1]}"


async def connect_inner(
    loop: asyncio.AbstractEventLoop, protocol: Callable[[], asyncio.Protocol], sock: socket.socket, address: str
) -> None:
    await loop.sock_connect(sock, (_LOOPBACK, int(address)))
    await loop.create_connection(protocol, sock=sock)


def _loopback_socket() -> socket.socket:
    with contextlib.ExitStack() as on_error:
        sock = on_error.enter_context(socket.socket(proto=socket.IPPROTO_TCP))  # asyncio then sets TCP_NODELAY.
        sock.setblocking(False)
        sock.bind((_LOOPBACK, 0))
        on_error.pop_all()
    return sock

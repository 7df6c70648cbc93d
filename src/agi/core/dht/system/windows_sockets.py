"""The socket services on Windows. system/posix.py and system/linux.py document them.

Python has no Unix sockets here, and named pipes work with only one of its two event loops. A local socket is therefore
a loopback port, and its path is a private file with that port and two secrets. The client sends the first, and the node
answers with the second. So only users who can read the file reach the node, and a program that has taken over a dead
node's port receives no data.
"""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import contextlib
import errno
import os
import select
import socket
import struct
import time
import weakref
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Self

from agi.core.dht.system import windows_api as api
from agi.core.dht.system.windows_files import despite_conflicts, is_locked, open_file

if TYPE_CHECKING:
    import asyncio

HAS_UNIX_SOCKETS = False
SYSTEM_PORTS: Mapping[int, str] = {}
SOCKET_PATH_BYTES_MAX = 32_000
READABLE = 1
_POLL_S = 0.002


class _SelectPoll:
    def __init__(self) -> None:
        self._files: set[int] = set()

    def register(self, file: int, events: int) -> None:
        self._files.add(file)

    def unregister(self, file: int) -> None:
        self._files.remove(file)

    def poll(self, wait_ms: int) -> list[tuple[int, int]]:
        if not self._files:  # `select` refuses to wait for nothing.
            time.sleep(wait_ms / 1000)  # noqa: TID251  # The caller asks to block.
            return []
        return [(file, READABLE) for file in select.select(self._files, [], [], wait_ms / 1000)[0]]


Poll = _SelectPoll


def can_poll() -> bool:
    return True


def new_poll() -> _SelectPoll:
    return _SelectPoll()


def allow_rebinding(sock: socket.socket, *, reserved: bool) -> None:
    """A closed port is free at once. SO_REUSEADDR would let a second node take the port of a running one."""


async def accept(loop: asyncio.AbstractEventLoop, sock: socket.socket) -> tuple[socket.socket, object]:
    return await loop.sock_accept(sock)


async def peek(
    loop: asyncio.AbstractEventLoop, sock: socket.socket, least: int, most: int, pause_s: Callable[[], float]
) -> bytes:
    """It polls, because the proactor loop cannot wait for a socket without reading it."""
    import asyncio

    sock.setblocking(False)
    while True:
        ended = has_ended(sock)
        with contextlib.suppress(BlockingIOError):
            start = sock.recv(most, socket.MSG_PEEK)
            if ended or not start or len(start) >= least:
                return start
        await asyncio.sleep(pause_s())


def has_ended(sock: socket.socket) -> bool:
    return api.is_hung_up(sock.fileno())


# --- local sockets

_GREETING_S = 5.0
_GREETINGS_MAX = 256
"""How long a connection has to present its secret, and how many may be doing so. Beyond that, the oldest is closed."""
_SECRET_BYTES = 16
_ENDPOINT = struct.Struct(f"<IH{_SECRET_BYTES}s{_SECRET_BYTES}s")
_local: weakref.WeakValueDictionary[int, _LocalConnection] = weakref.WeakValueDictionary()
"""The connections of local sockets by number, because a transport reveals only a wrapper of its socket."""


class _Endpoint(NamedTuple):
    """The content of a local socket's file."""

    pid: int
    port: int
    client_secret: bytes
    node_secret: bytes


class _LocalConnection(socket.socket):
    own_user = True

    def shutdown(self, how: int) -> None:
        with contextlib.suppress(OSError):  # After a reset, the proactor loop would log the error and leak the socket.
            super().shutdown(how)


class _LocalListener(socket.socket):
    """A listening socket. Its file is open as long as it is, which distinguishes that from a killed process's file."""

    file: int | None = None
    endpoint: _Endpoint

    def close(self) -> None:
        file = self.file
        self.file = None
        if file is not None:  # First, so that the file never leads to a port that another program could take.
            os.close(file)
        super().close()


def _local_connection(sock: socket.socket | None) -> _LocalConnection | None:
    found = None if sock is None else _local.get(sock.fileno())
    return found if found is not None and found.fileno() >= 0 else None  # A closed socket's number is reused.


def is_local_socket(path: Path) -> bool:
    return path.is_file()


def is_local(transport: asyncio.BaseTransport) -> bool:
    return _local_connection(transport.get_extra_info("socket")) is not None


def is_own_user(sock: socket.socket | NamedSocket) -> bool:
    connection = sock if isinstance(sock, NamedSocket) else _local_connection(sock)
    return connection is not None and connection.own_user


@contextlib.contextmanager
def short_path(path: str) -> Iterator[str]:
    yield path


def bind_local(path: Path) -> socket.socket:
    if process_at(str(path)) is not None:
        raise OSError(errno.EADDRINUSE, "another process listens there")
    if path.exists() and path.stat().st_size not in (0, _ENDPOINT.size):
        raise FileExistsError(errno.EEXIST, "another file has that name")

    def create() -> int:
        path.unlink(missing_ok=True)  # An existing file would keep its access list, and those who have it open.
        return api.create_file(path, api.GENERIC_WRITE, api.SHARE_READ, api.CREATE_NEW, private=True)

    with contextlib.ExitStack() as on_error:
        sock = on_error.enter_context(_LocalListener())
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)
        sock.bind(("127.0.0.1", 0))
        sock.listen(socket.SOMAXCONN)
        sock.setblocking(False)
        port = sock.getsockname()[1]
        sock.endpoint = _Endpoint(os.getpid(), port, os.urandom(_SECRET_BYTES), os.urandom(_SECRET_BYTES))
        sock.file = despite_conflicts(create)
        os.write(sock.file, _ENDPOINT.pack(*sock.endpoint))
        on_error.pop_all()
    return sock


def _read_endpoint(path: str) -> tuple[_Endpoint, bool]:
    """Returns where a live process listens, and whether it belongs to this user. Raises OSError."""
    if is_locked(Path(path)):
        file = open_file(path, os.O_RDONLY)
        try:
            content = os.read(file, _ENDPOINT.size + 1)
            if len(content) == _ENDPOINT.size:
                return _Endpoint(*_ENDPOINT.unpack(content)), api.is_own(file)
        finally:
            os.close(file)
    raise ConnectionRefusedError(errno.ECONNREFUSED, "no process listens there")


def process_at(path: str) -> int | None:
    """It does not connect, because Windows takes seconds to report a closed port."""
    try:
        return _read_endpoint(path)[0].pid
    except OSError:
        return None


async def _expect(loop: asyncio.AbstractEventLoop, sock: _LocalConnection, secret: bytes) -> None:
    """Registers the connection as local if the peer sends the secret. Raises OSError otherwise."""
    import hmac

    received = b""
    while len(received) < len(secret):
        part = await loop.sock_recv(sock, len(secret) - len(received))
        if not part:
            break
        received += part
    if not hmac.compare_digest(received, secret):
        raise ConnectionRefusedError(errno.ECONNREFUSED, "the peer did not present the socket's secret")
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    _local[sock.fileno()] = sock


async def serve_local(
    loop: asyncio.AbstractEventLoop, protocol: Callable[[], asyncio.Protocol], sock: socket.socket
) -> Callable[[], object]:
    import asyncio

    assert isinstance(sock, _LocalListener)
    greetings: dict[asyncio.Task[None], _LocalConnection] = {}

    async def greet(connection: _LocalConnection) -> None:
        with contextlib.suppress(OSError):  # Includes the TimeoutError for a silent peer.
            async with asyncio.timeout(_GREETING_S):
                await _expect(loop, connection, sock.endpoint.client_secret)
                await loop.sock_sendall(connection, sock.endpoint.node_secret)
            greetings.pop(asyncio.current_task(), None)  # type: ignore[arg-type]  # This is a task.
            await loop.connect_accepted_socket(protocol, connection)

    def close_unless_admitted(task: asyncio.Task[None]) -> None:
        if (connection := greetings.pop(task, None)) is not None:
            connection.close()

    async def accept() -> None:
        while True:
            try:
                accepted, _ = await loop.sock_accept(sock)
            except OSError:  # The peer has already reset the connection.
                await asyncio.sleep(_POLL_S)
                continue
            connection = _LocalConnection(fileno=accepted.detach())
            connection.setblocking(False)
            task = loop.create_task(greet(connection), name="greeting on a local socket")
            greetings[task] = connection
            task.add_done_callback(close_unless_admitted)
            if len(greetings) > _GREETINGS_MAX:
                oldest = next(iter(greetings))
                oldest.cancel()
                await asyncio.wait([oldest])

    def stop() -> None:
        for task in (accepting, *greetings):
            task.cancel()
        if isinstance(loop, asyncio.SelectorEventLoop) and sock.fileno() >= 0:
            loop.remove_reader(sock.fileno())  # Its `select` would keep failing with a closed socket.
        sock.close()

    accepting = loop.create_task(accept(), name="accept on a local socket")
    return stop


async def connect_local(loop: asyncio.AbstractEventLoop, path: str) -> socket.socket:
    endpoint, own_user = _read_endpoint(path)
    with contextlib.ExitStack() as on_error:
        sock = on_error.enter_context(_LocalConnection())
        sock.own_user = own_user
        sock.setblocking(False)
        await loop.sock_connect(sock, ("127.0.0.1", endpoint.port))
        await loop.sock_sendall(sock, endpoint.client_secret)
        await _expect(loop, sock, endpoint.node_secret)
        on_error.pop_all()
    return sock


async def open_local(loop: asyncio.AbstractEventLoop, protocol: Callable[[], asyncio.Protocol], path: str) -> None:
    await loop.create_connection(protocol, sock=await connect_local(loop, path))


# --- named sockets


class NamedSocket:
    """One end of a private named pipe, with the few methods of a socket that its users need. Unlike a socket, a pipe
    has a descriptor that `os.write` and `read_report` accept."""

    def __init__(self, file: int, *, own_user: bool = True) -> None:
        self._file = file
        self._timeout_s = 0.0
        self.own_user = own_user

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._file >= 0:
            os.close(self.detach())

    def detach(self) -> int:
        file = self._file
        self._file = -1
        return file

    def settimeout(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s

    def accept(self) -> tuple[NamedSocket, None]:
        until = time.monotonic() + self._timeout_s
        while not api.has_reader(self._file):
            if time.monotonic() >= until:
                raise TimeoutError
            time.sleep(_POLL_S)  # noqa: TID251  # The caller asks to block.
        return NamedSocket(self.detach()), None


def listen_by_name(name: str) -> NamedSocket:
    return NamedSocket(api.create_pipe(name))


def connect_by_name(name: str) -> NamedSocket:
    anonymous = 0x100000  # Another user may have created the pipe, and must not be able to impersonate this one.
    file = api.create_file(api.pipe_path(name), api.GENERIC_READ, 0, api.OPEN_EXISTING, anonymous)
    return NamedSocket(file, own_user=api.is_own(file))

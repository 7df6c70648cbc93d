"""The services on macOS. system/linux.py documents them."""

from __future__ import annotations

import sys

assert sys.platform != "linux"
assert sys.platform != "win32"

import contextlib
import errno
import fcntl
import os
import resource
import select
import socket
import stat
import struct
import time
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from agi.core.dht.system.portable import *
from agi.core.dht.system.posix import *

if TYPE_CHECKING:
    import asyncio
    import ctypes

NAME = "macOS"
UNSUPPORTED = LINUX_ONLY

# This clock keeps running while a Mac sleeps, unlike that of `time.monotonic`.
boottime = partial(time.clock_gettime, time.CLOCK_MONOTONIC)
boottime_ns = partial(time.clock_gettime_ns, time.CLOCK_MONOTONIC)

# --- processes

_DAEMONIZED = "AGI_DHT_DAEMONIZED"
_P_PID = 1
_WNOHANG = 1
_WSTOPPED = 8
_SIGINFO = struct.Struct("12xi4xi80x")
"""The pid and the status in a `siginfo_t`."""
_PROC_PIDTASKINFO = 4
_TASK_INFO = struct.Struct("8xQ68xi8x")
"""The resident bytes and the number of threads in a `struct proc_taskinfo`."""


@cache
def _libc() -> ctypes.CDLL:
    import ctypes

    return ctypes.CDLL("/usr/lib/libSystem.B.dylib", use_errno=True)


def daemonize() -> None:
    """Starts Python again after the fork, because Apple's frameworks may abort in a process that has only forked."""
    if os.environ.pop(_DAEMONIZED, None) is None:
        if os.fork():
            os._exit(0)
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], {**os.environ, _DAEMONIZED: "1"})


def process_context() -> list[object]:
    return [os.geteuid(), os.getegid(), sorted(os.getgroups())]


def stop_signal(child: int) -> int | None:
    """Calls the C library, because Python has `os.waitid` here only from 3.13 on."""
    import ctypes

    info = ctypes.create_string_buffer(_SIGINFO.size)
    if _libc().waitid(_P_PID, child, info, _WSTOPPED | _WNOHANG):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    pid, status = _SIGINFO.unpack(info.raw)
    return int(status) if pid else None


def signal_group(group: int, number: int) -> None:
    try:
        os.killpg(group, number)
    except PermissionError:  # A group of zombies gives the same error as one of another user.
        if has_only_zombies(group):
            raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH)) from None
        raise


def has_only_zombies(group: int) -> bool:
    import subprocess

    listed = subprocess.run(["/bin/ps", "-A", "-o", "pgid=", "-o", "stat="], capture_output=True, check=False)
    rows = [line.split() for line in listed.stdout.splitlines()]
    return bool(rows) and all(state.startswith(b"Z") for its_group, state in rows if int(its_group) == group)


def _task_info() -> tuple[int, ...]:
    """Returns the resident bytes and the number of threads, or zeros if a sandbox hides them."""
    import ctypes

    info = ctypes.create_string_buffer(_TASK_INFO.size)
    _libc().proc_pidinfo(os.getpid(), _PROC_PIDTASKINFO, ctypes.c_uint64(0), info, _TASK_INFO.size)
    return _TASK_INFO.unpack(info.raw)


def watch_threads(prefix: str) -> Callable[[], bool] | None:
    """Counts all threads, because RocksDB names its own only on Linux."""
    before = _task_info()[1]
    return lambda: _task_info()[1] > before


def resident_bytes() -> tuple[int, int]:
    return _task_info()[0] or resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, 0


def confine(memory_bytes: int) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))
    with contextlib.suppress(ValueError, OSError):  # It refuses a limit below the address space that is in use.
        resource.setrlimit(resource.RLIMIT_DATA, (memory_bytes, memory_bytes))


# --- files

_PATH_BYTES_MAX = 1024


def sync_file(file: int) -> None:
    """fsync(2) would leave the data in the drive's cache."""
    try:
        fcntl.fcntl(file, fcntl.F_FULLFSYNC)
    except OSError as error:
        if error.errno not in (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY):  # Some network file systems lack it.
            raise
        os.fsync(file)


sync_data = sync_file


def finish_sync(directory: Path) -> None:
    """The wheels of rocksdict call only fsync(2). A full sync of any file then flushes the drive's whole cache."""
    handle = os.open(directory, os.O_RDONLY | O_PLAIN)
    try:
        sync_file(handle)
    finally:
        os.close(handle)


def path_of(file: int) -> Path:
    return Path(os.fsdecode(fcntl.fcntl(file, fcntl.F_GETPATH, bytes(_PATH_BYTES_MAX)).partition(b"\0")[0]))


def change_access(path: Path, choose: Callable[[os.stat_result], tuple[int, int, int] | None]) -> None:
    file = path.lstat()
    if stat.S_ISLNK(file.st_mode):
        return
    wanted = choose(file)
    if wanted is None:
        return
    if wanted[0] != stat.S_IMODE(file.st_mode):
        os.lchmod(path, wanted[0])
    if wanted[1:] != (file.st_uid, file.st_gid):
        os.lchown(path, *wanted[1:])


# --- sockets

SOCKET_PATH_BYTES_MAX = 103
SYSTEM_PORTS: Mapping[int, str] = dict.fromkeys(
    (5000, 7000), "on a Mac that is usually AirPlay Receiver, which you can turn off in System Settings"
)
_SOL_LOCAL = 0
_LOCAL_PEERCRED = 1
_LOCAL_PEERPID = 2
_CREDENTIALS = struct.Struct("4xI68x")
"""The uid in a `struct xucred`."""


@contextlib.contextmanager
def short_path(path: str) -> Iterator[str]:
    if len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX:
        yield path
        return
    import tempfile

    parent, name = os.path.split(path)
    with tempfile.TemporaryDirectory(prefix="agi-dht-", dir="/tmp") as short:  # TMPDIR alone takes half of the limit.
        Path(short, "to").symlink_to(Path(parent).absolute())
        yield f"{short}/to/{name}"


async def open_local(loop: asyncio.AbstractEventLoop, protocol: Callable[[], asyncio.Protocol], path: str) -> None:
    await loop.create_unix_connection(protocol, sock=await connect_local(loop, path))


def process_at(path: str) -> int | None:
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(1.0)
        try:
            with short_path(path) as short:
                probe.connect(short)
        except OSError:
            return None
        try:
            return probe.getsockopt(_SOL_LOCAL, _LOCAL_PEERPID)
        except OSError:  # The peer has just closed the connection.
            return 0


def is_own_user(sock: socket.socket) -> bool:
    if sock.family != socket.AF_UNIX:  # For TCP, the same numbers mean another option.
        return False
    try:
        credentials = sock.getsockopt(_SOL_LOCAL, _LOCAL_PEERCRED, _CREDENTIALS.size)
    except OSError:  # The peer has closed the connection.
        return False
    return bool(_CREDENTIALS.unpack(credentials)[0] == os.getuid())


def has_ended(sock: socket.socket) -> bool:
    return bool(pending_events(sock, select.POLLIN) & select.POLLHUP)  # It is reported only together with POLLIN.


class _NamedListener(socket.socket):
    """A Unix socket in the temporary directory, which removes its file when it closes."""

    path: Path | None = None

    def close(self) -> None:
        path = self.path
        self.path = None
        if path is not None:
            with contextlib.suppress(OSError):
                path.unlink()
        super().close()


def _named_path(name: str) -> Path:
    import tempfile

    return Path(tempfile.gettempdir(), name)


def listen_by_name(name: str) -> socket.socket:
    path = _named_path(name)
    path.unlink(missing_ok=True)  # A killed process has left it. Probing it would wake a live one.
    with contextlib.ExitStack() as on_error, short_path(str(path)) as short:
        listener = on_error.enter_context(_NamedListener(socket.AF_UNIX))
        listener.bind(short)
        listener.path = path
        listener.listen(1)
        on_error.pop_all()
    return listener


def connect_by_name(name: str) -> socket.socket:
    with contextlib.ExitStack() as on_error, short_path(str(_named_path(name))) as short:
        sock = on_error.enter_context(local_socket())
        sock.connect(short)
        on_error.pop_all()
    return sock

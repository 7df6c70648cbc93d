"""Makes a Python on Linux look like one on macOS. scripts/make_macos installs it as a start-up hook.

It removes the names that only Linux has, and imitates the calls that system/darwin.py makes. The imitations come from
the same reading of Apple's headers as that module, so they cannot reveal a wrong constant or layout. Only
`agi.core.dht.system` sees `sys.platform == "darwin"`, because libraries with machine code must work as on Linux.
"""

import contextlib
import ctypes
import errno
import fcntl
import importlib.machinery
import json
import os
import resource
import socket
import struct
import sys
import time
from pathlib import Path

SELF = Path("/dev/.proc/self")
"""Where scripts/as_macos has moved /proc/self."""
FILES_MAX = 10_240
F_GETPATH = 50
F_FULLFSYNC = 51
SOL_LOCAL = 0
LOCAL_PEERCRED = 1
LOCAL_PEERPID = 2
SO_PEERCRED = socket.SO_PEERCRED
_fcntl = fcntl.fcntl
_fsync = os.fsync
_getsockopt = socket.socket.getsockopt
_waitid = os.waitid
_killpg = os.killpg
_getrlimit = resource.getrlimit
_setrlimit = resource.setrlimit
_getrusage = resource.getrusage


def darwin_fcntl(file, command, argument=0):
    if command == F_FULLFSYNC:
        return _fsync(file) or 0
    if command == F_GETPATH:
        path = (SELF / f"fd/{file}").readlink()
        if not path.is_absolute():  # a pipe or a socket
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        return bytes(path).ljust(len(argument), b"\0")
    if command == fcntl.F_GETLK and struct.unpack_from("qqihh", argument)[3] not in (1, 2, 3):
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))  # The fields of `struct flock` have another order.
    return _fcntl(file, command, argument)


def darwin_getsockopt(sock, level, option, *size):
    if sock.family != socket.AF_UNIX or level != SOL_LOCAL:
        return _getsockopt(sock, level, option, *size)
    pid, user, group = struct.unpack("3i", _getsockopt(sock, socket.SOL_SOCKET, SO_PEERCRED, 12))
    return {LOCAL_PEERPID: pid, LOCAL_PEERCRED: struct.pack("IIh16I", 0, user, 1, group, *[0] * 15)}[option]


def darwin_getrlimit(which):
    soft, hard = _getrlimit(which)
    return soft, resource.RLIM_INFINITY if which == resource.RLIMIT_NOFILE and hard > FILES_MAX else hard


def darwin_setrlimit(which, limits):
    soft, hard = limits
    if which == resource.RLIMIT_DATA or (which == resource.RLIMIT_NOFILE and not 0 <= soft <= FILES_MAX):
        raise ValueError("current limit exceeds maximum limit")
    _setrlimit(which, (soft, _getrlimit(which)[1] if hard == resource.RLIM_INFINITY else hard))


def darwin_getrusage(who):
    used = list(_getrusage(who))
    used[2] *= 1024  # bytes, not KiB
    return resource.struct_rusage(used)


def darwin_killpg(group, number):
    """Fails with EPERM if the group has only zombies."""
    states = set()
    for process in SELF.parent.glob("[0-9]*"):
        with contextlib.suppress(OSError):
            state, _, its_group, *_ = (process / "stat").read_bytes().rpartition(b")")[2].split()
            if int(its_group) == group:
                states.add(state)
    if states == {b"Z"}:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))
    _killpg(group, number)


def audit(event, arguments):
    if event == "import" and arguments[0] == "agi.core.dht.system":
        sys.meta_path.insert(0, SeesDarwin)  # Only now, so that it comes before pytest's own finder.
    elif event in ("open", "os.mkdir") and str(arguments[0]).startswith("/dev/shm"):
        raise OSError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])


def lchmod(path, mode):
    if not Path(path).is_symlink():
        Path(path).chmod(mode)


class LibSystem:
    """The functions of macOS's C library that are called through ctypes."""

    @staticmethod
    def waitid(kind, pid, info, options):
        assert (kind, options) == (1, 8 | 1)  # P_PID, WSTOPPED | WNOHANG
        try:
            found = _waitid(os.P_PID, pid, os.WSTOPPED | os.WNOHANG)
        except OSError as error:
            ctypes.set_errno(error.errno)
            return -1
        if found is not None:
            info.raw = struct.pack("6i80x", 20, 0, 5, found.si_pid, found.si_uid, found.si_status)
        return 0

    @staticmethod
    def proc_pidinfo(pid, flavor, argument, info, size):
        assert (pid, flavor, size) == (os.getpid(), 4, 96)  # PROC_PIDTASKINFO
        virtual, resident = (int(pages) * resource.getpagesize() for pages in (SELF / "statm").read_text().split()[:2])
        threads = len(list((SELF / "task").iterdir()))
        info.raw = struct.pack("6Q12i", virtual, resident, *[0] * 13, threads, 1, 31)
        return size


class Library(ctypes.CDLL):
    def __new__(cls, name=None, *arguments, **options):
        return LibSystem() if name == "/usr/lib/libSystem.B.dylib" else super().__new__(cls)


class SeesDarwin:
    """Sets `sys.platform` while the system package chooses its module."""

    @staticmethod
    def find_spec(name, path, target=None):
        if name != "agi.core.dht.system":
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        if not spec:
            return None
        execute = spec.loader.exec_module

        def as_darwin(module):
            sys.platform = "darwin"
            try:
                execute(module)
            finally:
                sys.platform = "linux"

        spec.loader.exec_module = as_darwin
        return spec


def imitate():
    time.CLOCK_MONOTONIC = time.CLOCK_BOOTTIME  # It keeps running while a Mac sleeps.
    for name, hidden in json.loads(Path(sys.prefix, "linux-only.json").read_text()).items():
        module = importlib.import_module(name)
        for attribute in hidden:
            vars(module).pop(attribute, None)
        if hasattr(module, "__all__"):
            module.__all__ = [attribute for attribute in module.__all__ if attribute not in hidden]
    selectors = importlib.import_module("selectors")
    selectors.DefaultSelector = selectors.PollSelector  # instead of kqueue
    fcntl.F_GETPATH = F_GETPATH
    fcntl.F_FULLFSYNC = F_FULLFSYNC
    fcntl.fcntl = darwin_fcntl
    socket.socket.getsockopt = darwin_getsockopt
    os.lchmod = lchmod
    ctypes.CDLL = Library
    resource.getrlimit = darwin_getrlimit
    resource.setrlimit = darwin_setrlimit
    resource.getrusage = darwin_getrusage
    os.killpg = darwin_killpg
    sys.addaudithook(audit)


imitate()

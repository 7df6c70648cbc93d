"""The Win32 calls that the standard library does not wrap. They raise OSError unless their docstring says otherwise."""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import contextlib
import ctypes
import msvcrt
import os
from collections.abc import Iterator
from ctypes import POINTER, byref
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR, LPVOID, LPWSTR
from functools import cache
from typing import Any

GENERIC_READ = 0x80000000
GENERIC_WRITE = 0x40000000
WRITE_EXTENDED_ATTRIBUTES = 0x10
SHARE_READ = 1
SHARE_DELETE = 4
SHARE_ALL = 7
CREATE_NEW = 1
OPEN_EXISTING = 3
OPEN_ALWAYS = 4
ALLOW_DIRECTORY = 0x02000000
SHARING_VIOLATION = 32
LOCK_VIOLATION = 33
NO_DATA = 232
PIPE_CONNECTED = 535
PIPE_LISTENING = 536
_INVALID_HANDLE = HANDLE(-1).value
_TOKEN_QUERY = 8
_TOKEN_USER = 1
_TOKEN_ELEVATION = 20

# Instances of our own, because those in `ctypes.windll` share their prototypes with the application.
_kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
_advapi32 = ctypes.WinDLL("advapi32", use_last_error=True)
_ws2_32 = ctypes.WinDLL("ws2_32")


def _bind(function: Any, result: Any, *arguments: Any) -> Any:
    function.restype = result
    function.argtypes = arguments
    return function


_CloseHandle = _bind(_kernel32.CloseHandle, BOOL, HANDLE)
_ConnectNamedPipe = _bind(_kernel32.ConnectNamedPipe, BOOL, HANDLE, LPVOID)
_CreateDirectory = _bind(_kernel32.CreateDirectoryW, BOOL, LPCWSTR, LPVOID)
_CreateFile = _bind(_kernel32.CreateFileW, HANDLE, LPCWSTR, DWORD, DWORD, LPVOID, DWORD, DWORD, HANDLE)
_CreateNamedPipe = _bind(_kernel32.CreateNamedPipeW, HANDLE, LPCWSTR, *[DWORD] * 6, LPVOID)
_GetConsoleMode = _bind(_kernel32.GetConsoleMode, BOOL, HANDLE, POINTER(DWORD))
_GetConsoleOutputCP = _bind(_kernel32.GetConsoleOutputCP, DWORD)
_GetProcessMemoryInfo = _bind(_kernel32.K32GetProcessMemoryInfo, BOOL, HANDLE, LPVOID, DWORD)
_GlobalMemoryStatus = _bind(_kernel32.GlobalMemoryStatusEx, BOOL, LPVOID)
_LocalFree = _bind(_kernel32.LocalFree, LPVOID, LPVOID)
_LockFile = _bind(_kernel32.LockFileEx, BOOL, HANDLE, DWORD, DWORD, DWORD, DWORD, LPVOID)
_SetConsoleMode = _bind(_kernel32.SetConsoleMode, BOOL, HANDLE, DWORD)
_SetConsoleOutputCP = _bind(_kernel32.SetConsoleOutputCP, BOOL, DWORD)
_SetPriorityClass = _bind(_kernel32.SetPriorityClass, BOOL, HANDLE, DWORD)
_GetSecurityInfo = _bind(_advapi32.GetSecurityInfo, DWORD, HANDLE, DWORD, DWORD, *[LPVOID] * 5)
_GetTokenInformation = _bind(_advapi32.GetTokenInformation, BOOL, HANDLE, DWORD, LPVOID, DWORD, POINTER(DWORD))
_OpenProcessToken = _bind(_advapi32.OpenProcessToken, BOOL, HANDLE, DWORD, POINTER(HANDLE))
_ParseSecurityDescriptor = _bind(
    _advapi32.ConvertStringSecurityDescriptorToSecurityDescriptorW, BOOL, LPCWSTR, DWORD, POINTER(LPVOID), LPVOID
)
_SidToString = _bind(_advapi32.ConvertSidToStringSidW, BOOL, LPVOID, POINTER(LPWSTR))
_WSAPoll = _bind(_ws2_32.WSAPoll, ctypes.c_int, LPVOID, DWORD, ctypes.c_int)


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (("size", DWORD), ("descriptor", LPVOID), ("inherit", BOOL))


class _Overlapped(ctypes.Structure):
    _fields_ = (("internal", LPVOID * 2), ("offset", DWORD), ("offset_high", DWORD), ("event", HANDLE))


class _PollEntry(ctypes.Structure):
    _fields_ = (("socket", ctypes.c_size_t), ("wanted", ctypes.c_short), ("events", ctypes.c_short))


class _MemoryStatus(ctypes.Structure):
    _fields_ = (("size", DWORD), ("load", DWORD), ("physical", ctypes.c_uint64), ("others", ctypes.c_uint64 * 6))


class _MemoryCounters(ctypes.Structure):
    _fields_ = (("size", DWORD), ("faults", DWORD), ("peak", LPVOID), ("resident", LPVOID), ("others", LPVOID * 6))


def _check(succeeded: object, path: object = None) -> None:
    if not succeeded:
        code = ctypes.get_last_error()
        raise OSError(0, ctypes.FormatError(code).rstrip(". "), path and str(path), code)


# --- users and access lists


def _token_information(kind: int, into: Any) -> Any:
    token = HANDLE()
    _check(_OpenProcessToken(HANDLE(-1), _TOKEN_QUERY, byref(token)))
    try:
        _check(_GetTokenInformation(token, kind, byref(into), ctypes.sizeof(into), byref(DWORD())))
    finally:
        _CloseHandle(token)
    return into


def _sid_text(sid: object) -> str:
    text = LPWSTR()
    _check(_SidToString(sid, byref(text)))
    try:
        return str(text.value)
    finally:
        _LocalFree(text)


@cache
def own_sid() -> str:
    """Returns the security identifier of this process's user."""
    user = _token_information(_TOKEN_USER, (LPVOID * 32)())  # The first pointer leads to a later part of the buffer.
    return _sid_text(user[0])


def is_elevated() -> bool:
    return bool(_token_information(_TOKEN_ELEVATION, DWORD()).value)


def is_own(file: int) -> bool:
    """Whether this user owns an open file or pipe. It is false on a file system without owners, such as FAT."""
    owner = LPVOID()
    descriptor = LPVOID()
    file_object = 1
    owner_only = 1
    handle = msvcrt.get_osfhandle(file)
    if _GetSecurityInfo(handle, file_object, owner_only, byref(owner), None, None, None, byref(descriptor)):
        return False
    try:
        return bool(owner) and _sid_text(owner) == own_sid()
    finally:
        _LocalFree(descriptor)


@contextlib.contextmanager
def _private(*, inherited: bool = False) -> Iterator[object]:
    """Yields the security attributes of an object that only this user, administrators and the system may open. Its
    access list inherits nothing from the parent directory."""
    flags = "OICI" if inherited else ""
    entries = "".join(f"(A;{flags};FA;;;{sid})" for sid in (own_sid(), "BA", "SY"))
    descriptor = LPVOID()
    _check(_ParseSecurityDescriptor(f"O:{own_sid()}D:P{entries}", 1, byref(descriptor), None))
    try:
        yield byref(_SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, False))
    finally:
        _LocalFree(descriptor)


# --- files and pipes


def _as_descriptor(handle: int, path: object) -> int:
    _check(handle != _INVALID_HANDLE, path)
    try:
        return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)
    except OSError:
        _CloseHandle(handle)
        raise


def create_file(
    path: str | os.PathLike[str], access: int, share: int, disposition: int, flags: int = 0, *, private: bool = False
) -> int:
    """Opens or creates a file, and returns its descriptor."""
    with _private() if private else contextlib.nullcontext() as security:
        return _as_descriptor(_CreateFile(os.fspath(path), access, share, security, disposition, flags, None), path)


def create_private_directory(path: os.PathLike[str]) -> None:
    with _private(inherited=True) as security:
        _check(_CreateDirectory(os.fspath(path), security), path)


def lock_file(file: int, *, shared: bool, wait: bool) -> None:
    """Locks a byte far beyond the end of a file, so that it can still be read and copied."""
    flags = (0 if wait else 1) | (0 if shared else 2)
    _check(_LockFile(msvcrt.get_osfhandle(file), flags, 0, 1, 0, byref(_Overlapped(offset_high=1 << 30))))


def create_pipe(name: str) -> int:
    """Creates a private named pipe for one reader of this machine, and returns its non-blocking write end. Raises
    PermissionError if the name is taken."""
    outbound = 2
    first_instance = 0x80000
    no_wait = 1
    no_remote_clients = 8
    buffer_bytes = 65536
    with _private() as security:
        modes = outbound | first_instance, no_wait | no_remote_clients
        return _as_descriptor(_CreateNamedPipe(pipe_path(name), *modes, 1, buffer_bytes, 0, 0, security), name)


def pipe_path(name: str) -> str:
    return rf"\\.\pipe\{name}"


def has_reader(pipe: int) -> bool:
    """Whether a process has opened a pipe from `create_pipe`."""
    if _ConnectNamedPipe(msvcrt.get_osfhandle(pipe), None) or ctypes.get_last_error() == PIPE_LISTENING:
        return False
    _check(ctypes.get_last_error() in (PIPE_CONNECTED, NO_DATA))  # The latter: it has already closed the pipe again.
    return True


# --- the console. These never raise.


def console_mode(stream: int) -> int | None:
    """Returns None if the descriptor is not a console."""
    mode = DWORD()
    with contextlib.suppress(OSError):
        if _GetConsoleMode(msvcrt.get_osfhandle(stream), byref(mode)):
            return mode.value
    return None


def set_console_mode(stream: int, mode: int) -> None:
    with contextlib.suppress(OSError):
        _SetConsoleMode(msvcrt.get_osfhandle(stream), mode)


def console_code_page() -> int:
    return int(_GetConsoleOutputCP())


def set_console_code_page(code_page: int) -> None:
    _SetConsoleOutputCP(code_page)


# --- sockets and this process


def is_hung_up(sock: int) -> bool:
    """Whether the peer has closed or reset a connection. Never raises."""
    readable = 0x100
    error = 1
    hung_up = 2
    entry = _PollEntry(sock, readable)
    return bool(_WSAPoll(byref(entry), 1, 0) > 0 and entry.events & (error | hung_up))


def set_normal_priority() -> None:
    """Never raises."""
    _SetPriorityClass(HANDLE(-1), 0x20)


def physical_memory() -> int:
    status = _MemoryStatus(ctypes.sizeof(_MemoryStatus))
    _check(_GlobalMemoryStatus(byref(status)))
    return int(status.physical)


def working_set() -> int:
    counters = _MemoryCounters()
    _check(_GetProcessMemoryInfo(HANDLE(-1), byref(counters), ctypes.sizeof(counters)))
    return int(counters.resident or 0)

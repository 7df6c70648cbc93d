"""The services on Windows. system/posix.py and system/linux.py document them."""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import _winapi
import atexit
import contextlib
import errno
import msvcrt
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

from agi.core.dht.system import windows_api
from agi.core.dht.system.clocks import real_time
from agi.core.dht.system.portable import *
from agi.core.dht.system.windows_files import *
from agi.core.dht.system.windows_sockets import *

if TYPE_CHECKING:
    import asyncio

_R = TypeVar("_R")
NAME = "Windows"
UNSUPPORTED = {
    **LINUX_ONLY,
    **dict.fromkeys(
        (
            "agi-dht lock",
            "dht.node.per_host",
            "dht.redis.port",
            "dht.redis.unix_socket",
            "dumping into a directory",
            "faiss",
            "the full-screen view",
            "pausing a node",
        ),
        "Linux or macOS",
    ),
}
ROCKSDB_HINT = " It needs MSVCP140.dll, from the Microsoft Visual C++ Redistributable."

# `monotonic` has steps of 16 ms up to Python 3.12.
boottime = real_time.perf_counter
boottime_ns = real_time.perf_counter_ns

# --- event loops and signals

HANG_UP: tuple[signal.Signals, ...] = ()
BATCH_WARNING_SIGNALS: tuple[signal.Signals, ...] = ()
_WAKE_S = 0.1


def _new_proactor_loop() -> asyncio.AbstractEventLoop:
    import asyncio

    loop = asyncio.ProactorEventLoop()  # The selector loop has no subprocesses, and at most 512 sockets.
    loop.set_exception_handler(_log_unless_reset)
    return loop


def _log_unless_reset(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Logs the loop's unhandled errors, except a peer's reset while a connection is being accepted or closed."""
    own = "_call_connection_lost" in context["message"] or "accept_coro" in repr(context.get("future"))
    if not (own and isinstance(context.get("exception"), OSError)):
        loop.default_exception_handler(context)


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Returns a loop for another thread to run. Creating it in the main thread replaces the process's signal wakeup
    descriptor, so that is restored."""
    if threading.current_thread() is not threading.main_thread():
        return _new_proactor_loop()
    wakeups = signal.set_wakeup_fd(-1)
    try:
        return _new_proactor_loop()
    finally:
        signal.set_wakeup_fd(wakeups)


def run(work: Coroutine[Any, Any, _R]) -> _R:
    import asyncio

    with asyncio.Runner(loop_factory=_new_proactor_loop) as runner:
        return runner.run(work)


def close_inherited() -> None:
    """Does nothing, because on Windows a child process inherits only the standard streams."""


def on_signal(loop: asyncio.AbstractEventLoop, number: int, handler: Callable[[], object]) -> None:
    """Calls `handler` in the loop when the signal arrives. Ctrl-Break stands in for SIGTERM, which Windows cannot
    send."""
    signal.signal(signal.SIGBREAK if number == signal.SIGTERM else number, lambda *_: _call_in(loop, handler))


def keep_signal_action(number: int) -> contextlib.AbstractContextManager[None]:
    """Returns a context manager that does nothing. On POSIX it restores the sigaction(2) settings that `signal.signal`
    overwrites, but Windows has none."""
    return contextlib.nullcontext()


def _call_in(loop: asyncio.AbstractEventLoop, handler: Callable[[], object]) -> None:
    with contextlib.suppress(RuntimeError):  # The loop has closed.
        loop.call_soon_threadsafe(handler)


async def on_end_of_stdin(
    loop: asyncio.AbstractEventLoop, handler: Callable[[], object], on_input: Callable[[], object] = lambda: None
) -> None:
    """Calls `handler` when stdin closes. Any input is discarded without calling `on_input`."""

    def watch() -> None:
        """It polls, because a blocked read would also block every DLL that inspects stdin as it loads."""
        with contextlib.suppress(OSError):
            while True:
                if waiting := _waiting_bytes(0):
                    os.read(0, waiting)  # A pipe with unread bytes does not report its end.
                time.sleep(_WAKE_S)  # noqa: TID251  # This thread has no event loop.
        _call_in(loop, handler)

    if not os.isatty(0):
        threading.Thread(target=watch, name="stdin", daemon=True).start()


def _waiting_bytes(pipe: int) -> int:
    """Raises BrokenPipeError at the end of the pipe."""
    return _winapi.PeekNamedPipe(msvcrt.get_osfhandle(pipe), 0)[-2]


def set_alarm(seconds: float) -> float:
    raise OSError(errno.ENOSYS, "alarms need Linux or macOS")


# --- the standard streams

_UTF8_CODE_PAGE = 65001
_ESCAPE_SEQUENCES = 4


def prepare_terminal() -> None:
    """Enables UTF-8 and escape sequences in the console. The shell shares these settings, so they are restored at
    exit."""
    for stream in (1, 2):
        if (mode := windows_api.console_mode(stream)) is None:
            continue
        if not mode & _ESCAPE_SEQUENCES:
            windows_api.set_console_mode(stream, mode | _ESCAPE_SEQUENCES)
            atexit.register(windows_api.set_console_mode, stream, mode)
        if (code_page := windows_api.console_code_page()) != _UTF8_CODE_PAGE:
            windows_api.set_console_code_page(_UTF8_CODE_PAGE)
            atexit.register(windows_api.set_console_code_page, code_page)


def is_broken_pipe(error: OSError) -> bool:
    """The C runtime reports a pipe without a reader as an invalid argument."""
    return error.errno in (errno.EPIPE, errno.EINVAL)


# --- processes

OWN_SESSION: Mapping[str, Any] = {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
_BACKGROUND = subprocess.DETACHED_PROCESS | subprocess.CREATE_NEW_PROCESS_GROUP


def at_fork(**handlers: Callable[[], object]) -> None:
    """There is no fork."""


def user_id() -> int:
    return 0  # as in `st_uid`


effective_user_id = user_id


def process_context() -> list[object]:
    return [windows_api.own_sid(), windows_api.is_elevated()]


def ask_to_stop(process: asyncio.subprocess.Process) -> None:
    """Does nothing. On Windows a node is stopped only by closing its stdin, which the caller does."""


def suspend(process: asyncio.subprocess.Process) -> None:
    raise OSError(errno.ENOSYS, "pausing a process needs Linux or macOS")


resume = suspend


def _start_python(command: list[str], environment: Mapping[str, str], **options: Any) -> subprocess.Popen[bytes]:
    """Bypasses the python.exe of a virtual environment. That is only a launcher, which would keep the pipes and the log
    open for as long as the real interpreter runs."""
    base = getattr(sys, "_base_executable", sys.executable)
    if command[0] == sys.executable != base:
        command = [base, *command[1:]]
        environment = {**environment, "__PYVENV_LAUNCHER__": sys.executable}
    return subprocess.Popen(command, env=environment, **options)


def spawn_daemon(
    command: Callable[[int], list[str]], environment: Mapping[str, str], log: int
) -> tuple[int, Callable[[], object]]:
    read_end, write_end = os.pipe()
    options = {"stdin": subprocess.DEVNULL, "stdout": write_end, "stderr": log, "cwd": sys.base_prefix}
    try:
        try:
            apart = _BACKGROUND | subprocess.CREATE_BREAKAWAY_FROM_JOB
            process = _start_python(command(1), environment, creationflags=apart, **options)
        except PermissionError:  # This process's job object forbids that, so the daemon ends with the job.
            process = _start_python(command(1), environment, creationflags=_BACKGROUND, **options)
    except BaseException:
        os.close(read_end)
        raise
    finally:
        os.close(write_end)
    process.returncode = 0  # There are no zombies to reap, and gevent's `wait` fails in another thread.
    return read_end, lambda: None


def daemonize() -> None:
    """Does nothing, because `spawn_daemon` has already detached the process."""


def leave_parent(report: int) -> int:
    moved = os.dup(report)
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, report)
    os.close(nowhere)
    return moved


def read_report(source: int, until: float) -> bytes | None:
    report = b""
    with contextlib.suppress(BrokenPipeError):
        while not report.endswith(b"\n"):
            if waiting := _waiting_bytes(source):
                report += os.read(source, waiting)
            elif time.monotonic() >= until:
                return None
            else:
                time.sleep(0.002)  # noqa: TID251  # The caller asks to block.
    return report


class _WindowsHelper:
    def __init__(self, command: list[str], stdin: int, shared: int) -> None:
        handle = shared_as(shared)
        os.set_handle_inheritable(handle, True)
        self._process = _start_python(
            command,
            os.environ,
            stdin=stdin,
            stdout=subprocess.DEVNULL,
            startupinfo=subprocess.STARTUPINFO(lpAttributeList={"handle_list": [handle]}),
            creationflags=_BACKGROUND,
        )

    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


HelperProcess = _WindowsHelper


def shared_as(shared: int) -> int:
    """Returns the handle of the descriptor `shared`, because a child process inherits handles, not descriptors."""
    return msvcrt.get_osfhandle(shared)


def watch_threads(prefix: str) -> Callable[[], bool] | None:
    return None


def reset_priority() -> None:
    windows_api.set_normal_priority()


def confine(memory_bytes: int) -> None:
    raise OSError(errno.ENOSYS, "confining a process needs Linux or macOS")


physical_memory = windows_api.physical_memory


def resident_bytes() -> tuple[int, int]:
    return windows_api.working_set(), 0


def file_limit() -> int | None:
    return None


def file_limit_restorer() -> Callable[[], None]:
    return lambda: None


def raise_file_limit(wanted: int) -> None:
    """There is no limit to raise."""

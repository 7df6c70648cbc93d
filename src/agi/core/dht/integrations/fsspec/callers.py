"""Reads from the call stack what libraries do not tell a file: who has opened it, and why it is being closed."""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import Iterator
from itertools import dropwhile, takewhile
from types import FrameType

from agi.core.dht.integrations.fsspec.endings import Ending, Event, Opener

OWNERS = "fsspec", "pandas", "pyarrow"
"""Their context managers own a file, but close it without telling it that their block has failed."""


class Usage:
    """What is known of the code that uses one file. It must be created while the file is being opened. The attributes
    are as in `Ending`, and `is_waiting` says that a close has left the decision to a block."""

    def __init__(self) -> None:
        self.is_entered = self.is_waiting = self.is_complete = False
        self._opener = _find_opener()
        # A crash report is opened while these are being handled, so they are no failure of its block.
        self._earlier_error = _error_passed_to_exit()
        self._handled_error = sys.exception()

    def note_flush(self) -> None:
        self.is_complete |= self._opener is Opener.PANDAS_WRITER and _is_archive_finished()

    def owners_error(self) -> type[BaseException] | None:
        """Returns the type of the exception because of which the file's owner is closing it, if any."""
        handled = self.new_error()
        if handled is not None and _is_handled_by("fsspec", handled):  # It could not open or close a wrapper.
            return type(handled)
        error = _error_passed_to_exit()
        return None if error is None or error is self._earlier_error else type(error)

    def new_error(self) -> BaseException | None:
        """Returns the exception that is being handled, unless it already was when the file was opened."""
        return None if sys.exception() is self._handled_error else sys.exception()

    def ending(self, event: Event, block_error: type[BaseException] | None, *, autocommit: bool) -> Ending:
        error = self.new_error()
        return Ending(
            event,
            self._opener,
            autocommit,
            is_entered=self.is_entered,
            is_unwinding=error is not None and any(map(_is_leaving_failed_block, _frames())),
            block_error=block_error.__name__ if block_error else "",
            pandas_error=type(error).__name__ if error is not None and _is_handled_by("pandas", error) else "",
            is_complete=self.is_complete,
        )

    def forget_errors(self) -> None:
        """Releases the exceptions, whose tracebacks keep whole stacks alive."""
        self._earlier_error = self._handled_error = None


def _find_opener() -> Opener:
    if pandas := _run_of("pandas", dropwhile(lambda frame: not _is(frame, "pandas", "get_handle"), _callers())):
        return Opener.PANDAS_WRITER if pandas[-1].endswith(".__init__") else Opener.PANDAS_CALL
    is_block = _run_of("fsspec", _callers())[-1:] in (["OpenFile.__enter__"], ["OpenFiles.__enter__"])
    return Opener.FSSPEC_BLOCK if is_block else Opener.APPLICATION


def is_closed_by_fsspec() -> bool:
    return "OpenFile.close" in _run_of("fsspec", _callers())


def _is_archive_finished() -> bool:
    """Returns whether a zip archive is being closed on purpose. Its finalizer would also end a partial one."""
    return _run_of("zipfile", _callers())[-1:] == ["ZipFile.close"]


def _error_passed_to_exit() -> BaseException | None:
    """Returns the exception that the innermost running `__exit__` has received, if that belongs to one of OWNERS."""
    frame = next((each for each in _callers() if each.f_code.co_name in ("__exit__", "__aexit__")), None)
    if frame is None or _package(frame) not in OWNERS:
        return None
    given = inspect.getargvalues(frame)
    arguments = *map(given.locals.get, given.args[1:]), *given.locals.get(given.varargs or "", ())
    return next((each for each in arguments if isinstance(each, BaseException) and is_failure(type(each))), None)


def _is_leaving_failed_block(frame: FrameType) -> bool:
    """The `__exit__` of a built-in wrapper has no frame, so only the instruction tells it from a call of `close`."""
    return frame.f_code.co_name == "__aexit__" or frame.f_code.co_code[frame.f_lasti] == dis.opmap["WITH_EXCEPT_START"]


def _is_handled_by(package: str, error: BaseException) -> bool:
    """Returns whether a library itself is handling an exception, as in the `finally` clause of `to_excel`."""
    return error.__traceback__ is not None and _package(error.__traceback__.tb_frame) == package


def is_failure(kind: type[BaseException] | None) -> bool:
    """Returns whether this type of exception means that a `with` block has failed. GeneratorExit does not."""
    return kind is not None and not issubclass(kind, GeneratorExit)


def _callers() -> Iterator[FrameType]:
    """Yields the frames without those of contextlib, which only passes calls on, as a library's `ExitStack` does."""
    return (frame for frame in _frames() if _package(frame) != "contextlib")


def _frames() -> Iterator[FrameType]:
    """Yields this thread's frames from the inside out, starting at the first outside this file system."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and str(frame.f_globals.get("__name__")).startswith(__name__.rpartition(".")[0]):
        frame = frame.f_back
    while frame is not None:
        yield frame
        frame = frame.f_back


def _run_of(package: str, frames: Iterator[FrameType]) -> list[str]:
    """Returns the function names of the leading frames that belong to a package."""
    return [frame.f_code.co_qualname for frame in takewhile(lambda each: _package(each) == package, frames)]


def _is(frame: FrameType, package: str, function: str) -> bool:
    return frame.f_code.co_name == function and _package(frame) == package


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]

"""Lets a node change its working directory (storage/pinned.py) without changing what its user's relative paths mean."""

from __future__ import annotations

import contextlib
import os
import sys
from pathlib import Path

_start_cwd: Path | None = None


def enter(directory: Path) -> None:
    """Makes this the working directory until `leave`. Raises OSError."""
    global _start_cwd
    try:
        original = _start_cwd or Path.cwd()
    except FileNotFoundError:  # It was deleted, so no relative path can be in use.
        original = Path(os.sep)
    sys.path[:] = [entry or str(original) for entry in sys.path]  # `python -c` imports from the working directory.
    os.chdir(directory)
    _start_cwd = original


def leave() -> None:
    """Returns to the original working directory, if that is still possible."""
    global _start_cwd
    if _start_cwd is not None:
        os.chdir(child_cwd() or os.sep)
        with contextlib.suppress(OSError):
            if Path.cwd() == _start_cwd:
                _start_cwd = None


def expand_home(path: str | os.PathLike[str]) -> Path:
    """Expands `~`, unless the path exists as it is, because earlier releases created a directory of that name."""
    return Path(path if os.access(path, os.F_OK) else os.path.expanduser(path))  # noqa: PTH111  # Path's may raise


def absolute(path: str | Path) -> Path:
    """Makes a user's path absolute, relative to the original working directory, and expands `~`."""
    return Path(_start_cwd or "", os.path.expanduser(path)).absolute()  # noqa: PTH111  # Path's fails for unknown users


def child_cwd() -> Path | None:
    """Returns the `cwd` for child processes: the original working directory, so that they find the same modules."""
    return _start_cwd if _start_cwd is None or os.access(_start_cwd, os.X_OK) else Path(os.sep)


def module_command(module: str) -> list[str]:
    """Returns the command that runs one of this package's modules. It does not import from the working directory, where
    a script could shadow the standard library, unless the package itself is there."""
    with contextlib.suppress(OSError):
        if Path(__file__).parents[4].samefile(absolute(os.curdir)):
            return [sys.executable, "-m", module]
    return [sys.executable, "-P", "-m", module]

"""Distinguishes local-mode directory paths from host addresses."""

from __future__ import annotations

import os

SCHEME = "file:"
_PATH_PREFIXES = ("~", *(dots + separator for dots in ("", ".", "..") for separator in {"/", os.sep}))


def directory_of(text: object) -> str | None:
    """Returns the absolute path if `text` refers to a directory, otherwise None.

    A directory is a path object, `file:...`, or a string that starts with `/`, `./`, `../` or `~`. On Windows it
    may also have backslashes or a drive. A bare word is a host, because `open("localhost")` must not silently create a
    local store.
    """
    if isinstance(text, os.PathLike):
        path = os.fsdecode(text)
    elif not isinstance(text, str):
        return None
    elif (path := text.strip()).startswith(SCHEME):
        path = path.removeprefix(SCHEME)
        if path.startswith("///"):  # A URI. Clients' own addresses have a single slash, and are not quoted.
            from urllib.parse import unquote  # Every command imports this module.

            path = unquote(path[2:], errors="surrogateescape")
        path = path[1:] if path.startswith("/") and _has_drive(path[1:]) else path
    elif path not in (".", "..") and not path.startswith(_PATH_PREFIXES) and not _has_drive(path):
        return None
    return os.path.abspath(os.path.expanduser(path))  # noqa: PTH100, PTH111  # Path's raise for an unknown user


def _has_drive(path: str) -> bool:
    """Whether this is Windows and the path begins like `C:/`. In contrast, `c:7000` is a host."""
    drive, rest = os.path.splitdrive(path)
    return bool(drive) and rest.startswith(("/", os.sep))


def address_of(directory: str) -> str:
    """Returns the address by which clients refer to a local-mode directory."""
    return SCHEME + directory

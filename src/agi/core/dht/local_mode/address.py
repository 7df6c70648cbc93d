"""Distinguishes local-mode directory paths from host addresses."""

from __future__ import annotations

import os

from agi.core.dht.errors import InvalidAddress

SCHEME = "file:"
_PATH_PREFIXES = ("~", *(dots + separator for dots in ("", ".", "..") for separator in {"/", os.sep}))


def directory_of(text: object) -> str | None:
    """Returns the absolute path if `text` refers to a directory, otherwise None.

    A directory is a path object, `file:...`, or a string that starts with `/`, `./`, `../` or `~`. On Windows it
    may also have backslashes or a drive. A bare word is a host, because `open("localhost")` must not silently create a
    local store. Raises InvalidAddress for a URI with another host.
    """
    if isinstance(text, os.PathLike):
        path = os.fsdecode(text)
    elif not isinstance(text, str):
        return None
    else:
        path = text.strip()
        if path.startswith(SCHEME):
            path = path.removeprefix(SCHEME)
            if path.startswith("//"):  # A URI. The addresses from `address_of` have a single slash and no escapes.
                path = _path_of_uri(path)
            path = path[1:] if path.startswith("/") and _has_drive(path[1:]) else path
        elif path not in (".", "..") and not path.startswith(_PATH_PREFIXES) and not _has_drive(path):
            return None
    return _absolute(os.path.expanduser(path))  # noqa: PTH111  # Path's raises for an unknown user


def _path_of_uri(rest: str) -> str:
    from urllib.parse import unquote  # Imported lazily, because every CLI command loads this module.

    host, slash, path = rest[2:].partition("/")
    if host.lower() in ("", "localhost"):
        is_literal = _has_store(slash + path)  # Versions before 0.8.6 did not decode escapes.
        return slash + path if is_literal else unquote(slash + path, errors="surrogateescape")
    if os.path.splitdrive(rest)[0]:  # A share on Windows.
        return rest
    if _has_store(rest[1:]) or (host.strip(".") and os.access(f"/{host}/", os.F_OK)):
        return rest[1:]  # A slash is missing, as in file://tmp/state.
    raise InvalidAddress(f"the host of a file URI must be empty or localhost, as in file:///srv/state; got {host!r}")


def _has_store(path: str) -> bool:
    return os.access(f"{path}{os.sep}CURRENT", os.F_OK)


def _absolute(path: str) -> str:
    """Returns an absolute path. As in the operating system, `link/..` means the parent of the link's target. Other
    symbolic links are not resolved."""
    plain = os.path.abspath(path)  # noqa: PTH100  # Path.absolute keeps "..".
    differs = os.pardir in path and os.path.realpath(path) != os.path.realpath(plain)
    if differs and not _has_store(plain):  # Versions before 0.9.0 created the store there.
        return os.path.realpath(path)
    return plain[1:] if plain.startswith("//") else plain  # "//" would be parsed as the start of a URI's host.


def _has_drive(path: str) -> bool:
    """Whether this is Windows and the path begins like `C:/`. In contrast, `c:7000` is a host."""
    drive, rest = os.path.splitdrive(path)
    return bool(drive) and rest.startswith(("/", os.sep))


def address_of(directory: str) -> str:
    """Returns the address by which clients refer to a local-mode directory."""
    return SCHEME + directory + (os.sep if directory[-1:].isspace() else "")  # Parsing strips spaces.

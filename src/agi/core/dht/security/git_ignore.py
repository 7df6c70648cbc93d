"""Keeps new key files out of git. They are usually created in the working directory, which is usually a project."""

from __future__ import annotations

import os
import re
from pathlib import Path

from agi.core.dht import system

GIT_IGNORE = ".gitignore"
_COMMENT = b"# Secret keys, listed by agi-dht.\n"
_SPECIAL = re.compile(rb"[\\*?\[ ]")


def ignore_in_git(path: Path) -> None:
    """Lists a file in the .gitignore beside it, also outside a repository, because `git init` may come later. Raises
    OSError if that fails inside one."""
    pattern = b"/" + re.sub(rb"[\r\n]", b"?", _SPECIAL.sub(rb"\\\g<0>", os.fsencode(path.name)))
    flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | system.O_NOFOLLOW | system.O_PLAIN
    try:
        with os.fdopen(os.open(path.with_name(GIT_IGNORE), flags, 0o666), "r+b", buffering=0) as file:
            listed = file.read()
            if pattern not in listed.splitlines():
                heading = b"" if _COMMENT in listed else _COMMENT
                file.write((b"\n" if listed and not listed.endswith(b"\n") else b"") + heading + pattern + b"\n")
    except OSError:
        if is_in_repository(path.resolve().parent):
            raise


def is_in_repository(directory: Path) -> bool:
    return any((parent / ".git").exists() for parent in (directory, *directory.parents))

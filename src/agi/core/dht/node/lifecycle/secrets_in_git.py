"""Warns if a node's private keys are tracked by git, which exposes them in every clone."""

from __future__ import annotations

import asyncio
import os
import subprocess
from pathlib import Path

import structlog

from agi.core.dht.config import Config
from agi.core.dht.runtime.working_directory import absolute

_log = structlog.get_logger("agi.core.dht.node.lifecycle.secrets_in_git")

GIT_S = 5.0
NAMED_MAX = 5


async def warn_of_tracked_keys(config: Config) -> None:
    """Logs a warning if git tracks the TLS keys or the encryption key file."""
    found = await asyncio.to_thread(_tracked_keys, config)  # A network file system may hang.
    if found:
        _log.warning(
            "keys_in_repository",
            files=found[:NAMED_MAX],
            reason="git tracks these private keys: every clone of the repository exposes them",
            advice="run `git rm --cached` on them, add them to .gitignore, and generate new ones",
        )


def _tracked_keys(config: Config) -> list[str]:
    found = _tracked(config.key_file.parent, config.key_file.name) if config.key_file is not None else []
    if config.security.certs:
        found += _tracked(absolute(config.security.certs), "*.key", "*.pem")
    return found


def _tracked(directory: Path, *names: str) -> list[str]:
    """Returns the tracked files that match these patterns, or an empty list without git or a repository."""
    try:
        if not any((parent / ".git").exists() for parent in (directory, *directory.parents)):
            return []
        command = ["git", "ls-files", "-z", "--", *names]
        said = subprocess.run(command, cwd=directory, capture_output=True, stdin=subprocess.DEVNULL, timeout=GIT_S)
    except (OSError, subprocess.SubprocessError):
        return []
    return [str(directory / os.fsdecode(name)) for name in said.stdout.split(b"\0") if name]

"""Refuses path settings that were not meant literally, because a node would create a directory of that name."""

from __future__ import annotations

import os
import re

from agi.core.dht import system
from agi.core.dht.errors import ConfigError
from agi.core.dht.runtime.working_directory import absolute

PATH_SETTINGS = frozenset(
    f"dht.{name}"
    for name in (
        "audit.path",
        "network.unix_socket",
        "redis.unix_socket",
        "security.certs",
        "storage.key_file",
        "storage.path",
    )
)
_VARIABLE = re.compile(r"\$(?:[A-Za-z_]\w*|\{[^}]*\}|\([^)]*\))")
"""As shells, Compose and Kubernetes write it."""
_BOOLEANS = frozenset(("true", "false", "yes", "no", "on", "off"))
"""The words that YAML reads as booleans."""


def check_path(name: str, path: str) -> None:
    """Raises ConfigError if the setting or option `name` has an unexpanded variable or a boolean as its path."""
    if variable := _VARIABLE.search(_below_known_directory(path)):
        problem = f"must be a path without variables, because {variable[0]} is not expanded"
        remedy = "write the path in full"
    elif path.lower() in _BOOLEANS:
        problem = "must be a path, not a boolean"
        remedy = f"write ./{path} if that is its name, or omit it for the default"
    else:
        return

    before, placeholder, _ = path.partition("{node_id}")
    literal = absolute(before + placeholder).parent if placeholder else absolute(path)
    is_literal = variable is None or variable[0] in str(literal)
    if is_literal and os.path.lexists(literal):
        remedy = (
            f"{system.quote(str(literal))} exists and may hold this node's data or keys, so move it to the intended "
            "place first, and then write that path in full"
        )
    raise ConfigError(f"{name} {problem}; got {path!r}: {remedy}")


def _below_known_directory(path: str) -> str:
    """Strips the working or home directory from the start of a path, because a `$` in their names is literal."""
    known = [str(absolute(os.curdir)), str(absolute("~"))] if "$" in path else []
    return min((path.removeprefix(directory + os.sep) for directory in known), key=len, default=path)

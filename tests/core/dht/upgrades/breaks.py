"""The deliberate breaks since the last release. Everything else that it documents must keep working."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple


class Break(NamedTuple):
    """One change that makes users edit a program or a deployment.

    Attributes:
        changelog: how its line in CHANGELOG.md starts.
        differences: matches what `lost.py` reports for it, if that can see it.
        edits: its upgrade step for the release's programs, as (file, old text, new text).
    """

    changelog: str
    differences: str = ""
    edits: tuple[tuple[str, str, str], ...] = ()


BREAKS: tuple[Break, ...] = (
    Break("Nodes, clients and workers of 0.17.0 are no longer supported beside this version"),
    Break("A finished job with a key has also changed if an input now has a different outcome"),
    Break('Under `if_changed="rerun"`, a finished job is blocked while an expired input is computed again'),
    Break("`agi-dht queue --wait` exits with 26 while a job has failed because of a dependency"),
    Break("`agi-dht queue` prints a job's key as the last column on a terminal too"),
    Break("A group of ranks belongs to its narrowest launch, whatever its `size`"),
    Break("A wait on a read-only store raises `ReadOnly` at once"),
    Break("A `dht://` path with a `..` part raises `ValueError`"),
    Break("A damaged record that has no other replica raises `StorageCorrupt`"),
    Break("`NextJob` refuses a queue that has limits"),
    Break("`load` refuses a table whose rows may begin with R's row names"),
)

HARMLESS: tuple[str, ...] = ("JobHandle: made by: mark is gone",)  # Only a queue makes handles.
"""Matches the differences that change no program's behavior."""


def unexplained(differences: Iterable[str]) -> list[str]:
    """Returns the differences from the last release that belong to no deliberate break."""
    patterns = [each.differences for each in BREAKS if each.differences] + list(HARMLESS)
    return [text for text in differences if not any(re.search(pattern, text) for pattern in patterns)]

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


BREAKS: tuple[Break, ...] = ()

HARMLESS: tuple[str, ...] = ()
"""Matches the differences that change no program's behavior."""


def unexplained(differences: Iterable[str]) -> list[str]:
    """Returns the differences from the last release that belong to no deliberate break."""
    patterns = [each.differences for each in BREAKS if each.differences] + list(HARMLESS)
    return [text for text in differences if not any(re.search(pattern, text) for pattern in patterns)]

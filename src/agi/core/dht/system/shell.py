"""Quotes the names and paths in the commands that messages suggest."""

from __future__ import annotations

import re
import shlex
import sys


def quote(*words: object) -> str:
    """Returns names or paths as words of a command that the user can paste into a shell."""
    if sys.platform == "win32":
        return " ".join(_quote_for_windows(str(word)) for word in words)
    return shlex.join(map(str, words))


def _quote_for_windows(word: str) -> str:
    """cmd knows only double quotes, in which PowerShell expands `$`. Such a word is quoted for PowerShell."""
    if re.fullmatch(r"[\w+=:./\\-]+", word):
        return word
    if re.search(r'[$`"%\u201c-\u201e]|\\$', word):
        return "'" + re.sub("['\u2018-\u201b]", r"\g<0>\g<0>", word) + "'"
    return f'"{word}"'

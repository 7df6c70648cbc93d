"""A suggested command can be pasted."""

from __future__ import annotations

import re
import shlex
import subprocess
from pathlib import Path

import pytest

from agi.core.dht import system
from agi.core.dht.storage import directory_kinds as kinds
from agi.core.dht.system import shell

AWKWARD = ["my data", "it's", 'a "b"', "$HOME", "a;b", "*", "{path}", "~", "größe", "a\\"]


@pytest.mark.posix
def test_the_shell_reads_each_word_unchanged() -> None:
    printed = subprocess.check_output(["sh", "-c", system.quote("printf", "%s\n", *AWKWARD)], encoding="utf-8")
    assert printed.splitlines() == AWKWARD


@pytest.mark.parametrize(
    ("word", "quoted"),
    [(r"C:\data", r"C:\data"), (r"C:\my data", r'"C:\my data"'), ("it's $5", "'it''s $5'"), ("a b\\", "'a b\\'")],
)
def test_words_are_quoted_for_windows(word: str, quoted: str) -> None:
    assert shell._quote_for_windows(word) == quoted


@pytest.mark.posix
@pytest.mark.parametrize("name", AWKWARD)
@pytest.mark.parametrize(
    ("marker", "purpose"),
    [
        (kinds.BACKUP_MARKER, kinds.Purpose.FILES),
        (kinds.BACKUP_MARKER, kinds.Purpose.NODE),
        ("x", kinds.Purpose.BACKUP),
    ],
)
def test_a_refused_directory_is_one_word(name: str, marker: str, purpose: kinds.Purpose, tmp_path: Path) -> None:
    directory = tmp_path / name
    directory.mkdir()
    (directory / marker).touch()
    command = re.findall("`(.*?)`", kinds.refusal(directory, purpose))[-1]
    assert shlex.split(command)[2] == str(directory)

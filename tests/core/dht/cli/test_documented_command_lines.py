"""Every command line in the documentation names a command and options that exist. This also covers those that
`test_documented_blocks.py` cannot run, such as the ones for other hosts."""

from __future__ import annotations

import itertools
import re
import shlex
from pathlib import Path

import click
import pytest

from agi.core.dht.cli.app import app
from agi.core.dht.runtime.entry_point import count_options

ROOT = Path(__file__).parents[4]
PAGES = [ROOT / "README.md", *sorted([*ROOT.glob("docs/**/*.md"), *ROOT.glob("design/*.md")])]
COMMAND = re.compile(r"^    +(?:\$ )?agi-dht ([a-z][^\[\n]*)$", re.MULTILINE)
"""A line with brackets is a synopsis."""


def test_documented_command_lines_parse() -> None:
    lines = [line for page in PAGES for line in COMMAND.findall(page.read_text("utf-8").replace("\\\n", " "))]
    assert len(lines) > 50
    for line in lines:
        words = itertools.takewhile(lambda word: word not in ("|", "||", "&&", ">", "<", "&"), shlex.split(line, True))
        # Click caches a command's help option, so later tests would find no -h unless it is named here.
        context = click.Context(app, help_option_names=["-h", "--help"])
        try:
            _, command, arguments = app.resolve_command(context, list(words))
            while isinstance(command, click.Group) and arguments and not arguments[0].startswith("-"):
                _, command, arguments = command.resolve_command(context, arguments)
            count_options(click.Context(command, context, **command.context_settings), arguments)
        except click.UsageError as error:
            pytest.fail(f"agi-dht {line}: {error}")

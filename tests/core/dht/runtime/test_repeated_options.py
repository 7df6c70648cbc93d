"""Counting the options of a command line, against the choices that made the line."""

from __future__ import annotations

import itertools
from collections import Counter

import click
import pytest

from agi.core.dht.runtime.entry_point import count_options

PIECES = {
    "--text a": "--text",
    "--text=": "--text",
    "--text --on": "--text",
    "-ta": "--text",
    "--number none": "--number",
    "--pair a b": "--pair",
    "--on": "--on",
    "--off": "--on",
    "--left": "--left",
    "--right": "--right",
    "--help": "--help",
    "word": None,
}
"""Parts of a command line, each with the option that it gives."""


def _parameters() -> list[click.Parameter]:
    return [
        click.Option(["--text", "-t"], default="default", callback=lambda *_: pytest.fail("a callback ran")),
        click.Option(["--number"], type=int, required=True),
        click.Option(["--pair"], nargs=2),
        click.Option(["--on/--off"], default=True),
        click.Option(["--left", "side"], flag_value="left"),
        click.Option(["--right", "side"], flag_value="right"),
    ]


def _count(command: click.Command, line: str) -> tuple[list[tuple[str, int]], list[str]]:
    counts, rest = count_options(click.Context(command), line.split())
    return [(option.opts[0], count) for option, count in counts.items()], rest


def test_options_are_counted_in_the_order_of_first_use() -> None:
    command = click.Command("test", params=_parameters())
    for pieces in itertools.product(PIECES, repeat=3):
        counts = Counter(PIECES[piece] for piece in pieces)
        rest = ["word"] * counts.pop(None, 0) + ["--on"]
        assert _count(command, " ".join(pieces) + " -- --on") == (list(counts.items()), rest), pieces


def test_a_group_leaves_the_options_of_its_command_alone() -> None:
    group = click.Group("test", params=_parameters())
    assert _count(group, "--on inner --on") == ([("--on", 1)], ["inner", "--on"])


@pytest.mark.parametrize("line", ["--unknown", "--text"])
def test_a_malformed_line_raises(line: str) -> None:
    with pytest.raises(click.UsageError):
        _count(click.Command("test", params=_parameters()), line)

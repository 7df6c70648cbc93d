"""Positional arguments with help text, which `--help` displays on click 8.5 and later."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import click

_SHOWS_HELP = "help" in inspect.signature(click.Argument.__init__).parameters


def argument(name: str, *, help: str = "", **attributes: Any) -> Callable[[Any], Any]:
    """Like `click.argument`, but accepts `help` on every click version."""
    if help and _SHOWS_HELP:
        attributes["help"] = help
    return click.argument(name, **attributes)

"""What a command does with an option that has no effect in the mode that was chosen.

It prints one warning and goes on, because scripts pass the same options to every step. A command refuses an option only
if ignoring it would lose data, give a wrong result or weaken security.
"""

from __future__ import annotations

import click
from click.core import ParameterSource

from agi.core.dht.cli import output


def given_options(*options: str) -> list[str]:
    """Returns those of `options` that the user typed on the command line, before or after the command's name."""
    if (context := click.get_current_context(silent=True)) is None:
        return []
    typed = {
        option
        for param in context.command.params
        if context.get_parameter_source(str(param.name)) is ParameterSource.COMMANDLINE
        or any(each in context.meta for each in param.opts)
        for option in param.opts
    }
    return [option for option in options if option in typed]


def warn_unused(*options: str, when: str) -> None:
    """Warns "OPTION has no effect" followed by `when`, for each of these options that the user typed."""
    for option in given_options(*options):
        warn_ignored(option, when=when)


def warn_ignored(what: str, *, when: str) -> None:
    """Like `warn_unused`, but always warns. It is for input that is not a whole option, such as one setting of
    --set."""
    output.note(f"warning: {what} has no effect {when}")

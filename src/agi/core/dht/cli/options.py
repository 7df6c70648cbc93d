"""What a command does with an option that has no effect in the mode that was chosen. It never ignores one silently."""

from __future__ import annotations

import click
from click.core import ParameterSource

from agi.core.dht.cli import output


def given(*options: str) -> list[str]:
    """Returns those of the running command's options that are on the command line, before or after its name."""
    context = click.get_current_context()
    typed = {
        option
        for param in context.command.params
        if context.get_parameter_source(str(param.name)) is ParameterSource.COMMANDLINE
        or any(each in context.meta for each in param.opts)
        for option in param.opts
    }
    return [option for option in options if option in typed]


def refuse(*options: str, why: str) -> None:
    """Raises UsageError if one of the options was given. `why` continues a sentence that begins with the option."""
    for option in given(*options):
        raise click.UsageError(f"{option} {why}")


def warn_unused(*options: str, when: str) -> None:
    """Prints a warning for each option that was given. It suits options that cannot change the outcome, and that a
    script passes to every step, such as the deadline of a dry run."""
    for option in given(*options):
        output.note(f"warning: {option} has no effect {when}")

"""The shared entry point of all commands. It ensures that the standard streams are open, and turns an error into one
line on stderr and an exit code."""

from __future__ import annotations

import contextlib
import io
import os
import re
import stat
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click

from agi.core.dht import system
from agi.core.dht.errors import DHTError, OutcomeUnknown, Unavailable, printable
from agi.core.dht.runtime.stdio import occupy_streams


class _Path(click.Path):
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "":  # It would mean the working directory.
            self.fail("the path is empty; is a shell variable unset?", param, ctx)
        return super().convert(value, param, ctx)


FILE = _Path(path_type=Path)
"""The click type for options that take a file path."""
INTERRUPTED_EXIT_CODE = 130
"""128 + SIGINT, as in shells."""
_EXTRA_ADDRESSES = re.compile(r"Got unexpected extra arguments? \((\S+:\d+,? ?)+\)")
"""Matches click's error for extra arguments that look like node addresses."""
_HELP: dict[str, Any] = {"help_option_names": ["-h", "--help"], "show_default": True}
_OVERRIDABLE_OPTIONS = frozenset(
    {"--connect", "--identity", "--consistency", "--certs", "--cluster", "--sort"}
    | {"--port", "--host", "--advertise", "--node-id", "--per-host", "--storage", "--path"}
)
"""Text options that hold one setting, so that a later value overrides an earlier one, such as that of an alias. Numbers
do so too."""
_UNREPEATABLE_OPTIONS = frozenset(
    {"delete --prefix", "search --where", "search --under", "queue --add", "snapshot --delete", "recover --lost"}
)
"""Options that select what a command acts on. If the last one won, the command would skip or change the wrong data."""


def run(
    command: click.Command,
    arguments: Sequence[str] | None = None,
    *,
    name: str,
    describe: Callable[[DHTError], str] = str,
) -> int:
    """Runs a command and returns its exit code. errors.py defines a code for each error class; usage errors exit with
    2.

    Commands pass their identity to clients and subprocesses through environment variables, so the environment is
    restored afterwards for callers that run several commands.
    """
    open_streams()
    environment = dict(os.environ)
    try:
        check_repeated_options(command, sys.argv[1:] if arguments is None else arguments, name)
        # On Windows, click would expand `*`, `~` and `%NAME%` even in quoted keys and values.
        ended = command.main(arguments, prog_name=name, standalone_mode=False, windows_expand_args=False, **_HELP)
    except SystemExit as end:
        return end.code if isinstance(end.code, int) else 0
    except click.Abort:
        return INTERRUPTED_EXIT_CODE
    except click.ClickException as error:
        if isinstance(error, click.UsageError) and _EXTRA_ADDRESSES.match(error.message):
            advice = "Write several addresses as one word: HOST:PORT,HOST:PORT"
            error = click.UsageError(f"{error.message}. {advice}", error.ctx)
        error.show()
        return error.exit_code
    except DHTError as error:
        few = error.answered < error.needed and isinstance(error, Unavailable | OutcomeUnknown)
        missing = "; `agi-dht status` names the missing nodes" if few else ""
        sys.stderr.write(f"error: {printable(describe(error))}{missing}\n")
        return error.exit_code
    finally:
        for variable in os.environ.keys() - environment.keys():
            del os.environ[variable]
        os.environ.update(environment)
    return ended if isinstance(ended, int) else 0


def check_repeated_options(command: click.Command, arguments: Sequence[str], name: str) -> None:
    """Warns if a repeated option overrides its earlier value. Raises UsageError for options that exclude each other, or
    if the command would do only a part of its job, as with `delete --prefix a --prefix b`."""
    context = click.Context(command, info_name=name, resilient_parsing=True, **_HELP, **command.context_settings)
    counts, rest = count_options(context, arguments)
    seen: dict[str | None, click.Option] = {}
    for option, count in counts.items():
        first = option.opts[0]
        earlier = seen.setdefault(option.name, option)
        if option.multiple:
            continue
        if earlier is not option:
            context.fail(f"{earlier.opts[0]} cannot be combined with {first}")
        if count == 1:
            continue
        is_number = isinstance(option.type, click.types.IntParamType | click.types.FloatParamType)
        if f"{name.split()[-1]} {first}" in _UNREPEATABLE_OPTIONS:
            context.fail(f"{first} may be given only once")
        if not (option.is_flag or is_number or first in _OVERRIDABLE_OPTIONS):
            click.echo(f"warning: {first} has no effect if it is given again later", err=True)
    if isinstance(command, click.Group) and rest and rest[0] in command.commands:
        check_repeated_options(command.commands[rest[0]], rest[1:], f"{name} {rest[0]}")


def count_options(context: click.Context, arguments: Sequence[str]) -> tuple[dict[click.Option, int], list[str]]:
    """Returns how often each option of the context's command is given, in the order of first use, and the other words.

    click keeps only an option's last value, so this parses the words for a stand-in whose options keep them all. It
    converts no value and runs none of the command's callbacks. Raises UsageError, unless the context is resilient.
    """
    counts: dict[click.Option, int] = {}

    def stand_in(number: int, option: click.Option) -> click.Option:
        def record(_context: click.Context, _parameter: click.Parameter, given: Any) -> None:
            if given:
                counts[option] = given if option.is_flag else len(given)

        names = [f"option_{number}", *option.opts, *option.secondary_opts]
        if option.is_flag:
            return click.Option(names, count=True, callback=record)
        return click.Option(names, multiple=True, nargs=option.nargs, type=click.UNPROCESSED, callback=record)

    options = [each for each in context.command.get_params(context) if isinstance(each, click.Option)]
    command = click.Command(None, params=[stand_in(*each) for each in enumerate(options)], add_help_option=False)
    parsed = command.make_context(
        context.info_name,
        list(arguments),
        resilient_parsing=context.resilient_parsing,
        allow_interspersed_args=context.allow_interspersed_args,
        allow_extra_args=True,
    )
    return counts, parsed.args


def open_streams() -> None:
    """Connects closed standard streams to /dev/null, and prepares the terminal.

    Write errors on stderr are ignored, so that the result and exit code do not depend on stderr having a reader.
    """
    occupy_streams()
    system.prepare_terminal()
    sys.stdin = sys.stdin or os.fdopen(0, "r", closefd=False)
    sys.stdout = sys.stdout or os.fdopen(1, "w", closefd=False)
    if sys.stderr is sys.__stderr__:  # The application has not replaced it.
        sys.stderr = io.TextIOWrapper(
            _BestEffortFile(2, "w", closefd=False), "utf-8", "backslashreplace", line_buffering=True
        )


class _BestEffortFile(io.FileIO):
    """A file that ignores write errors."""

    def write(self, data: Any) -> int:
        left = memoryview(data).cast("B")
        size = len(left)
        with contextlib.suppress(OSError):
            while left:
                left = left[super().write(left) or size :]  # `None` means that a non-blocking file is full.
        return size


def signals_launcher_exit(stream: int) -> bool:
    """Returns whether the stream is a pipe, socket or terminal, on which EOF shows that the other process is gone."""
    mode = os.fstat(stream).st_mode
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) or os.isatty(stream)

"""Logging for a node process: one event per line, on stderr.

A log call never raises or blocks, because it often comes just before a failure is reported. The caller renders the line
and a background thread writes it. Only a critical line waits briefly to be written, because a crash may follow.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

import structlog

from agi.core.dht.observability.background_writer import TextStream, Writer
from agi.core.dht.observability.log_rotation import LOG_BYTES_MAX
from agi.core.dht.observability.rendering import Event, Renderer, render_console, render_json

ANNOUNCE_AFTER_S = 0.2
"""How long the node's startup line on stdout waits for earlier log lines to be written."""
CRITICAL_S = 0.1
"""How long logging at the critical level blocks until the line is written. After one such timeout, it no longer
blocks."""

_writer: Writer | None = None


def configure(level: str, form: str) -> None:
    """Sets up logging at `level` (`debug` to `error`) in the format `json`, `console`, or `auto` to pick one.

    Logs go to stderr, because stdout is reserved for the startup announcement. From now on, Python's other stderr
    output also goes through the log writer.
    """
    global _writer
    descriptor = _stderr()
    console = form == "console" or (form == "auto" and os.isatty(descriptor))
    render = Renderer(render_console if console else render_json)
    writer = _writer = Writer(
        descriptor, lambda count: render(None, "warning", {"event": "log_lines_dropped", "count": count})
    )
    structlog.configure(
        processors=[render],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=lambda *_: _LogLines(writer),
        cache_logger_on_first_use=True,
    )
    # Use the same format for stdlib log records from the client, the transports and other libraries.
    logging.basicConfig(level=level.upper(), handlers=[_StdlibHandler(render, writer)], force=True)
    logging.captureWarnings(True)
    sys.stderr = TextStream(writer, descriptor)


def announce(line: str) -> None:
    """Writes a line to stdout without blocking the node, after trying to flush earlier log lines."""
    if _writer is not None:
        _writer.flush(ANNOUNCE_AFTER_S)
    Writer(sys.stdout.fileno()).put(line.encode() + b"\n")


_libraries = 0
"""The number of nodes that run inside an application's process and currently log through the standard `logging`
module."""
_AS_LIBRARY: list[structlog.typing.Processor] = [
    structlog.stdlib.filter_by_level,
    structlog.processors.format_exc_info,
    structlog.processors.KeyValueRenderer(key_order=["event"]),
]


@contextlib.contextmanager
def library_logging() -> Iterator[None]:
    """Sends the node's structlog events to the standard `logging` module for the duration of the block. By default,
    that shows only warnings and errors.

    An application's own structlog configuration takes precedence.
    """
    global _libraries
    if not structlog.is_configured():
        structlog.configure(
            processors=_AS_LIBRARY,
            wrapper_class=structlog.stdlib.BoundLogger,
            logger_factory=logging.getLogger,  # structlog's own factory replaces the application's logger class.
        )
    _libraries += 1
    try:
        yield
    finally:
        _libraries -= 1
        if not _libraries and structlog.get_config()["processors"] is _AS_LIBRARY:
            structlog.reset_defaults()


def reopen_file() -> None:
    """Reopens a rotated log file now instead of at the next line, for a process whose children inherit its stderr."""
    if _writer is not None:
        _writer.file.follow()


def limit_file(bytes_max: int, *, spares_others: bool = False) -> None:
    """Limits the file behind stderr to `bytes_max` (0 for no limit) by dropping its oldest lines. With `spares_others`,
    only lines that this process has written are dropped."""
    if _writer is not None and bytes_max:
        _writer.file.spares_others = spares_others
        _writer.file.bytes_max = bytes_max


def open_log(path: str | Path) -> BinaryIO:
    """Opens a log file for appending. A new one is private, because log lines name keys. Raises OSError."""
    return open(path, "ab", opener=lambda name, flags: os.open(name, flags, 0o600))


def log_to(path: str | Path) -> None:
    """Appends stderr and all later log lines to another file, and closes the current one. Beyond LOG_BYTES_MAX,
    the file loses its oldest lines. Raises OSError."""
    with open_log(path) as file:
        if _writer is not None:
            _writer.redirect(file.fileno(), LOG_BYTES_MAX)
        os.dup2(file.fileno(), 2)


def lines_dropped() -> int:
    """Returns how many log lines this process dropped because stderr was blocked for too long."""
    return 0 if _writer is None else _writer.dropped


def _stderr() -> int:
    try:
        return sys.stderr.fileno()
    except (AttributeError, OSError, ValueError):  # stderr is missing or is not a real file.
        return os.open(os.devnull, os.O_WRONLY)


class _LogLines:
    """The structlog logger that passes rendered lines to the writer."""

    def __init__(self, writer: Writer) -> None:
        self.debug = self.info = self.warning = self.error = self.exception = writer.put
        self._writer = writer
        self._late = False

    def critical(self, line: bytes) -> None:
        """Writes and flushes a line, which may be the last before a crash. Stops flushing after one timeout."""
        self._writer.put(line)
        self._late = self._late or not self._writer.flush(CRITICAL_S)


class _StdlibHandler(logging.Handler):
    """Renders stdlib `logging` records like structlog events."""

    def __init__(self, render: Renderer, writer: Writer) -> None:
        super().__init__()
        self._render = render
        self._writer = writer

    def emit(self, record: logging.LogRecord) -> None:
        try:
            text = record.getMessage()
        except Exception:  # noqa: BLE001  # The arguments may not match the format, or may fail to render.
            text = str(record.msg)
        event: Event = {"event": text, "logger": record.name}
        if record.exc_info:
            event["exc_info"] = record.exc_info
        if record.stack_info:
            event["stack"] = record.stack_info
        self._writer.put(self._render(None, record.levelname.lower(), event))

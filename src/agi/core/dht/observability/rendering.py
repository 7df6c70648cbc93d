"""Renders log lines. Rendering never raises, and values are escaped to prevent log injection."""

from __future__ import annotations

import json
from collections.abc import Callable, MutableMapping
from typing import Any, TypeAlias

import structlog

from agi.core.dht.errors import printable

LINE_CHARACTERS_MAX = 16 * 1024
"""If a log line would be longer than this, its field values are truncated."""
VALUE_CHARACTERS_MAX = 1024
TRACEBACK_CHARACTERS_MAX = 8 * 1024

Event: TypeAlias = MutableMapping[str, Any]
"""One log event. `event` is its name, and the other entries are its fields."""


class Renderer:
    """A structlog processor that renders a line as bytes. `form` is `render_json` or `render_console`."""

    def __init__(self, form: Callable[[Event], str]) -> None:
        self._form = form
        self._stamp = structlog.processors.TimeStamper(fmt="iso")

    def __call__(self, logger: Any, level: str, event: Event) -> bytes:
        for cut in (False, True):  # The second pass truncates values to plain text, so it cannot fail.
            try:
                if not cut:
                    event = self._stamp(logger, level, structlog.processors.add_log_level(logger, level, event))
                    event = structlog.processors.format_exc_info(logger, level, event)
                text = self._form({key: _cut(key, value) for key, value in event.items()} if cut else {**event})
            except Exception:  # noqa: BLE001  # The `repr` of a value may fail, for example.
                continue
            if cut or len(text) <= LINE_CHARACTERS_MAX:
                return text.encode("utf-8", "backslashreplace") + b"\n"
        return b'{"event": "log_line_not_rendered", "level": "error"}\n'


def render_json(event: Event) -> str:
    """Returns one JSON object in ASCII. `logged_by` lets a log collector tell it from an application's lines."""
    return _JSON.encode({**event, "logged_by": "agi-dht"})


def render_console(event: Event) -> str:
    """Returns a coloured console line, followed by an indented traceback if there is one."""
    traceback = event.pop("exception", None)
    name = event.pop("event", "")
    shown = {key: _escape(value) for key, value in event.items()}
    if "timestamp" in shown:
        shown["timestamp"] = f"{shown['timestamp'][:19]}Z"  # without microseconds
    text: str = _CONSOLE(None, "", {"event": printable(str(name)), **shown})
    if traceback is not None:
        text += "".join(f"\n    {printable(line)}" for line in str(traceback).splitlines())
    return text


class _Plain(str):
    """A string whose `repr` is the string itself, so that structlog's console renderer does not quote already escaped
    text again."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def _escape(value: object) -> str:
    if isinstance(value, str):
        return value if value.isprintable() else _Plain(repr(value))
    return _Plain(printable(_text(value)))


def _text(value: object) -> str:
    try:
        return repr(value)
    except Exception:  # noqa: BLE001  # The rest of the log line is still useful.
        return f"<a {type(value).__name__} that cannot be shown>"


def _cut(key: str, value: object) -> object:
    if value is None or isinstance(value, bool | float):
        return value
    text = value if isinstance(value, str) else _text(value)
    limit = TRACEBACK_CHARACTERS_MAX if key == "exception" else VALUE_CHARACTERS_MAX
    if len(text) <= limit:
        return text
    half = limit // 2
    return f"{text[:half]} ... {len(text) - 2 * half} characters ... {text[-half:]}"


_JSON = json.JSONEncoder(default=_text)
_CONSOLE = structlog.dev.ConsoleRenderer(0, pad_level=False, exception_formatter=structlog.dev.plain_traceback)

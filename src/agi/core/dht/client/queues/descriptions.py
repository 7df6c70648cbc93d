"""Turns a job's exception into text. That runs the application's code, which may block or raise, so it happens once, in
the thread or task that ran the job."""

from __future__ import annotations

import contextlib
import logging
import traceback
from asyncio import CancelledError
from collections.abc import Callable

_log = logging.getLogger("agi.core.dht.client")

TRACEBACK_PART_MAX = 500
"""The most characters that are kept of one frame or message."""


class DescribedFailure(Exception):
    """Stands for a job's exception inside the worker.

    Attributes:
        is_final: whether the job must not be retried.
    """

    def __init__(self, error: object, to_text: Callable[[object], str] = repr, *, is_final: bool = False) -> None:
        super().__init__(describe(error, to_text))
        self.traceback = _traceback_of(error) if isinstance(error, BaseException) else ""
        self.is_final = is_final

    def as_final(self) -> DescribedFailure:
        self.is_final = True
        return self


def describe(error: object, to_text: Callable[[object], str] = repr) -> str:
    try:
        return to_text(error)
    except (Exception, SystemExit):  # noqa: BLE001  # A broken `__repr__` must not stop the worker.
        return type(error).__name__


def log_failure(error: BaseException, job_name: str, queue: str, *, is_final: bool = False) -> DescribedFailure:
    """Logs and describes a job's exception, unless that has been done."""
    if isinstance(error, DescribedFailure):
        return error
    failure = DescribedFailure(error, is_final=is_final)
    with contextlib.suppress(Exception, SystemExit):  # The handlers format the exception again.
        _log.warning("the job %s of %r failed: %s", job_name, queue, str(failure), exc_info=error)
    return failure


def _traceback_of(error: BaseException) -> str:
    """Formats a traceback, from the job's own first frame on."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_globals.get("__name__", "").startswith("agi.core.dht.client."):
        frames = frames.tb_next
    if frames is None and isinstance(error, CancelledError):  # The job runs on in its thread.
        return ""
    try:
        parts = traceback.format_exception(None, error, frames)
    except (Exception, SystemExit):  # noqa: BLE001  # It reads attributes, which the exception may compute.
        parts = ["Traceback (most recent call last):\n", *traceback.format_tb(frames), describe(error)]
    most = TRACEBACK_PART_MAX  # A long message would leave no room for frames.
    return "".join(each if len(each) <= most else f"{each[:most]}...\n" for each in parts).rstrip()

"""Detects that a node's writes have stopped making progress, whatever the cause.

The node's periodic work samples the state of the write path, so a write pays nothing for it. A write that is pending
in the same stage at every sample for STALL_S is a stall. A busy node also has pending writes at every sample, but
they are in a different commit group each time.
"""

from __future__ import annotations

from collections.abc import Callable

import structlog

_log = structlog.get_logger("agi.core.dht.node.stall")

STALL_S = 5.0
"""How long writes must make no progress before the node reports them as stalled. It exceeds the default request
timeout, so callers have already seen errors by then."""
SAMPLE_MAX_S = 1.0
"""The most time that one check adds to a stall's duration. A longer gap between checks means that the whole process was
paused, which is not a stall."""

Probe = Callable[[], tuple[str, int] | None]
"""A function that inspects one stage of the write path. It returns what writes are waiting for and a number that
changes when they progress, or None if no write is waiting."""


class _Stage:
    """A stage of the write path at which writes can get stuck, such as the commit to disk, and how long they have
    waited there."""

    def __init__(self, probe: Probe) -> None:
        self.probe = probe
        self.pending: tuple[str, int] | None = None
        self.waited_s = 0.0


class StallDetector:
    """Detects that a node's writes are stuck, by periodically checking each stage at which they can wait.

    Attributes:
        reason: why writes are stalled, or an empty string.
        stalled_s: how long they have made no progress, or 0 if they are not stalled.
    """

    def __init__(self, *probes: Probe) -> None:
        self._stages = [_Stage(probe) for probe in probes]
        self._sampled_at = 0.0
        self.reason = ""
        self.stalled_s = 0.0

    def sample(self, now: float) -> None:
        """Checks whether writes have progressed at each stage of the write path, and logs when a stall begins or
        ends."""
        elapsed_s = min(now - self._sampled_at, SAMPLE_MAX_S)
        self._sampled_at = now

        cause = ""
        longest_s = 0.0
        for stage in self._stages:
            before = stage.pending
            stage.pending = stage.probe()
            if stage.pending is None or stage.pending != before:
                stage.waited_s = 0.0
                continue
            stage.waited_s += elapsed_s
            if stage.waited_s >= max(STALL_S, longest_s):
                cause = stage.pending[0]
                longest_s = stage.waited_s

        reason = cause and f"writes have stalled for more than {STALL_S:g} s: {cause}"
        if reason and reason != self.reason:
            _log.error("writes_stalled", reason=reason)
        elif self.reason and not reason:
            _log.info("writes_resumed", stalled_s=round(self.stalled_s, 1))

        self.reason = reason
        self.stalled_s = longest_s

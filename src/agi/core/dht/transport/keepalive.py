"""Keepalive: decides when to ping a silent peer, and when to close its link.

A link that is waiting for a response pings once per interval, and closes after the idle timeout. An idle link pings
only once every IDLE_PING_INTERVALS intervals, because nothing is waiting on it and each ping wakes two processes. In a
cluster of n nodes, that would be n wake-ups per second on every node.
"""

from __future__ import annotations

import enum

IDLE_PING_INTERVALS = 15


class KeepaliveAction(enum.Enum):
    FINE = "nothing to do"
    ASK = "send a ping"
    GONE = "close the link"


class Keepalive:
    """The keepalive state of one link.

    Args:
        ping_interval_s: how often `judge` is called.
        idle_timeout_s: how long the peer may stay silent while a response is outstanding.

    >>> keepalive = Keepalive(1.0, 5.0, now=0.0)
    >>> [keepalive.judge(0.0, at, at, unanswered=False).name for at in (1.0, 14.0, 15.0)]
    ['FINE', 'FINE', 'ASK']
    >>> [keepalive.judge(0.0, at, at, unanswered=True).name for at in (16.0, 20.0, 21.0)]
    ['ASK', 'ASK', 'GONE']
    """

    __slots__ = ("_idle_timeout_s", "_ping_interval_s", "_waiting_since")

    def __init__(self, ping_interval_s: float, idle_timeout_s: float, now: float) -> None:
        self._ping_interval_s = ping_interval_s
        self._idle_timeout_s = idle_timeout_s
        self._waiting_since = now

    def judge(self, heard_at: float, due: float, now: float, *, unanswered: bool) -> KeepaliveAction:
        """Returns whether to ping the peer, close the link or do nothing.

        Args:
            heard_at: when data last arrived from the peer.
            due: when this call was scheduled. A stalled process (suspended, or in a long loop iteration) reads nothing,
                so the delay does not count as the peer's silence.
            unanswered: whether a response, or the rest of a message, is outstanding.
        """
        stalled_s = max(0.0, now - due)
        silent_s = now - heard_at - stalled_s
        if silent_s < self._ping_interval_s or not unanswered:
            self._waiting_since = now
            return (
                KeepaliveAction.ASK if silent_s >= IDLE_PING_INTERVALS * self._ping_interval_s else KeepaliveAction.FINE
            )
        self._waiting_since = min(now, self._waiting_since + stalled_s)
        return KeepaliveAction.GONE if now - self._waiting_since > self._idle_timeout_s else KeepaliveAction.ASK

"""The timings of a call's path through the client, in seconds. After a node stops responding:

| by | the client |
|---|---|
| READ_LATE_MAX_S | has handed its direct reads to a coordinator |
| SILENT_S / 2 | asks a witness whether the node is busy |
| SILENT_S | avoids the node, and moves the batches that are safe anywhere |
| MOVE_AFTER_S (protocol/registers/consensus.py) | moves the other consensus operations |
| PUT_LATE_S | has handed over its direct puts, even if the node answers pings |

Those must rise in this order, and leave REPLY_S of the default timeout of 2 s. A working coordinator must not look
silent, so it reports progress more often than SILENT_S (node/handlers/progress.py).
runtime/retry_policy.py has the pauses between retries.
"""

from __future__ import annotations

from agi.core.dht.protocol.timers import TICK_S

HOLD_S = 0.001
"""The longest that a small batch waits for more calls. It also waits at most half the latency of a small write."""
STALL_S = TICK_S + 0.05
"""A longer gap between ticks means that this process has stalled, so replies may be waiting unread."""
WAKE_S = 1.0
"""If it stalls past a deadline, the deadline is extended by the length of the stall, up to this limit."""
FALLBACK_AFTER_S = 0.1
"""If no replica answers a blocking thread within this time, the event loop takes over, because it can fail over."""
READ_LATE_MIN_S = 0.01
READ_LATE_MAX_S = 0.25
"""A direct read goes to a coordinator after the 99th percentile within these bounds, or after half of its timeout."""
SILENT_S = 0.25
SILENT_WRITES = 4
"""A node is gone after SILENT_S at the earliest, or SILENT_WRITES times the latency of a write or of the witness."""
NOTICE_LASTS_S = 0.15
"""For how long a coordinator's notice shows that a request is waiting there, and not for a transfer."""
OVERTAKEN_S = 2 * SILENT_S
"""How long a large reply may take from a node that is sending others and is not busy."""
LOCK_PING_S = 2 * SILENT_S
"""How often a lock's waiter pings the coordinator."""
BUSY_S_MAX = 4.0
ANSWER_S_MAX = 10.0
"""The longest that a witness's answer is trusted, and that it is awaited."""
STALLS_S_MAX = 2.0
"""How long the client's own stalls can postpone a witness's verdict."""
PUT_LATE_S = 1.0
"""A direct put goes to a coordinator after this time, or after half of its timeout."""
DETOUR_S = 1.0
"""For how long after a failure puts avoid the direct route, and blocking threads their own sockets."""
REPAIR_TIMEOUT_S = 5.0
"""The timeout for a coordinator to update a replica that missed a put."""
LARGE_WRITE_PATIENCE = 0.6
"""The share of its timeout for which a large write stays with a coordinator that only answers pings."""
INTENT_WAIT_S = 2.0
"""For how long a request that may be waiting for a write intent stays with a coordinator that only answers pings."""
REPLY_S = 0.5
"""A batch stops waiting for a link this long before its deadline, or with a quarter of its time left if that is less.
Sent any later, it might end with an unknown outcome."""
MARGIN_S = 0.15


def node_timeout_ms(left_s: float) -> int:
    """Returns the timeout for a node. It ends first, so that its error arrives before the client's own deadline."""
    return max(1, int(1000 * (left_s - min(MARGIN_S, left_s / 4))))

"""Settings with which real nodes notice a failure quickly."""

from __future__ import annotations

from process_harness import ONE_CLOCK

QUICK = {
    **ONE_CLOCK,
    "health.heartbeat_interval_ms": "200",
    "health.probe_timeout_ms": "100",
    "health.suspicion_mult": "2",
    "health.suspicion_max_mult": "2",
    "observability.log_format": "json",
}

"""Formats certificate times and expiry errors."""

from __future__ import annotations

from datetime import UTC, datetime

ADMIN_RENEWAL_S = 120 * 86400.0
"""How long before its expiry the admin identity of the personal CA is renewed."""


def expired_message(source: str, who: str, until: float) -> str:
    """Returns the error message for an expired certificate."""
    return f"{source}: the certificate of {who} expired at {iso_time(until)}: issue a new one with `agi-dht certs`"


def iso_time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="seconds")

"""Formats certificate times, and the errors for expired and revoked certificates."""

from __future__ import annotations

from datetime import UTC, datetime

ADMIN_RENEWAL_S = 120 * 86400.0
"""How long before its expiry the admin identity of the personal CA is renewed."""


def expired_message(source: str, who: str, until: float) -> str:
    """Returns the error message for an expired certificate."""
    return f"{source}: the certificate of {who} expired at {iso_time(until)}: issue a new one with `agi-dht certs`"


def revoked_message(who: str, mark: int) -> str:
    """Returns the error message for an identity that was issued before its user's revocation at `mark`."""
    return (
        f"{who} was revoked: only an identity issued later is valid. If this one was, a clock was wrong: reissue it "
        f"with `agi-dht certs user --after {iso_time(mark)}`"
    )


def iso_time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="seconds")

"""Formats certificate times, and the errors for expired and revoked certificates."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from pathlib import Path

from agi.core.dht import system
from agi.core.dht.protocol.access import Principal

ADMIN_RENEWAL_S = 120 * 86400.0
"""How long before its expiry the admin identity of the personal CA is renewed."""


def expired_message(source: str, who: str, until: float) -> str:
    """Returns the error message for an expired certificate."""
    return f"{source}: the certificate of {who} expired at {iso_time(until)}: issue a new one with `agi-dht certs`"


def revocation_message(who: Principal, mark: int, certs: Path | None = None) -> str:
    """Returns the error message for an identity that was issued before its user's revocation at `mark`."""
    return (
        f"{who} was revoked, and only an identity issued later is valid: to restore access, run "
        f"{reissue_command(who, mark, certs)} where the CA's key is"
    )


def reissue_command(who: Principal, after: int, certs: Path | None) -> str:
    """Returns the command that issues a user's identity with a later date than `after`, whatever the issuer's clock."""
    roles = [word for role in who.roles for word in ("--role", role)]
    place = () if certs is None else ("--certs", certs)
    return f"`agi-dht certs user {system.quote(who.name, *roles, '--after', iso_time(after), *place)}`"


def with_directory(message: str, certs: Path) -> str:
    """Names the CA directory in a message's `reissue_command`, unless the node has named one."""
    return re.sub(
        r"`agi-dht certs user [^`]* --after [^` ]+(?=`)",
        lambda found: f"{found[0]} {system.quote('--certs', certs)}",
        message,
    )


def iso_time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="seconds")

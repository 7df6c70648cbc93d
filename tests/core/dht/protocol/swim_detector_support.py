"""Member lists for the failure detector."""

from __future__ import annotations

from agi.core.dht.protocol.swim.detector import (
    Roster,
)
from agi.core.dht.types import MemberStatus

ALIVE, SUSPECT, DEAD, LEFT = MemberStatus


def roster(*names: str) -> Roster:
    return Roster((name, f"disk of {name}") for name in names)

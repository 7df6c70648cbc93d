"""Keeps checking the connections and calls that a process has admitted.

TLS verifies a certificate only during the handshake, and a call is authorized when it starts. Both may outlast the
certificate, the trust in its CA, or the user's roles.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.access import Permissions, Principal
from agi.core.dht.security.identity import Identity

RECHECK_S = 1.0


@dataclass(eq=False, slots=True)
class Admission:
    """An open connection or a running call.

    Attributes:
        end: ends it, for the given reason.
        who: the authenticated peer, once it is known.
        ca_removals: how many times a CA had been removed from the trusted ones before the TLS handshake, so that a
            later removal can be detected. None without TLS.
        apply_permissions: applies the peer's permissions after the roles have changed. If it raises a DHTError, the
            connection or call ends with that error.
    """

    end: Callable[[DHTError], None]
    who: Principal | None = None
    ca_removals: int | None = None
    apply_permissions: Callable[[Permissions | None], None] | None = None


class Admissions:
    """The admissions of one process. The caller that adds one discards it when the connection or call is over."""

    def __init__(self, identity: Identity) -> None:
        self.identity = identity
        self._open: dict[Admission, None] = {}

    def add(self, admission: Admission) -> None:
        self._open[admission] = None

    def discard(self, admission: Admission) -> None:
        self._open.pop(admission, None)

    def recheck(self, authorize: Callable[[Admission], None] | None = None) -> None:
        """Ends the admissions whose certificate is no longer valid, and those for which `authorize` raises."""
        for admission in list(self._open):
            try:
                self.identity.recheck(admission.who, admission.ca_removals)
                if authorize is not None:
                    authorize(admission)
            except DHTError as error:
                self.discard(admission)
                admission.end(error.with_traceback(None))

    async def keep(self) -> None:
        """Rechecks the certificates periodically, until cancelled."""
        while True:
            await asyncio.sleep(RECHECK_S)
            self.recheck()

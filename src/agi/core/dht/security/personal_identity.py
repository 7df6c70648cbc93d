"""A client's identity from the personal CA (security/personal.py). It renews itself wherever the CA's key is."""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path

from agi.core.dht.errors import ConfigError, DHTError
from agi.core.dht.protocol.access import ADMIN
from agi.core.dht.runtime.nfs import refresh_directory
from agi.core.dht.security import personal
from agi.core.dht.security.expiry import ADMIN_RENEWAL_S
from agi.core.dht.security.files import fingerprint
from agi.core.dht.security.identity import Identity, file_reader

RETRY_S = 3600.0
"""How long an identity that is still valid stays in use after its renewal was attempted."""


class PersonalIdentity(Identity):
    """The admin identity in the personal CA's directory. Raises ConfigError, IdentityRefused."""

    is_personal = True
    follows_file = True

    def __init__(self, directory: Path) -> None:
        path = directory / f"{ADMIN}.pem"
        self._directory = directory
        self._read_file = file_reader(path)
        self._renewed: bytes | None = None
        self._renewed_from: object = None
        """The state of the directory's files at the last renewal. A read-only directory cannot save the result."""
        self._retry_at = 0.0
        super().__init__(self._newest, str(path))

    def _newest(self) -> bytes | None:
        renewed, self._renewed = self._renewed, None
        return renewed or self._read_file()

    def _files(self) -> object:
        names = f"{ADMIN}.pem", f"{ADMIN}.revoked", "ca.key", "ca.crt", "ca.next"
        return fingerprint(*(self._directory / name for name in names))

    def _is_due(self) -> bool:
        return time.time() > max(self.principal.until - ADMIN_RENEWAL_S, self._retry_at)

    def refresh(self) -> bool:
        if (
            self._renewed_from is not None
            and self._renewed_from == self._files()
            and not (self._is_due() or self.has_expired)
        ):
            return False
        try:
            changed = super().refresh()
        except DHTError:
            if not self._renew():
                raise
            return super().refresh()
        if self._is_due() and self._renew():
            return super().refresh()
        return changed

    def _renew(self) -> bool:
        from agi.core.dht.security.authority import renewed_admin  # Slow to import, and needed once in months.

        self._retry_at = time.time() + RETRY_S
        files = self._files()
        with contextlib.suppress(DHTError):  # This host has only a copy of the identity.
            self._renewed = renewed_admin(self._directory, personal.CLUSTER)
            self._renewed_from = files
        return self._renewed is not None


def personal_identity() -> Identity | None:
    """Returns this user's personal identity, or None if no node has created the CA. Raises ConfigError,
    IdentityRefused."""
    try:
        directory = personal.directory()
    except ConfigError:
        return None
    refresh_directory(directory)
    exists = any(os.access(directory / name, os.F_OK) for name in (f"{ADMIN}.pem", "ca.key"))
    return PersonalIdentity(directory) if exists else None

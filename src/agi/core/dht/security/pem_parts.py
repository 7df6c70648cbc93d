"""The PEM form of an identity. Separate from security/pem.py, so that using it does not import `cryptography`."""

from __future__ import annotations

from typing import NamedTuple


class PemParts(NamedTuple):
    """A private key, its certificate and the trusted CA certificates as three separate PEM strings, the form that gRPC
    expects."""

    key: bytes
    certificate: bytes
    trusted: bytes

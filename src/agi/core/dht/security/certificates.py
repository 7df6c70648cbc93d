"""Parses and validates certificates. `ssl` verifies a peer's certificate, but does not expose a process's own."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import cache

from cryptography import x509
from cryptography.exceptions import InvalidSignature

from agi.core.dht.errors import ConfigError, IdentityRefused
from agi.core.dht.protocol.access import Principal, principal_of
from agi.core.dht.security.expiry import expired_message, iso_time
from agi.core.dht.security.pem import (
    UNREADABLE,
    certificates_in,
    certificates_to_pem,
    holds_key,
    key_to_pem,
    keys_in,
    may_sign,
)
from agi.core.dht.security.pem_parts import PemParts

_log = logging.getLogger("agi.core.dht.security")


def validate_identity(packed: bytes, source: str) -> tuple[PemParts, Principal, float]:
    """Validates a PEM bundle of a private key, its certificate and the trusted CAs.

    Returns those three parts, the user or node that the certificate identifies, and the earliest expiry among the CAs.
    Raises ConfigError, or IdentityRefused if no peer would currently accept the certificate.
    """
    parts, leaf, trusted = split_identity(packed, source)
    principal = certificate_principal(leaf)
    if principal is None:
        raise IdentityRefused(f"{source}: the certificate does not identify an agi-dht user or node")
    _check(leaf, trusted, source, str(principal))
    return parts, principal, min(each.not_valid_after_utc.timestamp() for each in trusted)


def principal_in_pem(packed: bytes) -> Principal | None:
    """Returns the user or node that a PEM certificate identifies, or None. The certificate must already have been
    verified."""
    return certificate_principal(x509.load_pem_x509_certificate(packed))


def certificate_principal(certificate: x509.Certificate) -> Principal | None:
    """Returns the user or node that a certificate identifies."""
    return principal_of(_uris(certificate), certificate.not_valid_after_utc.timestamp())


def split_identity(packed: bytes, source: str) -> tuple[PemParts, x509.Certificate, list[x509.Certificate]]:
    """Splits a PEM bundle into the private key, its certificate and the trusted CAs. Returns all three as PEM, then the
    parsed certificate and the parsed CAs. Raises ConfigError."""
    certificates = certificates_in(packed, source)
    keys = keys_in(packed, source)
    if not certificates:
        raise ConfigError(f"{source} is not an identity: it holds no certificate")
    if not keys:
        raise ConfigError(f"{source} is not an identity: it holds no key")
    pairs = [(key, each) for each in certificates for key in keys if key.public_key() == each.public_key()]
    own = [(key, each) for key, each in pairs if not may_sign(each)]
    if not own:
        raise ConfigError(f"{source} is not an identity: no user or node certificate in it matches its key")
    if len(own) < len(pairs):
        warn_of_key(source)
    key, leaf = max(own, key=lambda pair: pair[1].not_valid_after_utc)  # The bundle may still hold the old one.
    trusted = [each for each in certificates if may_sign(each)]
    if not trusted:
        raise ConfigError(f"{source} has no CA to trust: append the CA certificate")
    return PemParts(key_to_pem(key), certificates_to_pem([leaf]), certificates_to_pem(trusted)), leaf, trusted


def authorities_in(packed: bytes, source: str) -> list[x509.Certificate]:
    """Returns the certificates in a public CA file, and warns if it also holds a key. Raises ConfigError."""
    found = certificates_in(packed, source)
    if not found:
        raise ConfigError(f"{source} holds no certificate")
    if holds_key(packed, source):
        warn_of_key(source)
    return found


def subject_of(packed: bytes, source: str) -> x509.Certificate:
    """Returns a file's main certificate: the user's or node's, or else that of its first CA. Raises ConfigError."""
    certificates = certificates_in(packed, source)
    for each in certificates:
        if not may_sign(each):
            with contextlib.suppress(ConfigError):  # A missing or bad key does not matter here.
                return split_identity(packed, source)[1]
            return each
    if certificates and not source.endswith(".crt"):  # Such as `ca.key`, where a key is expected.
        return certificates[0]
    return authorities_in(packed, source)[0]


@cache
def warn_of_key(source: str) -> None:
    """Warns, once per file, that a file meant for distribution contains a CA's private key."""
    _log.warning(
        "%s holds a CA's private key, which lets any reader of this file issue any identity; "
        "`agi-dht docs security` explains how to rotate the CA",
        source,
    )


def _check(leaf: x509.Certificate, trusted: Sequence[x509.Certificate], source: str, who: str) -> None:
    now = datetime.now(UTC)
    if now > leaf.not_valid_after_utc:
        raise IdentityRefused(expired_message(source, who, leaf.not_valid_after_utc.timestamp()))
    if now < leaf.not_valid_before_utc:
        raise IdentityRefused(f"{source}: {not_yet_valid_message(f'the certificate of {who}', leaf)}")
    issuers = [each for each in trusted if _issued(leaf, each)]
    if not issuers:
        raise IdentityRefused(f"{source}: the certificate of {who} was not issued by any CA in this file")
    flaws = [validity_error(each) for each in issuers]
    if all(flaws):
        raise IdentityRefused(f"{source}: {flaws[0]}")


def _issued(leaf: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        leaf.verify_directly_issued_by(authority)
    except (*UNREADABLE, InvalidSignature):
        return False
    return True


def validity_error(authority: x509.Certificate) -> str:
    """Returns why a CA is not currently valid, or an empty string if it is."""
    now = datetime.now(UTC)
    until = authority.not_valid_after_utc
    name = f"the CA {authority.subject.rfc4514_string()}"
    if now > until:
        return f"{name} expired at {iso_time(until.timestamp())}: `agi-dht docs security` says how to replace it"
    return not_yet_valid_message(name, authority) if now < authority.not_valid_before_utc else ""


def not_yet_valid_message(name: str, certificate: x509.Certificate) -> str:
    """Returns the error message for a certificate that is not yet valid."""
    return (
        f"{name} is not valid before {certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC, but this machine's "
        f"clock shows {datetime.now(UTC):%Y-%m-%d %H:%M}: this clock or the issuer's is wrong"
    )


def _uris(certificate: x509.Certificate) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (x509.ExtensionNotFound, *UNREADABLE):
        return []
    return names.get_values_for_type(x509.UniformResourceIdentifier)

"""Passwords for clients that cannot present a certificate.

A password is a token: a user's principal, signed by the CA. Nodes verify it with the CA certificate alone, so no
passwords are stored. It expires and can be revoked like a certificate.
"""

from __future__ import annotations

import base64
import binascii
import time

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa

from agi.core.dht.protocol.access import USER, Principal, principal_of
from agi.core.dht.security.certificates import validity_error
from agi.core.dht.security.pem import certificates_in

PURPOSE = b"agi-dht password\n"
"""A domain-separation prefix, so that a signature made for another purpose is never a valid password."""
PASSWORD_BYTES_MAX = 4096


def sign(key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey, principal: Principal) -> str:
    """Returns a signed password for a user."""
    claims = principal.uri_with_expiry.encode()
    if isinstance(key, rsa.RSAPrivateKey):
        signature = key.sign(PURPOSE + claims, padding.PKCS1v15(), hashes.SHA256())
    else:
        signature = key.sign(PURPOSE + claims, ec.ECDSA(hashes.SHA256()))
    return base64.urlsafe_b64encode(claims + b"\n" + signature).rstrip(b"=").decode()


def user_of(password: str, trusted: bytes) -> Principal | None:
    """Returns a password's user, or None unless one of these CAs signed it and it is currently valid."""
    if len(password) > PASSWORD_BYTES_MAX or not password.isascii():
        return None
    try:
        claims, _, signature = base64.urlsafe_b64decode(password + "=" * (-len(password) % 4)).partition(b"\n")
        principal = principal_of([claims.decode()])
    except (binascii.Error, ValueError):
        return None
    if principal is None or principal.kind != USER or principal.until <= time.time():
        return None
    for authority in certificates_in(trusted, "the authorities"):
        if not validity_error(authority) and _has_signed(authority.public_key(), signature, PURPOSE + claims):
            return principal
    return None


def _has_signed(key: object, signature: bytes, content: bytes) -> bool:
    try:
        if isinstance(key, rsa.RSAPublicKey):
            key.verify(signature, content, padding.PKCS1v15(), hashes.SHA256())
        elif isinstance(key, ec.EllipticCurvePublicKey):
            key.verify(signature, content, ec.ECDSA(hashes.SHA256()))
        else:
            return False
    except InvalidSignature:
        return False
    return True

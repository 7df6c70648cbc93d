"""Extracts private keys and certificates from PEM text.

Users concatenate PEM files with many tools, in any order and with text in between, so nothing is located by position. A
file is never forwarded as is, because it may contain a CA's key.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable, Iterator

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes

from agi.core.dht import system
from agi.core.dht.errors import ConfigError
from agi.core.dht.runtime.text import decode_text

UNREADABLE = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)
"""The errors that `cryptography` raises for unparsable keys and certificates."""
_BLOCK = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----(.*?)-----END \1-----", re.DOTALL)


def certificates_in(packed: bytes, source: str) -> list[x509.Certificate]:
    """Returns the certificates in PEM data, without duplicates. `source` names the file in errors. Raises
    ConfigError."""
    found: dict[x509.Certificate, None] = {}
    for kind, content in _blocks(packed, source):
        if kind in (b"CERTIFICATE", b"X509 CERTIFICATE"):
            try:
                certificate = x509.load_der_x509_certificate(_decoded(content))
                certificate.public_key()
                found[certificate] = None
            except UNREADABLE as error:
                raise ConfigError(f"{source} holds a damaged certificate: {error}") from None
    return list(found)


def keys_in(packed: bytes, source: str) -> list[PrivateKeyTypes]:
    """Returns the private keys in PEM data. `source` names the file in errors. Raises ConfigError."""
    found = []
    for kind, content in _blocks(packed, source):
        if not kind.endswith(b"PRIVATE KEY"):
            continue
        if kind.startswith(b"ENCRYPTED") or b"ENCRYPTED" in content:
            raise ConfigError(
                f"{source}: its private key is encrypted, and passphrases are not supported: replace it with "
                f"what `openssl pkey -in {system.quote(source)}` prints"
            )
        try:
            found.append(serialization.load_der_private_key(_decoded(content), None))
        except UNREADABLE as error:
            raise ConfigError(f"{source} holds a damaged private key: {error}") from None
    return found


def holds_key(packed: bytes, source: str) -> bool:
    """Returns whether PEM data contains a private key, even an encrypted one. Raises ConfigError."""
    return any(kind.endswith(b"PRIVATE KEY") for kind, _ in _blocks(packed, source))


def certificates_to_pem(certificates: Iterable[x509.Certificate]) -> bytes:
    return b"".join(each.public_bytes(serialization.Encoding.PEM) for each in certificates)


def key_to_pem(key: PrivateKeyTypes) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def may_sign(certificate: x509.Certificate) -> bool:
    """Returns whether this is a CA certificate. Very old ones lack BasicConstraints, but are self-signed."""
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound:
        return certificate.subject == certificate.issuer
    except UNREADABLE:
        return False


def _blocks(packed: bytes, source: str) -> Iterator[tuple[bytes, bytes]]:
    """Yields the label and content of each PEM block."""
    try:
        packed = decode_text(packed, source).encode()
    except ConfigError as error:
        raise ConfigError(f"{error.message}. If it is a DER or PKCS #12 file, convert it to PEM") from None
    found = _BLOCK.findall(packed)
    if len(found) != packed.count(b"-----BEGIN "):
        raise ConfigError(f"{source} is truncated: the end of a key or certificate is missing")
    yield from found


def _decoded(content: bytes) -> bytes:
    return base64.b64decode(b"".join(content.split()), validate=True)

"""Signs and verifies the chain head of an audit log: the number and hash of its latest line.

A head commits to a log's content up to one line, so it contradicts a log that was later modified or truncated. Forging
one requires the node's key.
"""

from __future__ import annotations

import base64
import contextlib

import msgspec

from agi.core.dht.errors import UNREADABLE, InvalidRequest
from agi.core.dht.observability.audit import AuditLine
from agi.core.dht.protocol.access import NODE
from agi.core.dht.runtime.decoders import msgpack_decoder
from agi.core.dht.security.pem_parts import PemParts

CHAIN_CHARS = 64
CERTIFICATE_CHARS_MAX = 8192


class SignedHead(msgspec.Struct, array_like=True, frozen=True):
    """The number and hash of one audit log line, signed by the node that wrote it. `signature` and `certificate` are
    empty if the node has no certificate."""

    node: str
    log: str
    number: int
    chain: str
    signature: str = ""
    certificate: str = ""

    @property
    def statement(self) -> bytes:
        return msgspec.json.encode(("agi-dht audit head", self.node, self.log, self.number, self.chain))


def sign(head: SignedHead, parts: PemParts) -> SignedHead:
    """Signs the number and hash of an audit log's latest line with the node's private key."""
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa

    key = serialization.load_pem_private_key(parts.key, None)
    if isinstance(key, ec.EllipticCurvePrivateKey):
        signed = key.sign(head.statement, ec.ECDSA(hashes.SHA256()))
    elif isinstance(key, rsa.RSAPrivateKey):
        signed = key.sign(head.statement, padding.PKCS1v15(), hashes.SHA256())
    else:
        return head
    signature = base64.b64encode(signed).decode()
    return msgspec.structs.replace(head, signature=signature, certificate=parts.certificate.decode())


def signature_error(head: SignedHead, authorities: bytes) -> str:
    """Verifies a node's signature on an audit log hash. Returns why it is invalid, or an empty string. `authorities`
    has the trusted CAs as PEM."""
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa

    from agi.core.dht.security.certificates import certificate_principal
    from agi.core.dht.security.pem import UNREADABLE as BAD_CERTIFICATE

    try:
        certificate = x509.load_pem_x509_certificate(head.certificate.encode())
        key = certificate.public_key()
        signature = base64.b64decode(head.signature)
        if isinstance(key, rsa.RSAPublicKey):
            key.verify(signature, head.statement, padding.PKCS1v15(), hashes.SHA256())
        else:
            assert isinstance(key, ec.EllipticCurvePublicKey)
            key.verify(signature, head.statement, ec.ECDSA(hashes.SHA256()))
    except (*BAD_CERTIFICATE, AssertionError, InvalidSignature):
        return "its signature is invalid"
    who = certificate_principal(certificate)
    if who is None or (who.kind, who.name) != (NODE, head.node):
        return f"it was signed by {who or 'an unknown principal'}"
    for authority in x509.load_pem_x509_certificates(authorities):
        with contextlib.suppress(ValueError, TypeError, InvalidSignature):
            certificate.verify_directly_issued_by(authority)
            return ""
    return "its signing certificate was not issued by a trusted CA"


def pack_head(head: SignedHead) -> bytes:
    return msgspec.msgpack.encode(head)


def unpack_head(packed: bytes) -> SignedHead:
    """Decodes the signed audit log hash (chain head) that another node sent. Raises InvalidRequest."""
    try:
        head = msgpack_decoder(SignedHead)(packed)
    except UNREADABLE as error:
        raise InvalidRequest(f"invalid audit log head: {error}") from None
    if len(head.chain) != CHAIN_CHARS or len(head.certificate) + len(head.signature) > CERTIFICATE_CHARS_MAX:
        raise InvalidRequest(
            "invalid audit log head: its hash has the wrong length, or its signature and certificate are too long"
        )
    return head


def head_in(line: AuditLine) -> SignedHead:
    """Returns the signed audit log hash (chain head) that this log entry records."""
    return SignedHead(line.node, line.log, line.line, line.head, line.signature, line.certificate)

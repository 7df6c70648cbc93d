"""Test certificates: a CA in a directory, and the identities that it issues. The admin is called `client`, like the
default client host in tests."""

from __future__ import annotations

import contextlib
import re
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from agi.core.dht.protocol.access import NODE, USER, Principal
from agi.core.dht.security.authority import issue_to_file, open_authority
from agi.core.dht.security.identity import Identity, identity_of, peer_principal


class Certificates:
    def __init__(self, folder: Path, cluster: str = "dht") -> None:
        self.folder = folder
        self.cluster = cluster
        self.authority, _ = open_authority(folder, cluster)
        self.make("client", "admin")

    def make(self, name: str, *roles: str, days: float = 1, kind: str = USER, cluster: str = "") -> Path:
        """Writes an identity and returns its path. A negative number of days creates an expired one."""
        return issue_to_file(
            self.authority, self.folder, Principal(cluster or self.cluster, kind, name, roles), ["127.0.0.1"], days
        )

    def node(self, name: str, *, plain: bool = False) -> Identity:
        identity = identity_of(self.make(name, kind=NODE))
        identity.plain = plain
        return identity

    def user(self, name: str) -> Identity:
        """Returns the previously issued identity of a user."""
        return identity_of(self.folder / f"{name}.pem")


PARTS = re.compile(rb"-----BEGIN [^-]+-----.*?-----END [^-]+-----\n", re.DOTALL)


def site_authority(
    key: PrivateKeyTypes | None = None, *, above: tuple[PrivateKeyTypes, bytes] | None = None, days: float = 90
) -> tuple[PrivateKeyTypes, bytes]:
    """Returns a key and a certificate with the defaults of common tools. `above` is the issuing CA. A negative number
    of days creates an expired certificate."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"site {id(key)}")])
    now = datetime.now(UTC)
    signer = above[0] if above else key
    made = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(x509.load_pem_x509_certificate(above[1]).subject if above else name)
        .public_key(key.public_key())  # type: ignore[arg-type]
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1000))
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(signer, hashes.SHA256())  # type: ignore[arg-type]
    )
    return key, made.public_bytes(Encoding.PEM)


def shake_hands(node: Identity, user: Identity) -> None:
    """Performs a TLS handshake in memory. Raises ssl.SSLError if either side does not trust the other."""
    ways = [ssl.MemoryBIO() for _ in range(4)]
    sides = (
        user.client.wrap_bio(ways[0], ways[1], server_hostname=node.server_name),
        node.server.wrap_bio(ways[2], ways[3], server_side=True),
    )
    for _ in range(3):
        for side in sides:
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
            ways[2].write(ways[1].read())
            ways[0].write(ways[3].read())
    known = sides[1].getpeercert()
    assert known is not None
    assert peer_principal(known) == user.principal

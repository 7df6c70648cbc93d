"""Validates an ordinary identity file with OpenSSL alone, by a TLS handshake with itself in memory.

Importing `cryptography` would cost each rank of a job several times as much as connecting does. It is still needed for
files in any other layout, and to say what is wrong with one (security/certificates.py).
"""

from __future__ import annotations

import contextlib
import re
import ssl
from typing import Any

from agi.core.dht.security.pem_parts import PemParts

_BLOCK = rb"-----BEGIN %s-----\n[A-Za-z0-9+/=\n]+-----END %s-----\n"
_KEY, _CERTIFICATE = (_BLOCK % (label, label) for label in (b"PRIVATE KEY", b"CERTIFICATE"))
_AS_ISSUED = re.compile(b"(%s)(%s)((?:%s)+)" % (_KEY, _CERTIFICATE, _CERTIFICATE))


def split_as_issued(packed: bytes) -> PemParts | None:
    """Returns the parts of a file that has a key, then its certificate, then the CAs, and nothing else."""
    found = _AS_ISSUED.fullmatch(packed)
    return None if found is None else PemParts(*found.groups())


def verify_own_certificate(client: ssl.SSLContext, server: ssl.SSLContext) -> dict[str, Any]:
    """Returns the client's certificate as the server has verified it. Neither context may be in use yet. Raises
    ssl.SSLError."""
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    client.check_hostname = False  # The server presents the same certificate, which is not a node's.
    client.verify_mode = ssl.CERT_NONE
    try:
        connecting = client.wrap_bio(to_client, to_server)
    finally:
        client.verify_mode = ssl.CERT_REQUIRED
        client.check_hostname = True
    accepting = server.wrap_bio(to_server, to_client, server_side=True)
    for side in (connecting, accepting, connecting):
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    accepting.do_handshake()
    return dict(accepting.getpeercert() or {})

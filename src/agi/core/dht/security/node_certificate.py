"""A node's certificate: self-issued if its directory has the CA key, otherwise loaded from a pre-issued file."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from agi.core.dht import system
from agi.core.dht.errors import ConfigError, DHTError
from agi.core.dht.protocol.access import ADMIN, NODE, Principal
from agi.core.dht.security import personal
from agi.core.dht.security.authority import (
    CA_CERTIFICATES,
    CA_DAYS,
    CA_KEY,
    EARLY,
    NODE_DAYS,
    file_name,
    has_authority,
    open_authority,
    read_authority,
    renewed_admin,
    throwaway_authority,
)
from agi.core.dht.security.certificates import authorities_in, split_identity
from agi.core.dht.security.files import exists, fingerprint, read_file, read_secret
from agi.core.dht.security.identity import Identity
from agi.core.dht.security.pem import certificates_in, certificates_to_pem, key_to_pem, keys_in, may_sign
from agi.core.dht.security.revoked import MARK_SUFFIX

RENEW_AFTER_S = NODE_DAYS * 86400 / 3
ANY_NODE = "node.pem"
"""The file from which a node loads its key and certificate if the directory has none named after the node's id."""


def node_identity(directory: Path, cluster: str, node_id: str, hosts: Iterable[str], *, plain: bool) -> Identity:
    """Returns a node's identity, which renews automatically. Raises ConfigError, IdentityRefused.

    Args:
        hosts: the host names and addresses at which the node is reachable. Each reload iterates over them again.
        plain: whether to accept plaintext connections too, and to fall back to plaintext if TLS fails.
    """
    principal = Principal(cluster, NODE, node_id)
    _open(directory, cluster, node_id)
    identity = Identity(_reader(directory, principal, hosts), str(directory), names=principal, plain=plain)
    identity.directory = directory
    return identity


def personal_node_identity(node_id: str, hosts: Iterable[str], *, plain: bool) -> Identity:
    """Like `node_identity`, from the personal CA. The node also renews the admin's file, for the clients that cannot
    do so themselves."""
    directory = personal.directory()
    principal = Principal(personal.CLUSTER, NODE, node_id)
    _open(directory, personal.CLUSTER, node_id)
    read_own = _reader(directory, principal, hosts)
    admin_files: object = None

    def read() -> bytes | None:
        nonlocal admin_files
        packed = read_own()
        now = fingerprint(directory / f"{ADMIN}{MARK_SUFFIX}")
        if packed is not None or now != admin_files:
            admin_files = now
            with contextlib.suppress(DHTError):  # This host does not have the CA's key.
                renewed_admin(directory, personal.CLUSTER)
        return packed

    identity = Identity(read, str(directory), names=principal, plain=plain)
    identity.directory = directory
    return identity


def throwaway_node_identity(node_id: str, hosts: Iterable[str], *, plain: bool) -> Identity:
    """Returns an identity that nobody trusts, for a node that has no place for a CA and serves only its own user."""
    principal = Principal(personal.CLUSTER, NODE, node_id)
    issued = iter([throwaway_authority().issue(principal, hosts, CA_DAYS)])
    return Identity(lambda: next(issued, None), "memory", names=principal, plain=plain)


def _open(directory: Path, cluster: str, node_id: str) -> None:
    """Creates the CA, unless the directory has it or is meant for certificates that were issued in advance."""
    given = CA_CERTIFICATES, f"{file_name(node_id)}.pem", ANY_NODE
    # In this order, because another node may be creating the CA, the key first.
    if not any(exists(directory / name) for name in given) or has_authority(directory):
        open_authority(directory, cluster)


def _reader(directory: Path, principal: Principal, hosts: Iterable[str]) -> Callable[[], bytes | None]:
    """Returns a function that loads or issues the node's certificate, and returns None if it is unchanged. The files
    may change at any time, because the directory may be mounted late."""
    own = directory / f"{file_name(principal.name)}.pem"
    other = directory / ANY_NODE
    trusted = directory / CA_CERTIFICATES
    seen: object = None
    made_at: float | None = None

    def read() -> bytes | None:
        nonlocal seen, made_at
        names = list(hosts)
        now = fingerprint(directory / CA_KEY, trusted, own, other), names
        # A certificate issued while the clock was ahead is not valid once the clock has been corrected.
        is_fresh = made_at is None or made_at - EARLY.total_seconds() / 2 < time.time() < made_at + RENEW_AFTER_S
        if now == seen and is_fresh:
            return None
        if has_authority(directory):
            packed = read_authority(directory).issue(principal, names, NODE_DAYS)
            made_at = time.time()
        else:
            packed = _given(own if own.exists() else other, trusted, principal)
            made_at = None
        seen = now
        return packed

    return read


def _given(path: Path, trusted: Path, principal: Principal) -> bytes:
    """Returns the key and certificate that were issued for this node in advance, as a PEM bundle. The trusted CAs come
    from the directory's `ca.crt`, because those in the node's own file may be outdated."""
    try:
        packed = read_secret(path)
        known = read_file(trusted)
    except FileNotFoundError:
        raise ConfigError(
            f"{trusted.parent} has no certificate for {principal}: run "
            f"`agi-dht certs node {system.quote(principal.name)}` where {CA_KEY} is kept, and copy "
            f"{file_name(principal.name)}.pem and {CA_CERTIFICATES} here"
        ) from None
    except OSError as error:
        raise ConfigError(f"{error.filename}: {error.strerror or error}") from None
    keys = b"".join(key_to_pem(key) for key in keys_in(packed, str(path)))
    leaves = [each for each in certificates_in(packed, str(path)) if not may_sign(each)]
    trusts = authorities_in(known, str(trusted))
    return b"".join(split_identity(keys + certificates_to_pem([*leaves, *trusts]), str(path))[0])

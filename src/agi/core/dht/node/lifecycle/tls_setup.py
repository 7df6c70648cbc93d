"""Loads or issues a node's certificate according to its configuration."""

from __future__ import annotations

import socket

import structlog

from agi.core.dht.config import Config
from agi.core.dht.protocol.access import ADMIN
from agi.core.dht.runtime.working_directory import absolute
from agi.core.dht.security.files import typed_errors
from agi.core.dht.security.identity import Identity

_log = structlog.get_logger("agi.core.dht.node.lifecycle.tls_setup")


def certificate_of(config: Config, node_id: str, host: str) -> Identity | None:
    """Returns the identity of a node that advertises `host`, or None if no certificates are configured.

    Raises ConfigError, IdentityRefused.
    """
    if not config.security.certs:
        return None
    from agi.core.dht.security.node_certificate import node_identity  # Imported only when TLS is configured.

    hosts = [host, socket.gethostname(), "localhost", "127.0.0.1", "::1"]
    directory = absolute(config.security.certs)
    admin = directory / f"{ADMIN}.pem"
    with typed_errors(directory):
        known = admin.exists()
        identity = node_identity(
            directory, config.cluster.name, node_id, hosts, plain=config.security.mode == "optional"
        )
        if not known and admin.exists():
            _log.info(
                "certificates_made", folder=str(directory), advice=f"clients must authenticate: --identity {admin}"
            )
    return identity

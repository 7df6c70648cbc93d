"""Creates the transport for the native protocol."""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Collection, Mapping

from agi.core.dht import system
from agi.core.dht.errors import ConfigError
from agi.core.dht.security import personal
from agi.core.dht.security.identity import Identity, own_identity
from agi.core.dht.security.job_certificates import are_plaintext_nodes
from agi.core.dht.transport.native import NativeTransport
from agi.core.dht.transport.port_mux import PortMux
from agi.core.dht.transport.trust import Trust

_log = logging.getLogger("agi.core.dht.transport")

TRANSPORTS = ("tcp", "ucx")


def client_transport(
    addresses: Collection[str], name: str = "tcp", identity_file: str | os.PathLike[str] | None = None
) -> NativeTransport:
    """Returns the transport for a client of the nodes at `addresses`. Without an identity (`own_identity`), it trusts
    only this user's processes and personal CA. Raises ConfigError, IdentityRefused."""
    if (identity := own_identity(identity_file, addresses)) is not None:
        return create_transport(name, identity)
    is_insecure = personal.is_insecure() or are_plaintext_nodes(addresses)
    if name == "ucx":
        if not is_insecure:
            raise ConfigError(f"UCX cannot keep other users out: set {personal.INSECURE_VARIABLE}=1, or use tcp")
        return create_transport(name)
    transport = create_transport(name)
    transport.trust = Trust.of_client(is_insecure=is_insecure)
    return transport


def create_transport(
    name: str,
    identity: Identity | None = None,
    *,
    bound: Mapping[str, socket.socket] | None = None,
    port: PortMux | None = None,
    ucx_bytes_min: int = 0,
) -> NativeTransport:
    """Returns the transport with this name. Without a usable libucp, `ucx` falls back to TCP and logs a warning.

    Args:
        bound: already bound sockets to listen on, by address.
        port: the node's main port, on which to accept connections alongside HTTP and gRPC.
        ucx_bytes_min: the minimum size of a message that is sent over UCX instead of TCP.

    Raises:
        ConfigError: the name is unknown, or `ucx` was combined with an identity.
    """
    if name not in TRANSPORTS:
        raise ConfigError(f"transport must be one of {', '.join(TRANSPORTS)}; got {name!r:.40}")
    if name == "ucx":
        system.require("the UCX transport")
        if identity is not None:
            raise ConfigError("UCX supports neither encryption nor certificates: use the tcp transport")
        # Imported lazily, because only UCX needs ctypes and libucp.
        from agi.core.dht.transport.ucx import UcxUnusable
        from agi.core.dht.transport.ucx_links import UcxTransport

        try:
            return UcxTransport(bytes_min=ucx_bytes_min, bound=bound, port=port)
        except UcxUnusable as error:
            _log.warning("all messages use TCP: %s", error)
    return NativeTransport(bound=bound, identity=identity, port=port)

"""Multiplexes the native protocol, HTTP and gRPC on one port, with or without TLS.

Plaintext connections are told apart by their first bytes, and TLS connections by the ALPN names in their ClientHello.
"""

from __future__ import annotations

from typing import Any

from agi.core.dht.security.dns_and_env_names import NATIVE_WIRE
from agi.core.dht.transport.listener import ProtocolAcceptor
from agi.core.dht.transport.sniff import START_BYTES, alpn_protocols, detect_protocol

_GRPC_EXP = b"grpc-exp"
"""gRPC's C core up to 1.59 offers this ALPN name before `h2`."""


class PortMux:
    """Routes each connection on a node's port to the acceptor for its protocol.

    Args:
        secured: whether the node has a certificate. Without one, TLS connections go to the native acceptor, which
            refuses them.

    Attributes:
        links, http, grpc: the acceptors for the native protocol, HTTP and gRPC. If one is None, connections in its
            protocol are closed.
    """

    def __init__(self, *, secured: bool) -> None:
        self._secured = secured
        self.links: ProtocolAcceptor[Any] | None = None
        self.http: ProtocolAcceptor[Any] | None = None
        self.grpc: ProtocolAcceptor[Any] | None = None

    def choose(self, start: bytes) -> ProtocolAcceptor[Any] | int | None:
        """Returns the acceptor for the protocol that a connection's first bytes indicate, the number of bytes needed to
        decide, or None to close the connection."""
        if len(start) < START_BYTES:
            return START_BYTES
        protocol = detect_protocol(start)
        if protocol == "TLS" and self._secured:
            names = alpn_protocols(start)
            if isinstance(names, int):
                return names
            if set(names) - {_GRPC_EXP} == {b"h2"}:  # gRPC clients require HTTP/2; browsers also offer `http/1.1`.
                return self.grpc
            return self.links if NATIVE_WIRE.encode() in names else self.http
        return {"HTTP": self.http, "HTTP/2": self.grpc}.get(protocol, self.links)

"""Rations the file descriptors of inbound connections, so that clients cannot use up those that the store needs."""

from __future__ import annotations

from agi.core.dht.errors import Overloaded
from agi.core.dht.protocol.wire.messages import Hello
from agi.core.dht.transport.base import Link
from agi.core.dht.transport.refusals import Refusals

DESCRIPTORS_PER_GRPC_CONNECTION = 3
"""A gRPC connection takes the caller's socket, and both ends of the connection from the proxy to the gRPC server."""
GRPC_BUDGET_FRACTION = 7 / 8
"""gRPC connections are refused once this much of the budget is in use, which leaves room for native clients."""
RESERVED_LINKS = 32
"""Beyond the budget, a node accepts this many links from operators, and as many from nodes besides its peers' pools."""


class DescriptorBudget:
    """The file descriptors that a node's native links and gRPC connections share.

    Attributes:
        most, used: the size of the budget, and how much of it is in use.
    """

    def __init__(self, most: int, refusals: Refusals) -> None:
        self.most = most
        self.used = 0
        self._refusals = refusals
        self._of_nodes: set[Link] = set()
        self._of_operators: set[Link] = set()

    def check_link(self, node_id: str, hello: Hello, peer_links: int) -> None:
        """Raises Overloaded if there is no room for the link that sent `hello`. The peers need `peer_links` in all."""
        if hello.kind == "node":
            is_reserved = len(self._of_nodes) < peer_links + RESERVED_LINKS
        else:
            is_reserved = hello.is_operator and len(self._of_operators) < RESERVED_LINKS
        if self.used >= self.most and not is_reserved:
            raise Overloaded(
                f"{node_id} has reached its limit of {self.most} links, which is half of its open files or what "
                "its memory allows: raise the node's hard limit on open files (`ulimit -Hn`, or LimitNOFILE under "
                "systemd) or its memory limit"
            )

    def add_link(self, link: Link, hello: Hello) -> None:
        self.used += 1
        if hello.kind == "node":
            self._of_nodes.add(link)
        elif hello.is_operator:
            self._of_operators.add(link)

    def release_link(self, link: Link) -> None:
        self.used -= 1
        self._of_nodes.discard(link)
        self._of_operators.discard(link)

    def admit_grpc(self, peer: str) -> bool:
        """Takes the descriptors for a gRPC connection, or logs its refusal and returns False."""
        if self.used + DESCRIPTORS_PER_GRPC_CONNECTION > self.most * GRPC_BUDGET_FRACTION:
            reason = f"connections use nearly all {self.most} file descriptors: raise the limit on open files or memory"
            self._refusals.add("link_refused", reason, peer=peer)
            return False
        self.used += DESCRIPTORS_PER_GRPC_CONNECTION
        return True

    def release_grpc(self) -> None:
        self.used -= DESCRIPTORS_PER_GRPC_CONNECTION

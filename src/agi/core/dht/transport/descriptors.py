"""Rations the file descriptors of inbound connections, so that clients cannot use up those that the store needs."""

from __future__ import annotations

from agi.core.dht.transport.refusals import Refusals

DESCRIPTORS_PER_GRPC_CONNECTION = 3
"""A gRPC connection takes the caller's socket, and both ends of the connection from the proxy to the gRPC server."""
GRPC_BUDGET_FRACTION = 7 / 8
"""gRPC connections are refused once this much of the budget is in use, which leaves room for other nodes and for
operators."""


class DescriptorBudget:
    """The file descriptors that a node's native links and gRPC connections share.

    Attributes:
        most, used: the size of the budget, and how much of it is in use.
    """

    def __init__(self, most: int, refusals: Refusals) -> None:
        self.most, self.used = most, 0
        self._refusals = refusals

    def admit_grpc(self, peer: str) -> bool:
        """Takes the descriptors for a gRPC connection, or logs its refusal and returns False."""
        if self.used + DESCRIPTORS_PER_GRPC_CONNECTION > self.most * GRPC_BUDGET_FRACTION:
            reason = f"connections use nearly all of their {self.most} file descriptors: raise the limit on open files"
            self._refusals.add("link_refused", reason, peer=peer)
            return False
        self.used += DESCRIPTORS_PER_GRPC_CONNECTION
        return True

    def release_grpc(self) -> None:
        self.used -= DESCRIPTORS_PER_GRPC_CONNECTION

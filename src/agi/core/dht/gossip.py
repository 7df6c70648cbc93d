"""The public import path for gossip-based failure detection among an application's processes (agi_hpc/gossip.py)."""

from agi.core.dht.agi_hpc.gossip import GossipProtocol, NodeState, NodeStatus

__all__ = ["GossipProtocol", "NodeState", "NodeStatus"]

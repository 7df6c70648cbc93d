"""Cluster membership: which nodes are members, which keys they own, and which of them are alive."""

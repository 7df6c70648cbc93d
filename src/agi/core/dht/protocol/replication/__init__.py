"""Quorum reads and writes, their durability, and the repair of replicas that missed a write."""

"""The AGI-HPC compatibility API, for applications with their own ring, stores and pings (docs/reference/agi-hpc.md).

Import these classes from `agi.core.dht.gossip`, `.migration`, `.server` and `.storage`.
"""

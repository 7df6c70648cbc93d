"""The soak test: the swarm's mix of calls on real node processes, without faults (docs/simulation.md).

It covers what the simulation replaces or leaves out: RocksDB, sockets, the blocking client and the Redis port. Run it
with `make soak`, or with `make soak NODES=0` for local mode.
"""

"""The soak test: the swarm's mix of calls on real node processes, without faults (design/testing.md).

It covers what the simulation replaces or leaves out: RocksDB, sockets, the blocking client and the Redis port. Run it
with `python -m lab soak`, and add `--nodes 0` for local mode.

A wrong result, an unexpected exception, a hang, a node that exits or a logged error fails the run. Timeouts are only
counted, because the machine may be slow. `SEED` seeds the choice of calls but not their timing, so a run does not
replay.
"""

"""Chaos tests: runs real nodes under real faults, and checks every client operation (design/testing.md).

The faults are killed and frozen processes, network partitions, a full disk, power loss, clock skew and membership
changes.

- lab/chaos/plan.py: generates the fault schedule from a seed; pure
- lab/chaos/auditor.py: records and checks plain operations; pure
- lab/chaos/network.py: a private network of namespaces that disappears with the run
- lab/chaos/disk.py: disks that can be filled or lose power
- lab/chaos/skew.py: skewed wall clocks
- lab/chaos/nodes.py: starts, kills, freezes and restarts node processes
- lab/chaos/faults.py: executes a plan
- lab/chaos/load.py: clients that use plain keys
- lab/chaos/histories.py: clients that use keys under consensus, and the linearizability check
- lab/chaos/holder.py: a lock-holding client process that can be frozen; lab/chaos/holders.py manages these
- lab/chaos/convergence.py: checks afterwards that the cluster recovered, its replicas agree and no data is missing
- lab/chaos/report.py: statistics, the summary table and the JSON event log
- lab/chaos/run.py: the command line

Run it with `python -m lab chaos --seconds 180 --seed 7`.
"""

"""Test programs for agi.core.dht. They are not installed with the package.

`make sim` runs the deterministic cluster simulation (docs/simulation.md):

- lab/run.py: the command line
- lab/seed.py: `run_seed` runs the main workload; lab/formation.py: `run_formation` runs a cluster bootstrap
- lab/harness.py: code shared by all runs; lab/report.py: the result of a run
- lab/workload.py: clients that use plain keys
- lab/conditional.py: their operations under consensus; lab/locks.py: clients that contend for locks
- lab/watches.py: clients that watch keys; lab/caches.py: clients that read through a cache
- lab/transactions.py, lab/queues.py, lab/search.py: one workload per feature; lab/serializability.py checks transaction
  histories

`make soak` runs soak/, which makes the swarm's calls on real processes.
`make aging` runs aging/, which checks that nothing grows under steady load.
`make chaos` runs chaos/, which injects real faults into real processes (docs/chaos.md).

`make sim-scale` runs lab/scale.py, which measures failure detection and the ring with thousands of members
(docs/growth.md):

- lab/scale_members.py, which uses the failure detector simulator in lab/membership.py; lab/scale_ring.py
- lab/scale_plots.py, which shares lab/plots.py with the benchmarks

lab/workers.py distributes seeds across processes.
"""

"""The aging test: uses every feature for a long time while the live data stays constant (design/testing.md).

Its checks know nothing about any feature or bug:

    level   Under steady load, no measure keeps rising.
    empty   Once the load has stopped and every TTL has passed, the store is nearly empty.

The profile `cluster` simulates three nodes that stay up, and `script` one node that lives for two seconds in each hour,
as in local mode. Virtual time hides work that falls behind, so `real` loads three real nodes. Some garbage is kept for
a day by design, so a run of less than 96 hours checks only that it is gone in the end.

The profile `steady` has a check of its own. Many callers use one feature under random names (lab/aging/loads.py), and
the nodes must read as few records for a call at the end as at the start.

A test fails if lab/aging/features.py misses a public call that writes. A cache that fills more slowly than a run must
be listed with its limit in lab/aging/checks.py.
"""

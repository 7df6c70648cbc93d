"""Measures what calls cost, and how that changes with the size of the cluster (docs/reference/growth.md).

lab/scale/run.py measures only the failure detector and the ring, and so reaches thousands of members. The other
programs run whole nodes.
"""

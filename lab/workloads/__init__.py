"""The workloads of the cluster simulation (design/testing.md), each with its checks.

lab/seed.py runs the main one, which combines plain keys, conditional writes, locks, watches and caches. The
others exercise one feature each.
"""

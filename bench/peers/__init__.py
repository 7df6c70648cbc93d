"""Compares the cluster with similar systems ("peers"), running the same workloads through each one's Python client.

    python -m bench peers [--quick] [--peers NAME,NAME] [--rounds 5] [--seconds 1] [--bare PROGRAM] [--json FILE]

`base` defines a peer, and `systems/` has a module for each system. `loads` runs and measures the workloads, `runner`
runs the rounds, and `report` and `plots` present the results.

In each round every peer gets a turn: its servers start on free loopback ports, each cell (a workload, value size and
number of callers) is measured, and the servers stop. Only one peer runs at a time, and drift in the machine's speed
affects all of them alike.
"""

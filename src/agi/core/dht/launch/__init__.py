"""Starts one node on each host of a batch job, and stops them when the job ends.

The launcher starts the member processes, through `srun` or locally (`launch/hosts.py`). Each member determines its own
address, reserves a port and reports both. It then receives the member list and starts its node (`launch/member.py`).
Host names, networks and free ports therefore need not be known in advance, and all nodes are equal.

Members receive the list on stdin and exit when stdin closes, so none outlives the launcher (`launch/nodes.py`). They
do not exit on the job's signals, so that the program can still save its state (`launch/signals.py`).
"""

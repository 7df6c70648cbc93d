"""Synchronizes the ranks of a parallel job: `barrier`, `all_gather` and `wait_for`."""

"""Submitted jobs, which are built on queues: their records, results, keys and dependencies."""

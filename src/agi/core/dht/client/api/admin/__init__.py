"""The calls of operators: status, membership changes, repair, snapshots and restores."""

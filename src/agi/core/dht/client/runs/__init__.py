"""Runs in the client: the calls `step`, `gather` and `ask` of one attempt."""

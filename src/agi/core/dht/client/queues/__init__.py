"""Job queues in the client: the worker that takes jobs, and runs them under a lease."""

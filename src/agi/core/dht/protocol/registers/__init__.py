"""Per-key consensus, and the operations that run on it: counters, locks, transactions and job queues."""

"""Runs Redis commands against the store: retries, multi-key atomicity, chunks and blocked clients."""

"""The client side of atomic multi-key transactions. It also runs in nodes, for gRPC callers.

protocol/registers/transactions.py defines what each step does to a key, and docs/transactions.md states the guarantees.
"""

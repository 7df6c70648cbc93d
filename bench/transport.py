"""The settings that put our nodes on the same transport as the stores that they are compared with."""

OVER_TCP = {"network.unix_socket": ""}
"""Processes on one machine would otherwise use a node's Unix socket, which is faster and has no TLS."""

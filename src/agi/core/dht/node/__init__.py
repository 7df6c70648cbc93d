"""Assembles a node's components and dispatches incoming messages to them."""

"""Specifications and checkers that need no cluster."""

"""Distributed locks: the steps that clients and nodes share."""

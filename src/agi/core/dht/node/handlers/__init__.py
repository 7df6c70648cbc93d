"""Handlers for the native messages that a node receives from clients and peers."""

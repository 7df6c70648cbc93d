"""Measures what the failure of one node costs each kind of call, in virtual time and with default settings."""

"""Test programs for agi.core.dht, which README.md lists. They are not installed with the package."""

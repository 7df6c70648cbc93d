"""The messages that clients and nodes exchange. protocol/catalog.py gives each its wire number."""

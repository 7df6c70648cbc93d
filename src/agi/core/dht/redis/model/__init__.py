"""How Redis keys and values are represented in the store."""

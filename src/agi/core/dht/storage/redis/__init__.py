"""The storage backend that keeps records in a Redis server."""

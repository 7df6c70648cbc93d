"""`SyncDHTClient`: blocking wrappers around the asyncio client, and a socket fast path for gets and puts."""

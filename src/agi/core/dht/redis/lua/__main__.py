"""Starts the Lua worker for a Redis port of 0.7.1 or earlier that is still running after an in-place upgrade."""

from agi.core.dht.redis.lua.worker import main

if __name__ == "__main__":
    main()

"""Lua scripting: the worker process that runs scripts, and the runner that starts and calls it."""

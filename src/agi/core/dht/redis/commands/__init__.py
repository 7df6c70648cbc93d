"""Redis commands that need a connection: dispatch, MULTI, scripting, pub/sub and blocking pops."""

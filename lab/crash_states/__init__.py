"""Opens each directory that a power loss could leave behind a real one-node store, as ALICE and CrashMonkey do."""

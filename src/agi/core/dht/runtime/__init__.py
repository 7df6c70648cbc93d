"""Process and event loop utilities: clocks, tasks, signals, memory management and exit codes."""

"""Redis commands as pure functions of values: strings, hashes, lists, sets, sorted sets and streams."""

"""File formats and data sources for `agi-dht load` and `agi-dht dump`."""

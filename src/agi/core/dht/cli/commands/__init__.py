"""The commands of `agi-dht`, one module per command or group. cli/app.py imports each on first use."""

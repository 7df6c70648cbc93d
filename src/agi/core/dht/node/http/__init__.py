"""A node's HTTP endpoints: health probes, metrics and the web console."""

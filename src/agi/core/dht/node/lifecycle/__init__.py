"""The node as a process: startup checks, ports, local mode, shutdown and leaving the cluster."""

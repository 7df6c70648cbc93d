"""What every client call builds on: the base class, the session, node discovery and failover."""

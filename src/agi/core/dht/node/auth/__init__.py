"""Access control on a node: permission checks, roles and the audit log."""

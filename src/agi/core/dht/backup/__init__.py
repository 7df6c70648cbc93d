"""Backups of snapshots: the backup directory, and merging the nodes' checkpoints to restore them."""

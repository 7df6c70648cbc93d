"""The collectors that delete what clients have left behind: orphaned chunks and parts, and abandoned locks."""

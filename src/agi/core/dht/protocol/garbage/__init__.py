"""Tombstone garbage collection: its watermarks, its index of work, and its pacing."""

"""Hinted handoff, anti-entropy repair and tombstone garbage collection."""

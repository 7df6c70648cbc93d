"""The table of single-key commands."""

from __future__ import annotations

from agi.core.dht.redis.datatypes import bitmaps, expiry, hashes, lists, member_scans, sets, sorted_sets, strings
from agi.core.dht.redis.model.item import ONE_KEY, Command

KINDS = (strings, bitmaps, expiry, hashes, lists, sets, sorted_sets, member_scans)
"""The modules that implement single-key commands. They are imported because that registers their commands."""

__all__ = ["KINDS", "ONE_KEY", "Command"]

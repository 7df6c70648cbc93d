"""The table of multi-key commands, which scripts can also call."""

from __future__ import annotations

from agi.core.dht.redis.datatypes import multi_key, sorting, stream_groups, streams
from agi.core.dht.redis.model.keyset import MULTI_KEY

GROUPS = (stream_groups, multi_key, sorting, streams)
"""The modules that implement multi-key commands. They are imported because that registers their commands."""

__all__ = ["GROUPS", "MULTI_KEY"]

"""A reader's position in a stream. Nodes read streams too, so parts/stream_cursor.py has the code."""

from agi.core.dht.parts.stream_cursor import Cursor, retry_in_outage

__all__ = ["Cursor", "retry_in_outage"]

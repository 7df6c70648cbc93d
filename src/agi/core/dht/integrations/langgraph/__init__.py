"""LangGraph integrations: a checkpointer, a long-term memory store and a node cache."""

from agi.core.dht.integrations.langgraph.cache import DHTNodeCache
from agi.core.dht.integrations.langgraph.saver import DHTSaver
from agi.core.dht.integrations.langgraph.store import DHTStore

__all__ = ["DHTNodeCache", "DHTSaver", "DHTStore"]

"""LangChain integrations: a shared LLM cache, a byte store, a rate limiter and a vector store."""

from agi.core.dht.integrations.langchain.cache import DHTByteStore, DHTCache
from agi.core.dht.integrations.langchain.rate_limiter import DHTRateLimiter
from agi.core.dht.integrations.langchain.vectorstore import DHTVectorStore

__all__ = ["DHTByteStore", "DHTCache", "DHTRateLimiter", "DHTVectorStore"]

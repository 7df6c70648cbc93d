"""LangChain integrations: a shared LLM cache, a byte store and a vector store."""

from agi.core.dht.integrations.langchain.cache import DHTByteStore, DHTCache
from agi.core.dht.integrations.langchain.vectorstore import DHTVectorStore

__all__ = ["DHTByteStore", "DHTCache", "DHTVectorStore"]

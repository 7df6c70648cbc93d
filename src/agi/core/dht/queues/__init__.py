"""Job queues: the operations of producers and workers, and tools for operators."""

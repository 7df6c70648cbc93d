"""Job queues in the client: the `Queue` and `Job` classes, and the worker that runs jobs under a lease."""

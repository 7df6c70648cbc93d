"""Groups concurrent calls into batches and sends them to a coordinator or directly to the replicas."""

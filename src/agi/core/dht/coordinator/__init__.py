"""The coordinator: sends client requests to replicas and combines their replies into one result."""

"""RESP, the Redis wire protocol: the request parser and the reply encoder."""

"""The gRPC service of dht.proto."""

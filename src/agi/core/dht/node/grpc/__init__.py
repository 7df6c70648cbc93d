"""The gRPC service of dht.proto."""

import os

# gRPC reads these variables on first import, and a node imports this package first. A read-only client loads the rest
# of the node, which must leave the environment alone.
#
# Fork support is already off by default. Setting it explicitly stops gRPC from warning about every subprocess.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
# Otherwise gRPC prints its own line for every failed handshake.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")

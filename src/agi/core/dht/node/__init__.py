"""Assembles a node's components and dispatches incoming messages to them."""

import os

# gRPC reads these variables on first import, so they must be set before any node module loads.
#
# Fork support is already off by default. Setting it explicitly stops gRPC from warning about every subprocess.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
# Otherwise gRPC prints its own line for every failed handshake.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")

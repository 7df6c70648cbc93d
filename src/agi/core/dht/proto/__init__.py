"""The gRPC contract, and the code that is generated from it."""

import importlib

# The generated code imports this only for its side effect, which `-X lazy_imports=all` would skip.
importlib.import_module("google.protobuf.struct_pb2")

"""Use the store from any language that supports gRPC. This program does not import the package.

Generate the stubs from the .proto file, then run the program against a node started with `agi-dht serve`:

    pip install grpcio-tools
    python -m grpc_tools.protoc -Isrc/agi/core/dht/proto --python_out=. --grpc_python_out=. dht.proto
    PYTHONPATH=. python examples/grpc_client.py
"""

import sys

import dht_pb2 as pb
import grpc
from dht_pb2_grpc import DHTStub

CONFLICT = 43
"""The error codes are listed in docs/reference/errors.md."""


def main(address: str) -> None:
    with grpc.insecure_channel(address) as channel:
        store = DHTStub(channel)
        store.Put(pb.PutRequest(key="greeting", value=b"hello", ttl_ms=60_000), timeout=5)
        print(store.Get(pb.GetRequest(key="greeting"), timeout=5).record.value.decode())

        store.Put(pb.PutRequest(key="job:7", value=b"queued"), timeout=5)
        swap = pb.CompareAndSetRequest(key="job:7", expected=b"queued", value=b"running")
        store.CompareAndSet(swap, timeout=5)
        try:
            store.CompareAndSet(swap, timeout=5)  # the job is already running
        except grpc.RpcError as error:
            detail = pb.ErrorDetail.FromString(dict(error.trailing_metadata())["dht-error-bin"])
            if detail.code != CONFLICT:
                raise
            print("another worker took the job")


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "localhost:7000")

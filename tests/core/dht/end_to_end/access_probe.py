"""Tries every protocol of the node at HOST, and prints those that let this process in.

python access_probe.py HOST [IDENTITY]
"""

import asyncio
import contextlib
import http.client
import json
import socket
import ssl
import sys
import threading
from pathlib import Path

import grpc

from agi.core.dht import DHTClient, DHTError, SyncDHTClient
from agi.core.dht.proto import dht_pb2, dht_pb2_grpc
from agi.core.dht.transport.handshake import NullLinkHandler, greet, new_hello
from agi.core.dht.transport.native import NativeTransport

PORT, REDIS_PORT, WAIT_S = 7000, 6379, 30
HOST = sys.argv[1]
ADDRESS = f"{HOST}:{PORT}"
IDENTITY = sys.argv[2] if sys.argv[2:] else None


def tls():
    context = ssl.create_default_context(cafile=IDENTITY)
    context.load_cert_chain(IDENTITY)
    return context


def native():
    async def put():
        async with await DHTClient.open(ADDRESS, identity=IDENTITY, unix=False, timeout=WAIT_S) as client:
            return await client.put("k", b"v")

    return asyncio.run(put())


def plaintext():
    """A native client that does not check whose node it is."""
    return asyncio.run(greet(NativeTransport(), ADDRESS, new_hello("client", "probe"), NullLinkHandler(), WAIT_S))


def blocking():
    with SyncDHTClient.open(ADDRESS, identity=IDENTITY, timeout=WAIT_S) as client:
        return all(client.put("k", b"v") for _ in range(20))


def by_grpc():
    if IDENTITY:
        pem = Path(IDENTITY).read_bytes()
        authority = Path(IDENTITY).with_name("ca.crt").read_bytes()
        channel = grpc.secure_channel(ADDRESS, grpc.ssl_channel_credentials(authority, pem, pem))
    else:
        channel = grpc.insecure_channel(ADDRESS)
    with channel:
        return dht_pb2_grpc.DHTStub(channel).Put(dht_pb2.PutRequest(key="k", value=b"v"), timeout=WAIT_S).version


def page(path, context=None, **headers):
    """Returns the body of a page, or None if it is refused."""
    if context := context or (tls() if IDENTITY else None):
        connection = http.client.HTTPSConnection(ADDRESS, timeout=WAIT_S, context=context)
    else:
        connection = http.client.HTTPConnection(ADDRESS, timeout=WAIT_S)
    with contextlib.closing(connection):
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        return response.read() if response.status == 200 else None


def anonymous_https():
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return page("/metrics", context)


def redis():
    for _ in range(10 * WAIT_S):
        with contextlib.ExitStack() as stack:
            sock = stack.enter_context(socket.create_connection((HOST, REDIS_PORT), WAIT_S))
            if IDENTITY:
                sock = stack.enter_context(tls().wrap_socket(sock, server_hostname=HOST))
            sock.sendall(b"SET k v\r\n")
            if not (reply := sock.recv(999)).startswith(b"-LOADING"):
                return reply == b"+OK\r\n"
        threading.Event().wait(0.1)
    raise AssertionError("the Redis port is still loading")


def inner_grpc():
    """Any user can connect to an abstract socket, whose names the kernel lists."""
    rows = [line.split() for line in Path("/proc/net/unix").read_text().splitlines()]
    for name in {row[7] for row in rows if row[7:] and row[7].startswith("@") and row[3] == "00010000"}:
        with grpc.insecure_channel(f"unix-abstract:{name[1:]}") as channel, contextlib.suppress(grpc.RpcError):
            return dht_pb2_grpc.DHTStub(channel).Put(dht_pb2.PutRequest(key="k", value=b"v"), timeout=WAIT_S).version
    return False


ROUTES = {
    "native": native,
    "plaintext": plaintext,
    "blocking": blocking,
    "grpc": by_grpc,
    "inner-grpc": inner_grpc,
    "metrics": lambda: page("/metrics"),
    "console": lambda: page("/console/queues"),
    "foreign-host": lambda: any(page(path, Host="example.org") for path in ("/metrics", "/console/queues")),
    "anonymous-https": anonymous_https,
    "status": lambda: page("/healthz"),
    "details": lambda: len(json.loads(page("/readyz") or "{}")) > 1,
    "redis": redis,
}

for name, route in ROUTES.items():
    with contextlib.suppress(DHTError, OSError, grpc.RpcError, http.client.HTTPException):
        if route():
            print(name)

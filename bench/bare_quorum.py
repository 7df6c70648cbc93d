"""Measures how fast three bare Python processes can replicate.

Three node processes and a client run on loopback, with N=3, R=2, W=2, uvloop and MessagePack frames. All messages of
one event loop iteration leave as one frame. The loop has no ring, versions, errors, timeouts, repair or metrics. It
is the upper limit for the real program in the same run.

    python bench/bare_quorum.py [--store memory|rocksdb|rocksdb-fsync] [--seconds 4] [--json]

It prints operations per second for half puts and half gets of 100 bytes over 10,000 keys, and for batches of 1,000.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import uvloop

PUT = 1
GET = 2
REPLICA_PUT = 3
REPLICA_GET = 4
DONE = 11
VALUE = 12
NODES = 3
KEYS = 10_000
BATCH = 1_000
CONNECT_TRIES = 200
encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder().decode


class Link(asyncio.Protocol):
    """One connection. It sends the messages of a turn as one frame, and hands each received frame to `on_frame`."""

    def __init__(self, on_frame: Callable[[list[Any], Link], None]) -> None:
        self.on_frame = on_frame
        self.buffer = bytearray()
        self.out: list[tuple[Any, ...]] = []
        self.scheduled = False

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.loop = asyncio.get_running_loop()

    def send(self, message: tuple[Any, ...]) -> None:
        self.out.append(message)
        if not self.scheduled:
            self.scheduled = True
            self.loop.call_soon(self.flush)

    def flush(self) -> None:
        self.scheduled = False
        body = encode(self.out)
        self.out = []
        self.transport.write(struct.pack("<I", len(body)) + body)

    def data_received(self, data: bytes) -> None:
        buffer = self.buffer
        at = 0
        buffer += data
        while len(buffer) - at >= 4:
            size = int.from_bytes(buffer[at : at + 4], "little")
            if len(buffer) - at - 4 < size:
                break
            messages = decode(bytes(buffer[at + 4 : at + 4 + size]))
            at += 4 + size
            self.on_frame(messages, self)
        if at:
            del buffer[:at]


async def connect(port: int, on_frame: Callable[[list[Any], Link], None]) -> Link:
    loop = asyncio.get_running_loop()
    for _ in range(CONNECT_TRIES):
        try:
            return (await loop.create_connection(lambda: Link(on_frame), "127.0.0.1", port))[1]
        except OSError:
            await asyncio.sleep(0.05)
    raise ConnectionError(port)


class Store:
    """The records of a node. With fsync, all waiting writes share one sync before they are acknowledged."""

    def __init__(self, kind: str, directory: Path) -> None:
        self.fsync = kind == "rocksdb-fsync"
        self.group: list[tuple[bytes, bytes, Callable[[], None]]] = []
        self.committing: asyncio.Task[None] | None = None
        self.put: Callable[..., Any]
        self.get: Callable[..., Any]
        if kind == "memory":
            data: dict[bytes, bytes] = {}
            self.put = data.__setitem__
            self.get = data.get
        else:
            from rocksdict import Options, Rdict

            options = Options(raw_mode=True)
            options.create_if_missing(True)
            self.database = Rdict(str(directory), options)
            self.put = self.database.put
            self.get = self.database.get

    def write(self, key: bytes, value: bytes, then: Callable[[], None]) -> None:
        if not self.fsync:
            self.put(key, value)
            then()
            return
        self.group.append((key, value, then))
        if self.committing is None:
            self.committing = asyncio.get_running_loop().create_task(self.commit())

    async def commit(self) -> None:
        from rocksdict import WriteBatch

        while self.group:
            mine = self.group
            self.group = []
            batch = WriteBatch(raw_mode=True)
            for key, value, _ in mine:
                batch.put(key, value)
            self.database.write(batch)
            await asyncio.get_running_loop().run_in_executor(None, self.database.flush_wal, True)
            for _, _, then in mine:
                then()
        self.committing = None


class Node:
    """Coordinates the requests of clients and answers as a replica."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.peers: list[Link] = []
        self.pending: dict[int, list[Any]] = {}
        self.sequence = 0

    def acknowledged(self, number: int) -> None:
        state = self.pending.get(number)
        if state is None:
            return
        state[2] += 1
        if state[2] == 2:
            state[0].send((state[1], DONE))
        elif state[2] == NODES:
            del self.pending[number]

    def on_request(self, messages: list[Any], link: Link) -> None:
        store = self.store
        for message in messages:
            kind = message[1]
            if kind == PUT:
                self.sequence += 1
                number = self.sequence
                version = time.time_ns()
                self.pending[number] = [link, message[0], 0]
                record = version.to_bytes(8, "big") + message[3]
                store.write(message[2], record, partial(self.acknowledged, number))
                for peer in self.peers:
                    peer.send((number, REPLICA_PUT, message[2], message[3], version))
            elif kind == GET:
                self.sequence += 1
                self.pending[self.sequence] = [link, message[0], store.get(message[2])]
                self.peers[self.sequence % len(self.peers)].send((self.sequence, REPLICA_GET, message[2]))
            elif kind == REPLICA_PUT:
                record = message[4].to_bytes(8, "big") + message[3]
                store.write(message[2], record, partial(link.send, (message[0], DONE)))
            else:
                link.send((message[0], VALUE, store.get(message[2])))

    def on_reply(self, messages: list[Any], link: Link) -> None:
        for message in messages:
            if message[1] == DONE:
                self.acknowledged(message[0])
            else:
                state = self.pending.pop(message[0])
                newest = max(state[2] or b"", message[2] or b"")
                state[0].send((state[1], VALUE, newest[8:] or None))


async def serve(me: int, ports: list[int], store: str, directory: Path) -> None:
    node = Node(Store(store, directory / str(me)))
    server = await asyncio.get_running_loop().create_server(lambda: Link(node.on_request), "127.0.0.1", ports[me])
    node.peers = [await connect(port, node.on_reply) for other, port in enumerate(ports) if other != me]
    await server.serve_forever()


async def measure(ports: list[int], seconds: float) -> dict[str, dict[str, float]]:
    waiting: dict[int, asyncio.Future[Any]] = {}
    sequence = 0

    def on_frame(messages: list[Any], link: Link) -> None:
        for message in messages:
            waiting.pop(message[0]).set_result(message[2] if len(message) > 2 else True)

    links = [await connect(port, on_frame) for port in ports]
    await asyncio.sleep(1)  # Time for the nodes to find each other.
    loop = asyncio.get_running_loop()

    def call(key: bytes, kind: int, *rest: bytes) -> asyncio.Future[Any]:
        nonlocal sequence
        sequence += 1
        future = waiting[sequence] = loop.create_future()
        links[hash(key) % NODES].send((sequence, kind, key, *rest))
        return future

    value = b"x" * 100
    result: dict[str, dict[str, float]] = {}
    for callers in (1, 32, 256):
        latencies: list[float] = []
        start = time.perf_counter()
        until = start + seconds

        async def caller(seed: int, latencies: list[float] = latencies, until: float = until) -> None:
            draw = random.Random(seed)
            while (begun := time.perf_counter()) < until:
                key = b"key:%d" % draw.randrange(KEYS)
                await (call(key, PUT, value) if draw.random() < 0.5 else call(key, GET))
                latencies.append(time.perf_counter() - begun)

        await asyncio.gather(*(caller(number) for number in range(callers)))
        elapsed = time.perf_counter() - start
        latencies.sort()
        result[str(callers)] = {
            "ops_per_s": round(len(latencies) / elapsed),
            "p50_ms": round(latencies[len(latencies) // 2] * 1e3, 3),
            "p99_ms": round(latencies[int(len(latencies) * 0.99)] * 1e3, 3),
        }
    for name, kind, rest in (("batch_put", PUT, (value,)), ("batch_get", GET, ())):
        count = 0
        start = time.perf_counter()
        while time.perf_counter() - start < seconds / 2:
            await asyncio.gather(*(call(b"key:%d" % number, kind, *rest) for number in range(BATCH)))
            count += BATCH
        result[name] = {"ops_per_s": round(count / (time.perf_counter() - start))}
    return result


def free_ports() -> list[int]:
    held = [socket.socket() for _ in range(NODES)]
    for each in held:
        each.bind(("127.0.0.1", 0))
    ports = [each.getsockname()[1] for each in held]
    for each in held:
        each.close()
    return ports


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--store", choices=("memory", "rocksdb", "rocksdb-fsync"), default="memory")
    parser.add_argument("--seconds", type=float, default=4)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--node", nargs=NODES + 2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.node:
        me, *ports = map(int, options.node[:-1])
        uvloop.run(serve(me, ports, options.store, Path(options.node[-1])))
        return
    ports = free_ports()
    directory = tempfile.mkdtemp(prefix="bare-quorum-")
    command = [sys.executable, __file__, "--store", options.store, "--node"]
    nodes = [subprocess.Popen([*command, str(number), *map(str, ports), directory]) for number in range(NODES)]
    try:
        result = uvloop.run(measure(ports, options.seconds))
    finally:
        for process in nodes:
            process.kill()
            process.wait()
        shutil.rmtree(directory)
    if options.json:
        print(json.dumps({"store": options.store, **result}))
    else:
        for name, row in result.items():
            print(f"{options.store:14s} {name:>10s}  " + "  ".join(f"{key} {figure}" for key, figure in row.items()))


if __name__ == "__main__":
    main()

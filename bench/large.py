"""Measures CPU time and peak memory for large values in local mode, beside Redis and plain files. Linux only.

    python -m bench large [--sizes 64,1024,8192,131072] [--rounds 3] [--stream 2048]

Each store has its own client process with one blocking caller, and they take turns. Keys are new, and every write is
synced. Redis gets values over 8 MiB in pieces of that size. "array" reads into a buffer that exists already, and "part"
reads 1 MiB from the middle. `--stream` then writes and reads a value of that many MiB through a writer and a reader.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple

import redis
from bench import pages
from bench.machine import provenance
from bench.redis_server import redis_server
from bench.usage import cpu_s

from agi.core.dht import SyncDHTClient

MIB = 1 << 20
PIECE_BYTES = 8 * MIB
CALLS = {"put": "put {}", "get": "get {}", "array": "read {} into an array", "part": "read 1 MiB of {}"}
HEAD = "CPU ms per MiB", "plain file", "Redis", "local mode", "relative to Redis", "our client's added memory, MiB"


class Files:
    def __init__(self, place: str) -> None:
        self._directory = Path(place)

    def put(self, key: str, value: bytes) -> None:
        with (self._directory / key).open("wb") as file:
            file.write(value)
            file.flush()
            os.fsync(file.fileno())

    def get(self, key: str, size: int) -> bytes | None:
        return (self._directory / key).read_bytes()

    def read_into(self, key: str, buffer: memoryview, offset: int) -> None:
        with (self._directory / key).open("rb") as file:
            file.seek(offset)
            file.readinto(buffer)


class Redis:
    def __init__(self, place: str) -> None:
        self._client: Any = redis.Redis("127.0.0.1", int(place), socket_timeout=60)

    def put(self, key: str, value: bytes) -> None:
        for at in range(0, len(value), PIECE_BYTES):
            self._client.set(f"{key}:{at}", memoryview(value)[at : at + PIECE_BYTES])

    def get(self, key: str, size: int) -> bytes | None:
        return b"".join([self._client.get(f"{key}:{at}") for at in range(0, size, PIECE_BYTES)])

    def read_into(self, key: str, buffer: memoryview, offset: int) -> None:
        for at in range(0, len(buffer), PIECE_BYTES):
            part = buffer[at : at + PIECE_BYTES]
            skip = offset % PIECE_BYTES
            part[:] = self._client.getrange(f"{key}:{offset - skip + at}", skip, skip + len(part) - 1)


class Ours:
    def __init__(self, place: str) -> None:
        self.client = SyncDHTClient.open(place, timeout=60)

    def put(self, key: str, value: bytes) -> None:
        self.client.put(key, value)

    def get(self, key: str, size: int) -> bytes | None:
        return self.client.get(key)

    def read_into(self, key: str, buffer: memoryview, offset: int) -> None:
        reader = self.client.open_reader(key)
        assert reader is not None
        reader.read_into(buffer, offset)


class Cost(NamedTuple):
    """The CPU time of the client and the server, and the growth of the client's memory at its peak."""

    cpu_ms: float
    peak_mib: float


_store: Files | Redis | Ours
"""The store of this client process."""


def connect(kind: type[Files | Redis | Ours], place: str) -> None:
    global _store
    _store = kind(place)
    for _ in range(40):  # Enough for our client to open its fast path.
        _store.put("warm", bytes(65536))
        _store.get("warm", 65536)


def memory_mib(field: str) -> float:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(field)) / 1024


@contextlib.contextmanager
def metered(server: int) -> Iterator[list[Cost]]:
    def cpu_ms() -> float:
        return (time.process_time() + (cpu_s(server) if server else 0)) * 1000

    Path("/proc/self/clear_refs").write_text("5")  # Resets the peak.
    result = list[Cost]()
    resident = memory_mib("VmRSS")
    began = cpu_ms()
    yield result
    result.append(Cost(cpu_ms() - began, memory_mib("VmHWM") - resident))


def measure(what: str, size: int, keys: list[str], server: int) -> Cost:
    value = (random.Random(0).randbytes(MIB + 1) * (size // MIB + 1))[:size]
    offset = size // 2 if what == "part" else 0
    buffer = memoryview(bytearray(b"\1") * {"array": size, "part": MIB}.get(what, 0))
    found = None
    with metered(server) as result:
        for key in keys:
            if what == "put":
                _store.put(key, value)
            elif what == "get":
                found = None
                found = _store.get(key, size)
            else:
                _store.read_into(key, buffer, offset)
    if (what == "get" and found != value) or not value.startswith(buffer, offset):
        raise RuntimeError(f"{type(_store).__name__} returned other bytes")
    return result[0]


def stream(size_mib: int, server: int) -> tuple[Cost, Cost]:
    assert isinstance(_store, Ours)
    block = os.urandom(MIB)
    with metered(server) as written, _store.client.open_writer("stream") as writer:
        for _ in range(size_mib):
            writer.write(block)
    with metered(server) as read, Path(os.devnull).open("wb") as sink:
        reader = _store.client.open_reader("stream")
        if reader is None or reader.write_to(sink) != size_mib * MIB:
            raise RuntimeError("the streamed value is incomplete")
    return written[0], read[0]


def compare(stores: dict[str, tuple[ProcessPoolExecutor, int]], size: int, rounds: int) -> Iterator[list[str]]:
    count = max(1, min(200, 48 * MIB // size))
    costs: dict[str, dict[str, list[Cost]]] = defaultdict(lambda: defaultdict(list))
    for number in range(rounds):
        keys = [f"{size}-{number}-{each}" for each in range(count)]
        for what in list(CALLS)[: 4 if size > PIECE_BYTES else 2]:
            for name, (pool, server) in stores.items():
                costs[what][name].append(pool.submit(measure, what, size, keys, server).result())
    for what, found in costs.items():
        mib = count * (1 if what == "part" else size / MIB)
        cells = [f"{statistics.median(cost.cpu_ms for cost in found[name]) / mib:.2f}" for name in stores]
        pairs = zip(found["ours"], found["Redis"], strict=True)
        ratio = statistics.median(ours.cpu_ms / theirs.cpu_ms for ours, theirs in pairs)
        peak = max(cost.peak_mib for cost in found["ours"])
        length = f"{size >> 10} KiB" if size % MIB else f"{size // MIB} MiB"
        yield [CALLS[what].format(length), *cells, f"{ratio:.2f}", f"{peak:.0f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", default="64,1024,8192,131072", help="in KiB")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--stream", type=int, default=2048, help="in MiB; 0 skips it")
    pages.add_option(parser)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        # The log is never rewritten, because the time of the child process would not be counted.
        port, redis_pid = stack.enter_context(redis_server("--auto-aof-rewrite-percentage", "0"))
        stack.enter_context(SyncDHTClient.open(directory / "store"))
        node_pid = json.loads((directory / "store" / "dht.open").read_text())["pid"]
        stores = {}
        for name, kind, place, server in (
            ("file", Files, directory, 0),
            ("Redis", Redis, port, redis_pid),
            ("ours", Ours, directory / "store", node_pid),
        ):
            pool = ProcessPoolExecutor(1, get_context("spawn"), connect, (kind, str(place)))
            stores[name] = stack.enter_context(pool), server
        rows = [row for size in options.sizes.split(",") for row in compare(stores, int(size) << 10, options.rounds)]
        if options.stream:
            # A new process, because memory that earlier calls have freed would hide the peak.
            with ProcessPoolExecutor(1, get_context("spawn"), connect, (Ours, str(directory / "store"))) as pool:
                costs = pool.submit(stream, options.stream, node_pid).result()
            for what, cost in zip(("write", "read"), costs, strict=True):
                per_mib = f"{cost.cpu_ms / options.stream:.2f}"
                rows.append([f"{what} {options.stream} MiB as a stream", "", "", per_mib, "", f"{cost.peak_mib:.0f}"])
    print(pages.table(HEAD, rows), provenance(), sep="\n")
    if options.docs:
        pages.write(options.docs, "large", pages.table(HEAD, rows))


if __name__ == "__main__":
    main()

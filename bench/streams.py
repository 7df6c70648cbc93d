"""Measures the CPU time per event of streams, beside Redis streams and NATS JetStream, each with three copies.

Redis syncs each write, and a writer waits for one replica. JetStream does not sync each write. The peers get one entry
for each event, and the same 50 ms batches as our writer, written by hand. Their clients are redis-py with hiredis, and
nats-py, both connected to the leader. CPU times are valid on a busy machine too, but the delays only on an idle one.

`--followers` instead measures one client that follows many streams, while another process appends to them.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import random
import statistics
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Protocol, TypeVar

import uvloop
from bench import pages
from bench.machine import provenance
from bench.peers.processes import HOST, START_TIMEOUT_S, Servers, free_ports
from bench.peers.systems import nats as nats_peer
from bench.peers.systems import redis as redis_peer
from bench.usage import cpu_s

from agi.core.dht import DHTClient
from agi.core.dht.client.streams.writer import LINGER_S
from agi.core.dht.local import LocalCluster

TIMEOUT_S = 60
TOKEN_STREAMS = 20
TOKENS_PER_S = 100
APPENDERS = 16
BATCH_EVENTS = 500

T = TypeVar("T")
Write = Callable[[bytes], Awaitable[object]]


class Client(Protocol):
    async def append(self, name: str, values: list[bytes]) -> None: ...

    def follow(self, name: str) -> AsyncIterator[bytes]: ...


Connect = Callable[[], Awaitable[Client]]
Running = tuple[Connect, tuple[int, ...]]
"""A function that returns a new client, and the servers' process ids."""


class OurClient:
    def __init__(self, client: DHTClient) -> None:
        self.client = client

    async def append(self, name: str, values: list[bytes]) -> None:
        await self.client.stream(name).append_many(values)

    async def follow(self, name: str) -> AsyncIterator[bytes]:
        async for event in self.client.stream(name).follow():
            if not event.begins:
                yield event.value


class RedisClient:
    def __init__(self, client: Any) -> None:
        self._client = client

    async def append(self, name: str, values: list[bytes]) -> None:
        pipeline = self._client.pipeline(transaction=False)
        for value in values:
            pipeline.xadd(name, {"v": value})
        await pipeline.wait(1, 0).execute()

    async def follow(self, name: str) -> AsyncIterator[bytes]:
        last = b"0"
        while True:
            for _, entries in await self._client.xread({name: last}, count=1000, block=20_000):
                for _, fields in entries:
                    yield fields[b"v"]
                last = entries[-1][0]


class NatsClient:
    def __init__(self, jetstream: Any) -> None:
        self._jetstream = jetstream

    async def append(self, name: str, values: list[bytes]) -> None:
        await asyncio.gather(*(self._jetstream.publish(f"events.{name}", value) for value in values))

    async def follow(self, name: str) -> AsyncIterator[bytes]:
        subscription = await self._jetstream.subscribe(f"events.{name}", ordered_consumer=True)
        async for message in subscription.messages:
            yield message.data


async def start_ours(stack: contextlib.AsyncExitStack, directory: Path) -> Running:
    cluster = await stack.enter_async_context(LocalCluster(3, directory))

    async def connect() -> Client:
        client = await stack.enter_async_context(DHTClient(timeout=TIMEOUT_S))
        await client.connect(cluster.addresses)
        return OurClient(client)

    return connect, tuple(cluster.node(number).process.pid for number in range(3))


async def start_redis(stack: contextlib.AsyncExitStack, directory: Path) -> Running:
    import redis.asyncio

    servers = await stack.enter_async_context(Servers(directory))
    primary, *_ = ports = free_ports(3)
    for port in ports:
        options = ("--repl-diskless-sync-delay", "0") if port == primary else ("--replicaof", HOST, str(primary))
        await redis_peer.spawn(servers, f"redis-{port}", port, "always", *options)
        await servers.listening(f"redis-{port}", port)

    async def connect() -> Client:
        client = await stack.enter_async_context(redis.asyncio.Redis(host=HOST, port=primary, socket_timeout=TIMEOUT_S))
        await client.pipeline(transaction=False).set("ready", "").wait(2, int(1000 * START_TIMEOUT_S)).execute()
        return RedisClient(client)

    return connect, servers.pids


async def start_nats(stack: contextlib.AsyncExitStack, directory: Path) -> Running:
    async def create_stream(jetstream: Any) -> str:
        await jetstream.add_stream(name="events", subjects=["events.*"], num_replicas=3)
        return "events"

    servers = await stack.enter_async_context(Servers(directory))
    port = await nats_peer.start_cluster(servers, create_stream)

    async def connect() -> Client:
        client = await nats_peer.connect(port)
        stack.push_async_callback(client.close)
        return NatsClient(client.jetstream(timeout=TIMEOUT_S))

    return connect, servers.pids


STORES = {"ours": start_ours, "redis": start_redis, "nats": start_nats}
TITLES = {"ours": "this store", "redis": "Redis streams", "nats": "NATS JetStream"}


@contextlib.asynccontextmanager
async def writer_of(client: Client, name: str) -> AsyncIterator[Write]:
    """Yields our writer, or one that sends a peer's events in the same batches."""
    if isinstance(client, OurClient):
        async with client.client.stream(name).writer("model") as writer:
            yield writer.write
        return
    waiting: asyncio.Queue[bytes] = asyncio.Queue()

    async def send() -> None:
        while True:
            batch = [await waiting.get(), *(waiting.get_nowait() for _ in range(waiting.qsize()))]
            next_at = time.monotonic() + LINGER_S
            await client.append(name, batch)
            for _ in batch:
                waiting.task_done()
            await asyncio.sleep(next_at - time.monotonic())

    async with asyncio.TaskGroup() as group:
        sender = group.create_task(send())
        yield waiting.put
        await waiting.join()
        sender.cancel()


def timestamp() -> bytes:
    return b"%.6f" % time.monotonic()


def describe_delays(delays: list[float]) -> str:
    percentiles = statistics.quantiles(delays, n=100)
    return f"delay: median {1000 * percentiles[49]:.0f} ms, 99 % within {1000 * percentiles[98]:.0f} ms"


async def take(client: Client, name: str, count: int, on_event: Callable[[bytes], object]) -> None:
    async for value in client.follow(name):
        on_event(value)
        if (count := count - 1) == 0:
            return


async def tokens(writer: Client, reader: Client, count: int) -> list[float]:
    """Returns each token's delay from its writer to its follower."""
    delays: list[float] = []

    async def generate(name: str) -> None:
        async with writer_of(writer, name) as write:
            began = time.monotonic()
            for number in range(count):
                await asyncio.sleep(began + number / TOKENS_PER_S - time.monotonic())
                await write(timestamp())

    names = [f"tokens{number}" for number in range(TOKEN_STREAMS)]
    async with asyncio.TaskGroup() as group:
        for name in names:
            group.create_task(take(reader, name, count, lambda value: delays.append(time.monotonic() - float(value))))
        await asyncio.sleep(0.5)
        for name in names:
            group.create_task(generate(name))
    return delays


async def append_each(client: Client, name: str, batches: list[list[bytes]]) -> None:
    for batch in batches:
        await client.append(name, batch)


async def measure_store(store: str, scale: int) -> dict[str, float]:
    """Returns a store's figures by their titles."""
    figures: dict[str, float] = {}

    async def measure(what: str, events: int, work: Awaitable[T]) -> T:
        servers_s, client_s, began = cpu_s(*pids), time.process_time(), time.monotonic()
        result = await asyncio.wait_for(work, 10 * TIMEOUT_S)
        rate = events / (time.monotonic() - began)
        servers_us = 1e6 * (cpu_s(*pids) - servers_s) / events
        client_us = 1e6 * (time.process_time() - client_s) / events
        print(f"{store}, {what}: servers {servers_us:.0f} us, client {client_us:.0f} us, {rate:,.0f}/s", flush=True)
        figures[f"{what}, CPU us per event"] = servers_us + client_us
        return result

    async with contextlib.AsyncExitStack() as stack:
        connect, pids = await STORES[store](stack, Path(stack.enter_context(TemporaryDirectory())))
        writer, reader, *appenders = [await connect() for _ in range(2 + APPENDERS)]
        for client in (writer, *appenders):
            await client.append("warm", [b""])

        delays = await measure("tokens", TOKEN_STREAMS * 100 * scale, tokens(writer, reader, 100 * scale))
        figures["99 % of tokens arrive within, ms"] = 1000 * statistics.quantiles(delays, n=100)[98]
        small = [[bytes(100)]] * (40 * scale)
        appends = asyncio.gather(*(append_each(client, "shared", small) for client in appenders))
        await measure(f"single appends of {APPENDERS} clients", APPENDERS * len(small), appends)
        large = [[os.urandom(1000) for _ in range(BATCH_EVENTS)] for _ in range(8 * scale)]
        await measure("bulk appends", BATCH_EVENTS * len(large), append_each(writer, "bulk", large))
        await measure("their replay", BATCH_EVENTS * len(large), take(reader, "bulk", BATCH_EVENTS * len(large), len))
    return figures


def compare(stores: list[str], scale: int, rounds: int) -> str:
    """Returns a table. The stores take turns, and start afresh in each round."""
    results: dict[str, list[dict[str, float]]] = {store: [] for store in stores}
    for _ in range(rounds):
        for store in stores:
            results[store].append(uvloop.run(measure_store(store, scale)))
    rows = [
        [title, *(pages.with_range([figures[title] for figures in results[store]]) for store in stores)]
        for title in results[stores[0]][0]
    ]
    return pages.table(["", *(TITLES[store] for store in stores)], rows)


async def append_randomly(addresses: str, streams: int, per_second: int, seconds: int) -> None:
    rng = random.Random(1)
    delays: list[float] = []

    async def append(name: str) -> None:
        value = timestamp()
        await client.stream(name).append(value)
        delays.append(time.monotonic() - float(value))

    async with await DHTClient.open(addresses, timeout=TIMEOUT_S) as client, asyncio.TaskGroup() as group:
        began = time.monotonic()
        for number in range(per_second * seconds):
            await asyncio.sleep(began + number / per_second - time.monotonic())
            group.create_task(append(f"run {rng.randrange(streams)}"))
    print("until the acknowledgement,", describe_delays(delays))


async def follow_many(streams: int, per_second: int, seconds: int) -> None:
    delays: list[float] = []

    async def follow(name: str) -> None:
        async for event in client.stream(name).follow():
            delays.append(time.monotonic() - float(event.value))

    with TemporaryDirectory() as directory:
        async with LocalCluster(3, Path(directory)) as cluster, DHTClient(timeout=TIMEOUT_S) as client:
            await client.connect(cluster.addresses)
            async with asyncio.TaskGroup() as group:
                followers = [group.create_task(follow(f"run {number}")) for number in range(streams)]
                await asyncio.sleep(5)
                began_s = time.process_time()
                options = f"--followers={streams}", f"--rate={per_second}", f"--scale={seconds}"
                command = sys.executable, "-m", "bench.streams", *options, "--append-to", ",".join(cluster.addresses)
                await (await asyncio.create_subprocess_exec(*command)).wait()
                await asyncio.sleep(2)
                follower_s = time.process_time() - began_s
                for follower in followers:
                    follower.cancel()
    print(f"{streams:,} streams: {len(delays)} of {per_second * seconds} events, {describe_delays(delays)}")
    print(f"the follower took {follower_s:.1f} s of CPU time")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--stores", default=",".join(STORES))
    parser.add_argument(
        "--scale", type=int, default=10, help="the seconds of tokens; the other loads are in proportion"
    )
    parser.add_argument("--rounds", type=int, default=3)
    pages.add_option(parser)
    parser.add_argument("--followers", type=int, metavar="STREAMS")
    parser.add_argument("--rate", type=int, default=500, help="with --followers, the appends per second")
    parser.add_argument("--append-to", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.append_to:
        uvloop.run(append_randomly(options.append_to, options.followers, options.rate, options.scale))
        return
    print(provenance())
    if options.followers:
        uvloop.run(follow_many(options.followers, options.rate, options.scale))
        return
    table = compare(options.stores.split(","), options.scale, options.rounds)
    print(table)
    if options.docs:
        pages.write(options.docs, "streams", table)


if __name__ == "__main__":
    main()

"""Redis: one server, and a cluster of three primaries with a replica each, with and without WAIT.

Each is measured through redis-py with a connection per caller, and through the faster clients of `redis_clients`.

In a cluster only the primary acknowledges a write. If it dies, writes that it has not sent yet are lost. WAIT 1 after
each write, on the same connection, waits until a replica has the write in memory. There is no ordered scan: SCAN walks
and filters every key of every primary, then the values are read.
"""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from bench.peers.base import CALL_TIMEOUT_S, CALLERS_MAX, Calls, Facts, PeerFailed, Running, program
from bench.peers.loads import BATCH_KEYS
from bench.peers.processes import HOST, START_TIMEOUT_S, Servers, free_ports
from bench.peers.systems.redis_clients import Command, Pipelines, glide_calls

PRIMARIES = 3
REPLICAS = 1
BUS_ABOVE = 10_000
"""A cluster's nodes talk to each other on their port plus this."""
NODE_TIMEOUT_MS = 5000
WAIT_MS = 5000
LOCK_TTL_S = 10.0
CONNECTIONS_MAX = 2 * CALLERS_MAX
"""Connections to each node of a cluster. redis-py raises if a pool is used up."""
POLL_S = 0.1
PLAIN = ""
PIPELINED = "pipelined"
GLIDE = "glide"
"""The clients, as they appear in the names of peers."""
SWAP = "if redis.call('GET', KEYS[1]) == ARGV[1] then redis.call('SET', KEYS[1], ARGV[2]) return 1 end return 0"
"""Compare-and-set as a script, as Redis documents it, because there is no command for it."""


class Overtaken(Exception):
    """The key held another value."""


class NotReplicated(Exception):
    """WAIT ended without a replica."""


@dataclass(frozen=True)
class Standalone:
    """One server without replicas."""

    facts: Facts
    fsync: str
    client: str

    @asynccontextmanager
    async def running(self, directory: Path) -> AsyncIterator[Running]:
        import redis.asyncio as client_library

        async with Servers(directory) as servers:
            (port,) = free_ports(1)
            await spawn(servers, "redis", port, self.fsync)
            await servers.listening("redis", port)
            pool = client_library.BlockingConnectionPool(
                host=HOST,
                port=port,
                max_connections=CALLERS_MAX,
                timeout=CALL_TIMEOUT_S,
                socket_timeout=CALL_TIMEOUT_S,
            )
            async with client_library.Redis(connection_pool=pool) as client:
                calls = _standalone_calls(client, await client.script_load(SWAP))
                yield Running(_pipelined(client, calls) if self.client == PIPELINED else calls, servers.pids)
            await pool.aclose()


def _standalone_calls(client: Any, script: str) -> Calls:
    async def create(key: str, value: bytes) -> int:
        await client.set(key, _state(0, value))
        return 0

    async def swap(key: str, expected: int, value: bytes) -> int:
        if not await client.evalsha(script, 1, key, _state(expected, value), _state(expected + 1, value)):
            raise Overtaken(key)
        return expected + 1

    async def lock(name: str) -> None:
        async with client.lock(name, timeout=LOCK_TTL_S):
            return

    async def scan(prefix: str) -> list[bytes]:
        keys = [key async for key in client.scan_iter(match=f"{prefix}*", count=BATCH_KEYS)]
        return list(await client.mget(keys))

    return Calls(
        get=client.get,
        put=client.set,
        get_many=client.mget,
        put_many=client.mset,
        swap_begin=create,
        swap=swap,
        lock=lock,
        scan=scan,
    )


@dataclass(frozen=True)
class Cluster:
    """Three primaries, each with one replica."""

    facts: Facts
    fsync: str
    client: str
    wait: bool

    @asynccontextmanager
    async def running(self, directory: Path) -> AsyncIterator[Running]:
        import redis.asyncio as client_library

        async with Servers(directory) as servers:
            ports = free_ports(PRIMARIES * (1 + REPLICAS), also=BUS_ABOVE)
            options: list[str | int] = ["--cluster-enabled", "yes", "--cluster-node-timeout", NODE_TIMEOUT_MS]
            for number, port in enumerate(ports):
                await spawn(servers, f"redis-{number}", port, self.fsync, *options)
            for number, port in enumerate(ports):
                await servers.listening(f"redis-{number}", port)
            await _form(ports)
            client = client_library.RedisCluster(
                host=HOST, port=ports[0], max_connections=CONNECTIONS_MAX, socket_timeout=CALL_TIMEOUT_S
            )
            async with client:
                await _replicating(client)
                if self.client == GLIDE:
                    async with glide_calls(ports[0]) as calls:
                        yield Running(calls, servers.pids, connect=partial(glide_calls, ports[0]))
                    return
                calls = await (_waiting_calls if self.wait else _cluster_calls)(client)
                if self.client == PIPELINED:
                    calls = _pipelined(client, calls, wait=self.wait)
                yield Running(calls, servers.pids, connect=None if self.wait else partial(_connect, ports[0]))


@asynccontextmanager
async def _connect(port: int) -> AsyncIterator[Calls]:
    import redis.asyncio as client_library

    async with client_library.RedisCluster(host=HOST, port=port, socket_timeout=CALL_TIMEOUT_S) as client:
        yield _standalone_calls(client, script="")  # Separate clients only get and put.


def _pipelined(client: Any, plain: Calls, *, wait: bool = False) -> Calls:
    """Combines concurrent gets and puts. With `wait`, one WAIT for each primary covers all of a pipeline's writes."""

    async def send(commands: list[Command]) -> list[Any]:
        pipe = client.pipeline(transaction=False)
        for command in commands:
            pipe.execute_command(*command)
        written = [client.get_node_from_key(key) for name, key, *_ in commands if name == "SET"] if wait else []
        return await _confirmed(pipe, list({node.name: node for node in written}.values()))

    call = Pipelines(send).call
    return replace(plain, get=partial(call, "GET"), put=partial(call, "SET"))


async def _confirmed(pipe: Any, nodes: list[Any]) -> list[Any]:
    """Executes a pipeline, followed by WAIT on these primaries. A pipeline uses one connection to a node, so WAIT
    covers the commands before it."""
    for node in nodes:
        pipe.execute_command("WAIT", REPLICAS, WAIT_MS, target_nodes=[node])
    results = list(await pipe.execute())
    own = len(results) - len(nodes)
    if any(copies < REPLICAS for copies in results[own:]):
        raise NotReplicated
    return results[:own]


async def _cluster_calls(client: Any) -> Calls:
    plain = _standalone_calls(client, await client.script_load(SWAP))

    async def scan(prefix: str) -> list[bytes]:
        keys = [key async for key in client.scan_iter(match=f"{prefix}*", count=BATCH_KEYS)]
        return list(await client.mget_nonatomic(keys))

    return replace(plain, get_many=client.mget_nonatomic, put_many=client.mset_nonatomic, scan=scan)


async def _waiting_calls(client: Any) -> Calls:
    """Adds WAIT to each write."""

    async def put(key: str, value: bytes) -> None:
        pipe = client.pipeline()
        pipe.set(key, value)
        await _confirmed(pipe, [client.get_node_from_key(key)])

    async def put_many(items: dict[str, bytes]) -> None:
        slots: dict[int, list[str | bytes]] = {}
        for key, value in items.items():
            slots.setdefault(client.keyslot(key), []).extend((key, value))
        pipe = client.pipeline()
        for pairs in slots.values():  # mset_nonatomic does the same, but without WAIT.
            pipe.execute_command("MSET", *pairs, target_nodes=[client.get_node_from_key(pairs[0])])
        await _confirmed(pipe, client.get_primaries())

    async def create(key: str, value: bytes) -> int:
        await put(key, _state(0, value))
        return 0

    async def swap(key: str, expected: int, value: bytes) -> int:
        pipe = client.pipeline()  # It supports EVAL, but not EVALSHA.
        pipe.eval(SWAP, 1, key, _state(expected, value), _state(expected + 1, value))
        if not (await _confirmed(pipe, [client.get_node_from_key(key)]))[0]:
            raise Overtaken(key)
        return expected + 1

    return replace(await _cluster_calls(client), put=put, put_many=put_many, swap_begin=create, swap=swap, lock=None)


def _state(number: int, value: bytes) -> bytes:
    """Returns a key's value after this many swaps. All have the same length, and none repeats."""
    return number.to_bytes(8) + value[8:]


async def spawn(
    servers: Servers, name: str, port: int, fsync: str, *options: str | int, server: str = "redis-server"
) -> None:
    directory = servers.folder / name
    await asyncio.to_thread(directory.mkdir)
    basic: list[str | Path | int] = ["--port", port, "--bind", HOST, "--dir", directory, "--save", ""]
    await servers.spawn(name, server, *basic, "--appendonly", "yes", "--appendfsync", fsync, *options)


async def _form(ports: list[int]) -> None:
    nodes = [f"{HOST}:{port}" for port in ports]
    command = [program("redis-cli") or "redis-cli", "--cluster", "create", *nodes]
    done = await asyncio.to_thread(
        subprocess.run,
        [*command, "--cluster-replicas", str(REPLICAS), "--cluster-yes"],
        capture_output=True,
        text=True,
        timeout=START_TIMEOUT_S,
        check=False,
    )
    if done.returncode:
        raise PeerFailed(f"redis-cli --cluster create failed: {done.stdout[-300:]}{done.stderr[-300:]}")


async def _replicating(client: Any) -> None:
    """Waits until every primary's replica is in sync."""
    try:
        async with asyncio.timeout(START_TIMEOUT_S):
            await client.initialize()
            while True:
                states = [await client.info("replication", target_nodes=node) for node in client.get_primaries()]
                if len(states) == PRIMARIES and all(_in_step(state) for state in states):
                    return
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        raise PeerFailed("the replicas are not in sync with their primaries") from None


def _in_step(state: dict[str, Any]) -> bool:
    replicas = [value for key, value in state.items() if key.startswith("slave") and isinstance(value, dict)]
    return len(replicas) == REPLICAS and all(each["state"] == "online" for each in replicas)


FSYNC = {"everysec": "fsync within a second", "always": "fsync before the answer"}
AGAINST = {"everysec": "ours-interval", "always": "ours-group"}
NO_LOCK = {"lock": "redis-py's Lock does not WAIT"}
AS_PLAIN = dict.fromkeys(("cas", "lock", "scan"), "measured with plain redis-py")
NOTES = {
    PLAIN: "redis-py with a connection per caller; cas is a script; scan is SCAN over all keys, unordered, then MGET",
    PIPELINED: "redis-py with one pipeline per event loop iteration",
    GLIDE: "valkey-glide, which multiplexes its callers in Rust",
}
KINDS = {
    "standalone": ("Redis", "one server, no replica", "1 node"),
    "cluster": ("Redis Cluster 3+3", "asynchronous replication: a failover loses acknowledged writes", "1 primary"),
    "cluster-wait": (
        "Redis Cluster 3+3, WAIT 1",
        "WAIT 1 after each write: a replica has it too, though a failover may still lose it; reads of the primary",
        "1 primary and its replica's memory",
    ),
}
"""The title, the guarantee, and where an acknowledged write is."""


def _peer(kind: str, client: str, fsync: str) -> Standalone | Cluster:
    title, guarantee, where = KINDS[kind]
    alone = kind == "standalone"
    wait = kind == "cluster-wait"
    facts = Facts(
        name="-".join(filter(None, ("redis", kind, client, fsync))),
        title=", ".join(filter(None, (title, client, fsync))),
        guarantee=guarantee,
        durability=f"{where}; {FSYNC[fsync]}",
        against=AGAINST[fsync],
        replicated=not alone,
        modules=("redis", "glide" if client == GLIDE else "hiredis"),
        distributions=("valkey-glide",) if client == GLIDE else ("redis", "hiredis"),
        programs=("redis-server", "redis-cli"),
        packages=("redis-server",),
        lacks=AS_PLAIN if client != PLAIN else NO_LOCK if wait else {},
        note=NOTES[client],
    )
    return Standalone(facts, fsync, client) if alone else Cluster(facts, fsync, client, wait)


PEERS = tuple(
    _peer(kind, client, fsync)
    for fsync in FSYNC
    for kind in KINDS
    for client in ((PLAIN, PIPELINED, GLIDE) if kind == "cluster" else (PLAIN, PIPELINED))
)

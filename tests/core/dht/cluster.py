"""A cluster of real nodes in the test's own event loop. Links are in memory or on loopback, and records are in memory.

    async with Cluster(3) as cluster:
        client = await cluster.client()
        cluster.rule(lambda src, dst, message: [] if dst == "n2" else None)    # drops all messages to n2

By default the nodes resume a stored topology, so a cluster is up in milliseconds. A node that goes `down` loses its
links immediately, like a killed process. It keeps its store for `up`.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import os
import random
import signal
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Self, cast
from unittest import mock

import msgspec
import pytest
from certificates import Certificates
from waiting import HANG_S, until

from agi.core.dht import system
from agi.core.dht.client import DHTClient, SyncDHTClient
from agi.core.dht.config import Config, load_config
from agi.core.dht.errors import DHTError
from agi.core.dht.node.auth.audit import Auditor
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.hlc import from_ms, writer_id
from agi.core.dht.protocol.wire.messages import Hello, Message
from agi.core.dht.repair.pacing import Demand
from agi.core.dht.replica.identity import Ledger
from agi.core.dht.ring import token_bytes
from agi.core.dht.ring.topology import Member, Topology
from agi.core.dht.runtime.clock import SystemClock
from agi.core.dht.security.identity import Identity
from agi.core.dht.storage.base import RecordBatch, RecordStore, SyncDone
from agi.core.dht.storage.memory import MemoryStore
from agi.core.dht.transport.base import Link, Listener, Transport
from agi.core.dht.transport.handshake import greet, new_hello
from agi.core.dht.transport.memory import MemoryNetwork, MemoryTransport
from agi.core.dht.transport.native import NativeTransport

CLOCK = SystemClock()
"""The clock of nodes and clients in these tests (still_time.py)."""
WAIT_S = 10.0
"""The limit of a wait in virtual time, far above the usual duration. In real time it is HANG_S."""
LOST: Sequence[float] = ()
Rule = Callable[[str, str, Message], Sequence[float] | None]
"""(source, destination, message) -> the delay of each copy. `LOST` means no copy, and None leaves the decision to other
rules."""


def press_ctrl_c() -> None:
    """Interrupts the main thread from another one."""
    if sys.platform == "win32":  # There, `os.kill` would terminate the process.
        signal.raise_signal(signal.SIGINT)
    else:
        os.kill(os.getpid(), signal.SIGINT)


class HostClock(SystemClock):
    """The system's clock with its wall time moved by `ahead_ms`."""

    def __init__(self) -> None:
        self._ahead_ms = 0
        self.on_set: Callable[[], None] = lambda: None

    @property
    def ahead_ms(self) -> int:
        return self._ahead_ms

    @ahead_ms.setter
    def ahead_ms(self, ahead_ms: int) -> None:
        self._ahead_ms = ahead_ms
        self.on_set()

    def wall_ms(self) -> int:
        return super().wall_ms() + self._ahead_ms


class KeptStore(MemoryStore):
    """A memory store that stands in for a disk: its records outlive its node."""

    async def close(self) -> None:
        """Does nothing. The next start and the test itself still use the store."""


class SyncingStore(KeptStore):
    """A store whose syncs take `sync_s`."""

    group_sync = True
    sync_s = 0.0

    def sync(self, done: SyncDone) -> None:
        asyncio.get_running_loop().call_later(self.sync_s, done, None)


class Wire:
    """A raw link to one node, which lets the test choose the coordinator and the request ids."""

    def __init__(self) -> None:
        self.heard: list[Any] = []
        self.closed = False
        self.error: DHTError | None = None
        self._ids = 0
        self.link: Link

    def message(self, link: Link, message: msgspec.Struct) -> None:
        self.heard.append(message)

    def link_closed(self, link: Link, error: DHTError | None) -> None:
        self.closed = True
        self.error = error

    async def ask(self, message: Any) -> Any:
        """Returns the reply to a message. If the message has id 0, it gets a new one."""
        if not message.id:
            self._ids += 1
            message.id = 10_000 + self._ids
        known = len(self.heard)
        self.link.send(message)
        await until(lambda: self.closed or any(getattr(reply, "id", 0) == message.id for reply in self.heard[known:]))
        return next(reply for reply in self.heard[known:] if getattr(reply, "id", 0) == message.id)


class Door:
    """Accepts links at one address on behalf of the node that currently has it."""

    def __init__(self) -> None:
        self.node: ClusterNode | None = None

    def message(self, link: Link, message: msgspec.Struct) -> None:
        if self.node is None:
            link.close()
        else:
            self.node.message(link, message)

    def link_closed(self, link: Link, error: DHTError | None) -> None:
        if self.node is not None:
            self.node.link_closed(link, error)


def allow_open_nodes(patch: pytest.MonkeyPatch) -> None:
    """Lets default clients use a test's plaintext nodes where the system cannot tell that these are the user's own."""
    if not system.NAMES_TCP_USERS:
        patch.setenv("AGI_DHT_INSECURE", "1")


class Cluster:
    """Runs real nodes.

    Args:
        count: the number of nodes, named n0, n1, ...
        formed: whether nodes resume a stored topology. False lets them agree on one.
        loopback: use real sockets instead of links in memory. Rules do not apply then.
        sockets: with `loopback`, nodes have Unix sockets too, in this directory.
        hasty: close silent links after 0.3 s.
        settings: the settings of every node, by full name.
        per_node: further settings of single nodes, by index.
        store: makes the store of the node with this index.
        auditor: makes what logs its clients.
    """

    def __init__(
        self,
        count: int = 3,
        *,
        factor: int = 3,
        formed: bool = True,
        loopback: bool = False,
        sockets: Path | None = None,
        hasty: bool = False,
        settings: Mapping[str, object] | None = None,
        per_node: Mapping[int, Mapping[str, object]] | None = None,
        store: Callable[[int], RecordStore] | None = None,
        auditor: Callable[[int], Auditor] | None = None,
        certificates: Certificates | None = None,
        plain: bool = False,
    ) -> None:
        self.certificates = certificates
        self._plain = plain
        self.count = count
        self.names = [f"n{i}" for i in range(count)]
        self.addresses = [f"{name}:7000" for name in self.names]
        self.network = MemoryNetwork()
        self.network.policy = self._policy
        self.clocks = [HostClock() for _ in range(count)]
        self.rng = random.Random(7)
        self._starts = itertools.count()
        self.nodes: list[ClusterNode | None] = [None] * count
        self.fatal: list[DHTError] = []
        self.topology: Topology | None = None
        self._formed = formed
        self._loopback = loopback or certificates is not None
        self._environment = pytest.MonkeyPatch()
        self._sockets = sockets
        self._patience = {"ping_interval_s": 0.05, "idle_timeout_s": 0.3} if hasty else {}
        self._settings = {
            "dht.replication.factor": factor,
            "dht.ring.virtual_nodes": 8,
            "dht.ring.hash_algorithm": "xxh3",
            "dht.expiry.sweep_interval_ms": 3_600_000,
            "dht.repair.interval_ms": 0,
            **(settings or {}),
        }
        self._per_node = per_node or {}
        self._advertised: dict[int, str] = {}
        self._store = store or (lambda _: KeptStore(token_bytes("xxh3")))
        self._auditor = auditor
        self.stores = [self._store(i) for i in range(count)]
        self._doors = [Door() for _ in range(count)]
        self._rules: list[Rule] = []
        self._clients: list[DHTClient] = []
        self._wires: list[Wire] = []
        self._listeners: list[Listener] = []
        self._seeds: dict[int, Listener] = {}

    # --- life

    async def __aenter__(self) -> Self:
        try:
            await self._start()
        except BaseException:
            await self.stop()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def _start(self) -> None:
        if self._loopback and self.certificates is None:
            allow_open_nodes(self._environment)
        if self._loopback:
            for i, door in enumerate(self._doors):
                self._seeds[i] = await self._transport(self.names[i]).listen("127.0.0.1:0", door)
                self.addresses[i] = self._seeds[i].address
        if self._formed:
            await self._form()
        for i in range(self.count):
            await self.up(i, wait=False)
        if self._formed:
            await self.connected()

    async def stop(self) -> None:
        self._environment.undo()
        for client in self._clients:
            await client.close()
        for wire in self._wires:
            wire.link.close()
        for i, node in enumerate(self.nodes):
            if node is not None:
                await self._stop(i, node)
        for listener in self._seeds.values():
            await listener.close()
        for store in self.stores:
            if isinstance(store, KeptStore):
                await MemoryStore.close(store)

    async def _stop(self, i: int, node: ClusterNode) -> None:
        self._doors[i].node = None
        self.nodes[i] = None
        await node.stop()

    def config(self, i: int) -> Config:
        peers = ",".join(self.addresses)
        own = {"dht.node.id": self.names[i], "dht.node.advertise": self.addresses[i]}
        settings = {**own, **self._settings, **self._per_node.get(i, {})}
        return load_config(None, {}, {"dht.cluster.bootstrap_nodes": peers, **settings})

    async def _form(self) -> None:
        members = []
        ledgers = []
        for i, store in enumerate(self.stores):
            await store.open()
            ledgers.append(Ledger(store))
            identity = await ledgers[i].open(self.names[i], self.config(i), self.rng)
            members.append(Member(self.names[i], identity.disk_id, self.addresses[i]))
        config = self.config(0)
        self.topology = Topology.first(
            config.cluster.name,
            config.replication.factor,
            config.ring.virtual_nodes,
            config.ring.hash_algorithm,
            members,
        )
        for ledger in ledgers:
            await ledger.store_topology(self.topology, self.addresses)

    def identity(self, host: str) -> Identity | None:
        if self.certificates is None:
            return None
        return self.certificates.node(host, plain=self._plain) if host in self.names else self.certificates.user(host)

    def _transport(self, host: str) -> Transport:
        if self.certificates is not None:
            return NativeTransport(**self._patience, identity=self.identity(host))
        if self._loopback:
            return NativeTransport(**self._patience)
        return MemoryTransport(self.network, host, **self._patience)

    async def up(self, i: int, *, wait: bool = True) -> ClusterNode:
        """Starts a node on its store. Waits until it is connected to the other nodes that are up."""
        transport = self._transport(self.names[i])
        if not self._loopback:
            self._seeds[i] = await transport.listen(self.addresses[i], self._doors[i])
        listen = ["127.0.0.1:0" if self._loopback else f"{self.names[i]}:0"]
        if self._sockets is not None:
            listen.append(f"unix:{self._sockets / self.names[i]}")
        node = ClusterNode(
            self.config(i),
            node_id=self.names[i],
            address=self._advertised.get(i, self.addresses[i]),
            store=self.stores[i],
            wire=transport,
            listen=listen,
            clock=self.clocks[i],
            rng=random.Random(next(self._starts)),
            on_fatal=self.fatal.append,
            auditor=self._auditor(i) if self._auditor is not None else None,
            identity=transport.identity,
        )
        if self._sockets is not None:
            node.unix_path = str(self._sockets / self.names[i])
        self.clocks[i].on_set = node.clock.check_again  # Tests check the effect immediately.
        await node.start()
        self.nodes[i] = self._doors[i].node = node
        if wait:
            await self.connected()
        return node

    async def add(self, *, wait: bool = True, address: str = "") -> ClusterNode:
        """Starts an extra node that is not in the others' peer lists, and waits until all nodes know it as a member.
        `address` is its advertised address, if that differs from its real one."""
        i = self.count
        self.count += 1
        self.names.append(f"n{i}")
        self.addresses.append(f"n{i}:7000")
        self.clocks.append(HostClock())
        self.nodes.append(None)
        self.stores.append(self._store(i))
        self._doors.append(Door())
        if address:
            self._advertised[i] = address
        node = await self.up(i, wait=False)
        if wait:
            await self.settled()
            await self.connected()
        return node

    async def renewed(self, i: int) -> ClusterNode:
        """Starts a node that is down, on an empty disk. Does not wait for anything."""
        old = self.stores[i]
        self.stores[i] = KeptStore(token_bytes("xxh3"))
        await MemoryStore.close(cast(KeptStore, old))
        return await self.up(i, wait=False)

    async def settled(self) -> None:
        """Waits until all running nodes are members of one topology, and no membership change is in progress."""

        def done() -> bool:
            topologies = [node.topology for node in self.living()]
            return len({topology and topology.digest for topology in topologies}) == 1 and all(
                topology is not None
                and not topology.in_transition
                and {node.node_id for node in self.living()} <= topology.by_id.keys()
                for topology in topologies
            )

        await until(done)

    async def down(self, i: int, *, noticed: bool = True) -> None:
        """Kills a node. With `noticed`, its peers' links break immediately."""
        node = self.node(i)
        self.network.crash(self.names[i], 0.0 if noticed else None)
        await self._stop(i, node)
        if noticed:
            name = self.names[i]
            await until(lambda: all(name not in other.peers.connected for other in self.living()))

    def move_to_places_of(self, others: Sequence[int]) -> None:
        """Moves each node to the address of another one. All of them must be down."""
        self.addresses[:] = [self.addresses[i] for i in others]
        self._doors[:] = [self._doors[i] for i in others]

    async def connected(self) -> None:
        """Waits until every node that is up is connected to all others that are up, and has their roles."""
        living = len(self.living())
        await until(
            lambda: all(node.formed.is_set() and len(node.peers.connected) == living - 1 for node in self.living())
        )
        await until(lambda: not any(node.roles and node.roles.delays_readiness for node in self.living()))

    def living(self) -> list[ClusterNode]:
        return [node for node in self.nodes if node is not None]

    def node(self, i: int) -> ClusterNode:
        node = self.nodes[i]
        assert node is not None, f"n{i} is down"
        return node

    # --- faults

    def rule(self, rule: Rule) -> Callable[[], None]:
        """Adds a message rule that takes precedence over older ones. Returns a function that removes it."""
        self._rules.insert(0, rule)
        return lambda: self._rules.remove(rule)

    @contextlib.contextmanager
    def missing_writes(self, i: int) -> Iterator[None]:
        """Makes a node miss the writes that others send to its replica."""
        kinds = "ReplicaPut", "ReplicaDelete", "ReplicaWrite", "RegisterPrepare", "RegisterAccept"
        remove = self.rule(lambda _, dst, sent: LOST if dst == self.names[i] and type(sent).__name__ in kinds else None)
        try:
            yield
        finally:
            remove()

    def _policy(self, src: str, dst: str, message: Message) -> Sequence[float]:
        for rule in self._rules:
            delays = rule(src, dst, message)
            if delays is not None:
                return delays
        return (0.0,)

    # --- clients

    async def client(
        self, *seeds: int, host: str = "client", coordinated: bool = False, fresh: bool = False, **options: Any
    ) -> DHTClient:
        """Returns a connected client, which closes with the cluster. `seeds` are the nodes whose addresses it gets, by
        default all. `host` is its name in rules, and its user if there are certificates. With `coordinated`, its puts
        go through coordinators like its other writes. The client has used all nodes, unless it is to be `fresh`."""
        transport = self._transport(host)
        client = DHTClient(
            seed_transport=transport, data_transport=transport, rng=random.Random(len(self._clients)), **options
        )
        self._clients.append(client)
        await client.connect([self.addresses[i] for i in seeds or range(self.count)])
        if client._core.live().cluster.resting and not fresh:
            await client.status()
        if coordinated:
            client._core.live().cluster.coordinators_until = math.inf
        return client

    async def wire(self, i: int, name: str = "c", hello: Hello | None = None) -> Wire:
        """Opens a link to one node on the data wire, as a client of this name."""
        wire = Wire()
        transport = self._transport("client")
        hello = hello or new_hello("client", name)
        wire.link, _ = await greet(transport, self.node(i).address, hello, wire)
        self._wires.append(wire)
        return wire

    # --- what the nodes hold

    def pass_time(self, ms: int) -> None:
        """Advances every wall clock by this time, and updates each node's view of its peers' clocks."""
        for host in self.clocks:
            host.ahead_ms += ms
        for node in self.living():
            for peer in node.peers.all.values():
                peer.wall_ms = None if peer.wall_ms is None else peer.wall_ms + ms
            node.peers.clocks.clamp_own_clock()

    def see_ahead(self, i: int, ms: int) -> None:
        """Makes that node see a version this far ahead."""
        self.node(i).hlc.observe(from_ms(self.clocks[i].wall_ms() + ms))

    def held(self, key: str) -> list[bytes | None]:
        """Returns the record of a key at each node's store."""
        return [store.read([key.encode()])[0] for store in self.stores]

    def holders(self, key: str) -> list[int]:
        """Returns the indexes of the key's replicas."""
        topology = self.living()[0].topology
        assert topology is not None
        return [self.names.index(name) for name in topology.ring().preference(key.encode(), topology.replica_count)]

    @contextlib.contextmanager
    def busy(self) -> Iterator[None]:
        """Makes all nodes behave as if they were serving clients, so that their rate limits apply."""
        with mock.patch.object(Demand, "busy", True):
            yield

    def plant(
        self,
        i: int,
        key: str,
        value: bytes,
        *,
        at_ms: int,
        flags: int = 0,
        expires_ms: int = 0,
        writer: int = 0,
        tracked: bool = True,
    ) -> bytes:
        """Injects a record directly into one node's store, and returns it. `writer` 0 means the node itself. Unless
        it is `tracked`, the node's Merkle trees do not learn of it."""
        raw = key.encode()
        record = pack(raw, value, from_ms(at_ms), writer or writer_id(self.names[i], 1), at_ms, expires_ms, flags)
        store = self.stores[i]
        node = self.nodes[i]
        before = store.read([raw])
        inserts = [raw] if before[0] is None else []
        if tracked and node is not None and node.replica.on_change is not None:
            node.replica.on_change([raw], before, inserts)
        store.write(RecordBatch({raw: record}, inserts))
        return record


class ThreadedCluster:
    """A cluster on loopback in its own thread, for tests of blocking calls. `run` runs a coroutine there."""

    def __init__(self, count: int = 3) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self.cluster = Cluster(count, loopback=True)
        self.run(self.cluster.__aenter__())

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(HANG_S)

    def client(self, **options: Any) -> SyncDHTClient:
        """Returns a connected client, which the caller closes."""
        client = SyncDHTClient(seed_transport=NativeTransport(), data_transport=NativeTransport(), **options)
        client.connect(self.cluster.addresses)
        return client

    def stop(self) -> None:
        self.run(self.cluster.stop())
        self.run(asyncio.sleep(0.05))  # The sockets need a moment to close.
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(HANG_S)
        self._loop.close()

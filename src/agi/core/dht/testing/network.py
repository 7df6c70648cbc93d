"""The simulated network and its faults.

`SimNetwork` is a MemoryNetwork that runs on true time and outside all hosts, so a message outlives its sender, and one
host's crash, clock or pause does not affect the others.

`SimTransport` is one process's access to the network. It invokes handlers in the context of the process that listened
or connected. The call is deferred while that process is paused, and dropped if it is dead.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextvars import Context
from dataclasses import dataclass
from functools import partial

import msgspec

from agi.core.dht.errors import ConnectFailed, DHTError, LinkClosed, Overloaded, TransportError
from agi.core.dht.protocol.access import Principal
from agi.core.dht.protocol.wire.messages import Message, Ping, Pong
from agi.core.dht.security.identity import Identity
from agi.core.dht.testing.bandwidth import Bandwidth, LinkSpeeds
from agi.core.dht.testing.cpu import Cpu
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.loop import SimLoop
from agi.core.dht.testing.process import Process, context_of, current_process
from agi.core.dht.transport.base import CONNECT_TIMEOUT_S, Link, LinkHandler, Listener
from agi.core.dht.transport.memory import MemoryNetwork, MemoryTransport, _MemoryLink

NOTICE_S = 0.001
"""How long peers take to notice that a process has died while its machine is still up."""


@dataclass(slots=True)
class LinkFaults:
    """The latency and fault settings for messages on the simulated network, which may be changed at any time.
    Probabilities are per message, and times are in seconds.

    Attributes:
        delay_min_s, delay_mean_s, delay_max_s: a delay is the minimum plus an exponential with this mean, and at most
            the maximum.
        loss_chance: the chance that a message never arrives.
        duplicate_chance: the chance that a message arrives twice. The second time is up to `reorder_s` later.
        reorder_chance, reorder_s: the chance that a message is held back for up to this time, so that later ones
            overtake it.
    """

    delay_min_s: float = 0.0002
    delay_mean_s: float = 0.0005
    delay_max_s: float = 0.1
    loss_chance: float = 0.0
    duplicate_chance: float = 0.0
    reorder_chance: float = 0.0
    reorder_s: float = 0.05


class SimNetwork(MemoryNetwork):
    """The network of one simulation. Its `policy` decides whether and when each message is delivered.

    Messages between two hosts arrive in the order sent, as on a TCP connection, unless a fault reorders them.

    Args:
        loop: the simulation's event loop.
        rng: the source of delays and faults.

    Attributes:
        faults: the current message faults.
        lost, reordered, blocked: number of messages dropped at random, held back, and dropped by a partition.
            MemoryNetwork counts `duplicated`, `dropped` and `delivered`.
        partitions: number of calls to `block` and `partition`.
        dialed: the number of connection attempts that each host has made.
        far: extra latency from one host to another, in seconds.
        names: simulated DNS: maps a name to a function that returns its addresses.
        principals: the user or node that each host authenticates as, in place of a TLS handshake.
        bandwidth: what carries the messages after `limit_bandwidth`. Without it, their size costs no time.
    """

    def __init__(self, loop: SimLoop, rng: random.Random) -> None:
        super().__init__()
        self.faults = LinkFaults()
        self.lost = 0
        self.reordered = 0
        self.blocked = 0
        self.partitions = 0
        self.dialed: Counter[str] = Counter()
        self.far: dict[tuple[str, str], float] = {}
        self.names: dict[str, Callable[[], list[str]]] = {}
        self.principals: dict[str, Principal] = {}
        self.bandwidth: Bandwidth | None = None
        self._loop = loop
        self._rng = rng
        self._hosts: dict[str, Host] = {}
        self._blocked: set[tuple[str, str]] = set()
        self._clogged_until: dict[tuple[str, str], float] = {}
        self._last_arrival: dict[tuple[str, str], float] = {}
        self.policy = self._delays
        self.can_connect = self._reachable
        self.trace = self._record if loop.trace.written else None

    def attach(self, host: Host) -> None:
        """Attaches a host, so that its links close when its process exits. After a power loss they just stop
        responding."""
        self._hosts[host.name] = host
        host.on_end.append(lambda power_loss: self.crash(host.name, None if power_loss else NOTICE_S))

    def limit_bandwidth(self, speeds: LinkSpeeds) -> Bandwidth:
        """Makes messages take the time that their size needs. This is no fault, so `heal` does not undo it."""
        self.bandwidth = Bandwidth(self._loop, speeds, self._is_flowing)
        self.reports_progress = True
        return self.bandwidth

    def _is_flowing(self, src: str, dst: str) -> bool:
        if (src, dst) in self._blocked or self._clogged_until.get((src, dst), 0.0) > self._loop.now:
            return False
        return not any(self._hosts[name].paused for name in (src, dst) if name in self._hosts)

    # --- faults

    def block(self, pairs: Iterable[tuple[str, str]]) -> None:
        """Drops all messages in these directions (src, dst) until `heal`, as in a one-way partition."""
        self.partitions += 1
        self._blocked.update(pairs)

    def partition(self, group: Iterable[str]) -> None:
        """Cuts these hosts off from all others that are attached, in both directions, until `heal`."""
        inside = set(group)
        outside = self._hosts.keys() - inside
        self.block(pair for a in inside for b in outside for pair in ((a, b), (b, a)))

    def unblock(self, pairs: Iterable[tuple[str, str]]) -> None:
        """Lets messages pass again in these directions."""
        self._blocked.difference_update(pairs)

    def clog(self, src: str, dst: str, for_s: float) -> None:
        """Delays all messages from src to dst that are sent from now on. They arrive after this time, in order."""
        self._clogged_until[src, dst] = self._loop.now + for_s

    def heal(self) -> None:
        """Clears all partitions, delays and random faults. Messages that are already delayed keep their arrival
        times."""
        self._blocked.clear()
        self._clogged_until.clear()
        self.far.clear()
        self.faults = LinkFaults()

    # --- MemoryNetwork's clock and hooks

    def now(self) -> float:
        return self._loop.now

    def at(self, when: float, action: Callable[[], None]) -> None:
        self._loop.at(when, action)

    def cpu_of(self, name: str) -> Cpu | None:
        host = self._hosts.get(name)
        return None if host is None else host.cpu

    def carry(self, link: Link, size: int, arrival: float, deliver: Callable[[], None]) -> None:
        assert isinstance(link, _MemoryLink)
        if (sender := self.cpu_of(link.host)) is not None:
            sender.send(size)
        receiver = self.cpu_of(link.other.host)
        if receiver is not None:
            deliver = partial(receiver.receive, size, deliver)
        if self.bandwidth is None:
            self._loop.at(arrival, deliver)
        else:
            self.bandwidth.carry(link, size, max(0.0, arrival - self._loop.now), deliver)

    def unheard(self, link: Link) -> None:
        """Handles a message for a connection that the receiving machine does not know: if the machine is up, it resets
        the connection, as TCP does."""
        assert isinstance(link, _MemoryLink)
        src = link.host
        dst = link.other.host
        host = self._hosts.get(dst)
        if host is not None and host.alive and (dst, src) not in self._blocked:
            self.at(self.now() + self._delay(), partial(link.ended, LinkClosed(f"{link.peer} reset the link")))

    def _record(self, line: str) -> None:
        kind, _, rest = line.partition(" ")
        self._loop.trace.record(f"net-{kind}", rest)

    def _reachable(self, src: str, dst: str) -> bool:
        return (src, dst) not in self._blocked and (dst, src) not in self._blocked

    def _delays(self, src: str, dst: str, message: Message) -> Sequence[float]:
        pair = (src, dst)
        if pair in self._blocked:
            self.blocked += 1
            return ()
        if message.__class__ is Ping or message.__class__ is Pong:
            for name in pair:  # The link itself answers pings, but not while its process is paused.
                if name in self._hosts and self._hosts[name].paused:
                    return ()
        faults = self.faults
        draw = self._rng.random
        now = self._loop.now
        if faults.loss_chance and draw() < faults.loss_chance:
            self.lost += 1
            return ()
        arrival = max(now, self._clogged_until.get(pair, 0.0)) + self._delay()
        if self.far:
            arrival += self.far.get(pair, 0.0)
        if faults.reorder_chance and draw() < faults.reorder_chance:
            self.reordered += 1
            arrival += draw() * faults.reorder_s
        else:
            arrival = max(arrival, self._last_arrival.get(pair, 0.0))
            self._last_arrival[pair] = arrival
        if faults.duplicate_chance and draw() < faults.duplicate_chance:
            return (arrival - now, arrival - now + self._delay() + draw() * faults.reorder_s)
        return (arrival - now,)

    def _delay(self) -> float:
        faults = self.faults
        return min(faults.delay_min_s + self._rng.expovariate(1.0 / faults.delay_mean_s), faults.delay_max_s)


class SimTransport(MemoryTransport):
    """One process's transport on a SimNetwork. Create one per process, not per host. It takes the same arguments as
    MemoryTransport."""

    async def _yield(self) -> None:
        """Lets other tasks run, at a point where the real transport would wait for a thread or the kernel. Does so only
        if the simulation is configured to let event loop iterations take time."""
        loop = asyncio.get_running_loop()
        if isinstance(loop, SimLoop) and loop.slow_chance:
            await asyncio.sleep(0)

    def call_for(self, handler: LinkHandler, callback: Callable[[], None]) -> None:
        if isinstance(handler, _OwnedHandler):
            handler.call(callback)
        else:
            callback()

    async def listen(self, address: str, handler: LinkHandler) -> Listener:
        await self._yield()
        return await super().listen(address, _owned(handler))

    async def resolve(self, address: str) -> list[str]:
        network = self.network
        assert isinstance(network, SimNetwork)
        await self._yield()
        found = network.names[address]() if address in network.names else [address]
        if not found:
            raise ConnectFailed(f"{address} has no address")
        return found

    async def connect(self, address: str, handler: LinkHandler, timeout_s: float = CONNECT_TIMEOUT_S) -> Link:
        began = self.network.now()
        await self._wait_in_backlog(address, timeout_s)
        backlog_s = self.network.now() - began
        link = await super().connect(address, _owned(handler), timeout_s)
        assert isinstance(link, _MemoryLink) and isinstance(self.network, SimNetwork)
        principals = self.network.principals
        link.other.backlog_s = backlog_s
        link.principal = principals.get(link.other.host)
        link.other.principal = principals.get(self.host)
        await self._yield()
        return link

    async def _wait_in_backlog(self, address: str, timeout_s: float) -> None:
        """Waits until a host with a limited CPU has accepted the connection. Raises ConnectFailed."""
        network = self.network
        host = address.rpartition(":")[0]
        assert isinstance(network, SimNetwork)
        network.dialed[self.host] += 1
        cpu = network.cpu_of(host)
        if cpu is None or not network.can_connect(self.host, host):
            return
        accepted = asyncio.Event()
        network.at(network.now(), partial(cpu.accept, accepted.set))
        try:
            async with asyncio.timeout(timeout_s):
                await accepted.wait()
        except TimeoutError:
            raise ConnectFailed(f"cannot connect to {address}: no answer in time") from None


class SimIdentity(Identity):
    """A stand-in for a node's TLS certificate in a simulation. It turns on access control, with each host authenticated
    as the user or node listed in `SimNetwork.principals`."""

    def __init__(self, principal: Principal) -> None:
        super().__init__(lambda: None, str(principal))
        self.principal = principal
        self.trusted_until = principal.until


def _owned(handler: LinkHandler) -> LinkHandler:
    process = current_process()
    return handler if process is None else _OwnedHandler(handler, process, context_of(process))


class _OwnedHandler:
    """Wraps a connection's message handler so that it runs as part of the simulated process that registered it: late if
    that process is paused, and never if it is dead."""

    __slots__ = ("_context", "_handler", "_loop", "_process")

    def __init__(self, handler: LinkHandler, process: Process, context: Context) -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, SimLoop)
        self._loop = loop
        self._handler = handler
        self._process = process
        self._context = context

    def message(self, link: Link, message: msgspec.Struct) -> None:
        self._loop.call_into(self._process, self._context, self._message, link, message)

    def link_closed(self, link: Link, error: DHTError | None) -> None:
        self._loop.call_into(self._process, self._context, self._handler.link_closed, link, error)

    def call(self, callback: Callable[[], None]) -> None:
        self._loop.call_into(self._process, self._context, callback)

    def _message(self, link: Link, message: msgspec.Struct) -> None:
        try:
            self._handler.message(link, message)
        # The link closed while the handler was replying. Any other error is a bug.
        except (TransportError, Overloaded) as error:
            link.close(error)

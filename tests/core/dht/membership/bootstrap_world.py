"""An in-memory harness for bootstrap tests: each node runs the state machine, and `World` routes their Hellos."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from agi.core.dht.errors import ClusterError
from agi.core.dht.protocol.cluster.bootstrap import Bootstrap, StoreTopology, StoreVote
from agi.core.dht.protocol.wire.messages import Hello
from agi.core.dht.ring.topology import Member, Topology
from agi.core.dht.types import PROTOCOL_VERSION


@dataclass
class Disk:
    """The state that survives a crash."""

    disk_id: str
    vote: Topology | None = None
    topology: Topology | None = None


@dataclass
class Server:
    """One node's bootstrap state machine, with a driver that stores its effects and builds its Hello."""

    name: str
    peers: list[str]
    disk: Disk
    without: list[str] = field(default_factory=list)
    expected: int = 0
    restored: Topology | None = None
    replaces: str = ""
    core: Bootstrap = field(init=False)

    def __post_init__(self) -> None:
        self.boot()

    def boot(self) -> None:
        me = Member(self.name, self.disk.disk_id, f"{self.name}:7000")
        self.core = Bootstrap(
            me, self.peers, self.without, _first, self.disk.vote, self.replaces, self.expected, self.restored
        )

    def hello(self) -> Hello:
        formed = self.disk.topology
        return Hello(
            PROTOCOL_VERSION, "node", self.name, disk_id=self.disk.disk_id, address=f"{self.name}:7000",
            peers=self.peers,
            topology=formed.packed if formed is not None else b"",
            vote=self.core.vote.packed if formed is None and self.core.vote is not None else b"",
            members_seen=self.core.members_seen if formed is None else [],
            settled=formed is None and self.core.settled,
            restored=self.core.restored if formed is None else "",
            replaces=self.replaces,
        )  # fmt: skip

    def hear(self, address: str, hello: Hello) -> None:
        if self.disk.topology is None:
            stored = self.core.answered(address, hello)
            if stored is not None:
                self.disk.topology = stored.topology

    def act(self) -> str:
        """Carries out one step. Returns why the node waits."""
        if self.disk.topology is not None:
            return "formed"
        effect = self.core.step()
        if isinstance(effect, StoreVote):
            self.disk.vote = effect.topology
            self.core.voted(effect.topology)
            return "voted"
        if isinstance(effect, StoreTopology):
            self.disk.topology = effect.topology
            return "formed"
        return effect.reason


def _first(members: list[Member]) -> Topology:
    return Topology.first("dht", 3, 8, "md5", members)


class World:
    """Servers that reach each other under addresses. Several addresses may lead to one server."""

    def __init__(self, **lists: list[str]) -> None:
        self.servers = {name: Server(name, peers, Disk(f"disk-{name}")) for name, peers in lists.items()}
        self.addresses: dict[str, str] = {f"{name}:7000": name for name in lists}
        self.down: set[str] = set()
        self.names: dict[str, Callable[[str], list[str]]] = {}
        """For each name, a function from the asking node to addresses. A name that is missing here is an address."""

    def ask(self, name: str) -> None:
        """Lets one server poll every address that it knows."""
        server = self.servers[name]
        for entry in server.core.addresses:
            if entry in self.names:
                found = self.names[entry](name)
                server.core.found(entry, found, "" if found else "no address")
            for address in server.core.places(entry):
                other = self.addresses.get(address)
                if other is None or other in self.down:
                    server.core.unreachable(address, "refused")
                else:
                    server.hear(address, self.servers[other].hello())

    def rounds(self, count: int = 8, order: list[str] | None = None) -> dict[str, str]:
        """Lets every server ask and act, this many times. Returns the last reasons for waiting."""
        said: dict[str, str] = {}
        for _ in range(count):
            for name in order or list(self.servers):
                if name in self.down:
                    continue
                try:
                    self.ask(name)
                    said[name] = self.servers[name].act()
                except ClusterError as error:
                    said[name] = str(error)
        return said

    def formed(self) -> dict[str, tuple[str, ...]]:
        return {
            name: tuple(member.node_id for member in server.disk.topology.members)
            for name, server in self.servers.items()
            if server.disk.topology is not None
        }

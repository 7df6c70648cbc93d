"""The messages between `agi-dht launch` and the supervisor process of each node (a member), encoded as JSON lines."""

from __future__ import annotations

import msgspec

from agi.core.dht.runtime.working_directory import module_command
from agi.core.dht.storage.directory_kinds import LAUNCHED_NODE_PREFIX

TERMINATED = b'{"signal": "TERM"}'
"""The line with which a member reports a SIGTERM. The launcher may be outside the job, and get none."""
MEMBER = tuple(module_command("agi.core.dht.launch.member"))
"""The command that starts a member."""
NEIGHBOURS = 3
"""How many other hosts each node looks up a route to, in order to find its own IP address. One is not enough, because
it may be down."""


class Seat(msgspec.Struct):
    """Where one node of a launched cluster runs.

    Attributes:
        rank: the node's index among all nodes of the cluster.
        local: the node's index among the nodes on its host.
        towards: other hosts of the cluster. The node advertises the local IP address from which it reaches them.
    """

    rank: int
    local: int
    host: str
    towards: list[str]


class LaunchCommand(msgspec.Struct):
    """The node configuration that `agi-dht launch` sends to each node's supervisor process, as its first message.

    Attributes:
        network: the interface or network to use; empty to follow the route to the other hosts.
        port: the first port on each host; 0 for any free ports.
        path: the parent of all nodes' data directories; empty for in-memory storage.
        logs: the directory for per-node logs; empty to use the launcher's stderr.
        certs: the cluster's certificate directory; empty to disable authentication.
        private: whether the certificates exist only for this launch, in which case each host gets a copy.
        is_open: whether the nodes use no certificates, not even those of the setting `security.certs`.
        settings: additional node settings, as KEY=VALUE.
        environment: settings from the launcher's environment, and the job's memory limit.
        seat: the node's index and host, or None if they come from Slurm's environment variables.
        lock_wait_ms: how long a node waits for a node of an earlier job to release its data directory.
        nodes: how many nodes the receiver starts, in `seat` and the seats that follow it.
        groups: instead, the ranks of the nodes that each host starts.
        first_rank: without `seat`, the index of the node that the first task of this `srun` starts.
    """

    network: str = ""
    port: int = 0
    path: str = ""
    logs: str = ""
    certs: str = ""
    private: bool = False
    is_open: bool = False
    settings: list[str] = []
    environment: dict[str, str] = {}
    seat: Seat | None = None
    lock_wait_ms: int = 0
    nodes: int = 1
    first_rank: int = 0
    groups: dict[str, list[int]] = {}


def node_id(rank: int) -> str:
    """Returns the id of the launched node with this index (rank). The id does not depend on the host, so a later job on
    other hosts finds each node's data."""
    return f"{LAUNCHED_NODE_PREFIX}{rank}"


def rank_of(name: str) -> int | None:
    """The inverse of `node_id`. Returns None for a node that `launch` has not started."""
    number = name.removeprefix(LAUNCHED_NODE_PREFIX)
    return int(number) if number != name and number.isdecimal() else None


class MemberPlace(msgspec.Struct, tag="place"):
    """The message in which a node's supervisor process tells `agi-dht launch` the address at which the node will
    listen.

    Attributes:
        host: the host's name in the launch's list.
        machine: identifies the host, whichever of its names the list has.
        visible: the ranks of the nodes whose data directories the host can see.
        nodes_max: how many nodes fit in the job's memory on the host.
    """

    rank: int
    host: str
    address: str
    machine: str = ""
    visible: list[int] = []
    nodes_max: int = 0

    @property
    def node_id(self) -> str:
        return node_id(self.rank)


class Members(msgspec.Struct):
    """The list of all nodes and their addresses, which `agi-dht launch` sends to each node's supervisor process once
    all addresses are known.

    Attributes:
        certificates: the contents of the certificate files by name, if they were generated just for this launch.
        zones: the zones of the nodes that have one, by node id.
        racks: the racks of a stored cluster's nodes. In a new cluster, a node's rack is its host.
    """

    cluster: str
    places: list[MemberPlace]
    certificates: dict[str, str] = {}
    zones: dict[str, str] = {}
    racks: dict[str, str] = {}


class NodeFailed(msgspec.Struct, tag="failed"):
    """The message in which a node's supervisor process tells `agi-dht launch` that the node exited unexpectedly, and
    with which exit code."""

    rank: int
    host: str
    code: int

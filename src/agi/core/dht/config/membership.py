"""The settings that identify a node and its cluster."""

from __future__ import annotations

from dataclasses import dataclass

from agi.core.dht.config.field_types import ADDRESS, ADDRESSES, BOOLEAN, LABEL, NODE_ID, integer, knob, number, text


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """This node's id, address and location."""

    id: str = knob(
        "",
        NODE_ID,
        "This node's unique name in its cluster. Empty: use the id stored in the data directory. A new directory gets "
        "the advertised address, or the host name and port if the node detects its address through its bootstrap "
        "nodes. A node restarted with a different directory is a different node. Set this if `network.port` is 0.",
    )
    advertise: str = knob(
        "",
        ADDRESS,
        "The address at which other nodes reach this one. Empty: `network.host`:`network.port`. If that host is not a "
        "single address, the node detects its address at each start: the source address of its route to the bootstrap "
        "nodes, or loopback if they are all on this machine.",
    )
    weight: float = knob(
        1.0,
        number(0.01, 100),
        "The node's share of the ring, relative to other nodes. It has max(1, round(`ring.virtual_nodes` x weight)) "
        "virtual nodes.",
        more="this node holds more keys, serves more requests and needs more disk space",
        less="it holds fewer keys; values below 1 / `ring.virtual_nodes` have no further effect",
    )
    rack: str = knob(
        "",
        LABEL,
        "The rack of this node, a failure domain within its zone. Replicas of a key go to different racks if there "
        "are enough. Empty: the node's host counts as its rack.",
    )
    zone: str = knob(
        "", LABEL, "The zone of this node, a failure domain. Replicas of a key go to different zones first."
    )
    numa: str = knob(
        "",
        text("the number of a NUMA domain, or empty", r"[0-9]{0,3}"),
        "The NUMA domain to pin the node's CPUs and memory to, within the limits of its batch job or cgroup. Empty: "
        "no pinning. With several nodes on a host, give each its own domain, as `agi-dht launch --per-host` does.",
    )
    per_host: int = knob(
        1,
        integer(1, 64),
        "The number of nodes that `agi-dht serve` runs on this host, on consecutive ports. A node uses about one "
        "core. The first node has the settings of a single node. For the others, every configured port counts up, and "
        "an explicit node id or path gets the suffix `-1`, `-2` and so on. In a container, put `{node_id}` in the "
        "path to keep all data directories on the volume. `cluster.expected_nodes` counts nodes, not hosts.",
        unit="nodes",
        more="the host uses more cores, and each node gets a smaller share of its memory",
        less="the nodes with the highest ports no longer start, so decommission them first",
    )


@dataclass(frozen=True, slots=True)
class ClusterConfig:
    """The cluster that this node belongs to, and how to find it."""

    name: str = knob(
        "dht",
        text("1 to 64 letters, digits, '.', '_' and '-'", r"[A-Za-z0-9._-]{1,64}"),
        "The cluster's name, the same on all nodes. Nodes with different names refuse each other.",
    )
    bootstrap_nodes: tuple[str, ...] = knob(
        (),
        ADDRESSES,
        "The seed addresses through which this node finds its cluster. They may include its own. A cluster's first "
        "start needs every listed node, and later starts need any one. Members whose address has changed are also "
        "found here, so list the new addresses if most have moved. Empty: a single-node cluster.",
    )
    expected_nodes: int = knob(
        0,
        integer(0, 1000),
        "The number of nodes, including this one, that form the cluster at its first start. Set it if an entry in "
        "`bootstrap_nodes` resolves to several addresses, such as a headless service, because DNS answers may be "
        "incomplete. 0: each entry is one node. Nodes that join or restart do not need it. 1: a new node without peers "
        "serves at once, instead of waiting two seconds for former peers.",
        unit="nodes",
        more="the first start waits for nodes that do not exist",
        less="the first start is refused, because there are more nodes than expected",
    )
    replaces: str = knob(
        "",
        text("node ids without spaces, or empty", r"[!-~]{0,128}(,[!-+\--~]{1,128}){0,63}"),
        "The id of a dead member to replace. This node joins through `bootstrap_nodes` and takes over its data. "
        "With `node.per_host`, one id per node, separated by commas. Empty: replace no member.",
    )
    force_start_without: tuple[str, ...] = knob(
        (),
        ADDRESSES,
        "DANGEROUS. Entries of `bootstrap_nodes` that have failed permanently, so the first start does not wait for "
        "them. If one is in fact alive, two clusters may form, and the data of one is lost. Remove this setting once "
        "the cluster is running.",
    )
    stay_out: bool = knob(
        False,
        BOOLEAN,
        "Whether a node stays decommissioned after `agi-dht leave`. `false`: it exits, and joins as a new node when "
        "restarted. `true`: it keeps running outside the cluster, even across restarts, and `/readyz` says so. Delete "
        "the file `left` in its data directory to let it rejoin. Use this under a supervisor that restarts every "
        "process, as container runtimes do.",
    )

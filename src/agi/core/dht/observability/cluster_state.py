"""Summarizes a cluster's state as table rows and messages, from its nodes' query results.

Nodes report on themselves through two queries. `status` returns their full state, even before the cluster has formed,
and is used by `agi-dht status` and `wait-healthy`. `stats` returns the load and a brief state, and is polled by
`agi-dht top` and the console. Fields that a node omits are not shown.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from agi.core.dht import system
from agi.core.dht.observability.humanize import count_text, left_text, rebuild_text, repair_text, size_text, span_text
from agi.core.dht.observability.latencies import in_ms, latencies, quantile
from agi.core.dht.ring import TOKENS, Ring
from agi.core.dht.ring.hosts import by_host, can_spread, overloaded, shares_hosts, spare_hosts
from agi.core.dht.ring.remedies import CANCEL, Remedy, only_dead_host, remedy_for
from agi.core.dht.ring.topology import NORMAL, Member, Topology, describe_note
from agi.core.dht.ring.transition import JointRing, has_quorum, least_spare, majority, spare_replicas
from agi.core.dht.types import NOWHERE, MemberStatus, status_word

Answers = Mapping[str, Mapping[str, Any]]
"""Each node's response to a status or statistics query, by node id. A node that did not respond has {"error": ...}."""
COPIED_FIELDS = (
    "lag_s", "hints", "hints_for", "last_round_s", "change", "disk_free_bytes", "disk_bytes", "version", "rss_bytes",
    "keys", "keys_exact", "bytes", "reclaim",
)  # fmt: skip
"""The fields of a node's statistics that are copied unchanged into its row in `agi-dht top` and the console."""
NOT_CHECKED = "not checked, since repair.interval_ms is 0: whether replicas miss anything at "
SPREAD = "Some keys have several replicas on one host. To spread them over the hosts:"
JOINING = "joining: "
"""How the `waiting_for` of a node that joins begins. Its progress follows."""
OVERDUE_AFTER_S = 3600
"""Background work is reported once it is this late. A healthy run on a large store takes minutes."""
_NUMBERS = ("no", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine")


class Headline(NamedTuple):
    """The one-line summary of a cluster's health. `tone` is "good", "warn" or "bad"."""

    text: str
    tone: str


def verdict(
    *, copies: int, factor: int, tolerated: int | None, whole: bool, cut_off: bool, hosts: int | None = None
) -> Headline:
    """Summarizes the cluster's fault tolerance.

    Args:
        copies: the number of replicas that each key has. `factor` is the number it should have.
        tolerated: how many more nodes can fail, or None if no node is serving requests.
        cut_off: whether some keys currently have no quorum.
        hosts: how many more hosts can fail, or None unless members share hosts.

    >>> verdict(copies=3, factor=3, tolerated=1, whole=True, cut_off=False).text
    'One node can fail without loss.'
    >>> verdict(copies=3, factor=3, tolerated=1, whole=False, cut_off=False).text
    'One node can fail without loss. Replication is incomplete.'
    """
    if tolerated is None:
        return Headline("No node serves requests.", "bad")
    if cut_off:
        return Headline("Too many nodes are missing: some keys cannot be read or written.", "bad")
    incomplete = "" if whole else " Replication is incomplete."
    if copies <= 2:
        sentence = f"{_NUMBERS[copies].capitalize()} cop{'y' if copies == 1 else 'ies'} of each key."
        more = 3 - copies
        plural = "s" if more > 1 else ""
        advice = f" With {_NUMBERS[more]} more node{plural}, any one can fail." if factor > 2 else ""
        return Headline(
            sentence + (incomplete if 1 < copies == factor else "") + advice,
            "warn" if copies < factor or not whole else "good",
        )
    if not tolerated:
        return Headline("All keys are available, but another node failure cannot be tolerated.", "warn")
    nodes = _counted(tolerated, "node").capitalize()
    if hosts == 0:
        return Headline(f"{nodes} can fail without loss, but a host failure cannot be tolerated.{incomplete}", "warn")
    text = nodes + (f" or {_counted(hosts, 'whole host')}" if hosts else "") + " can fail without loss."
    return Headline(text + incomplete, "good" if whole else "warn")


def _counted(count: int, noun: str) -> str:
    return f"{_NUMBERS[count] if count < len(_NUMBERS) else count} {noun}{'s' if count > 1 else ''}"


class ClusterState:
    """The cluster's state, derived from each node's `status` response.

    Args:
        topology: as reported by one node; empty before the cluster has formed.
        states: each node's response by node id.
        silent: the error for each unreachable address that belongs to no known node.
        connect: the --connect option for the commands that it suggests.

    Attributes:
        nodes: one row per node, as printed by `agi-dht status --json`.
        tolerated: how many more nodes can fail before some keys lose their quorum. Negative if some already have, and
            None before the cluster has formed.
        hosts_tolerated: the same for whole hosts, but never negative.
        reasons: why the cluster is under-replicated.
    """

    def __init__(
        self, topology: Mapping[str, Any], states: Answers, silent: Mapping[str, str], connect: str | None = None
    ) -> None:
        self.topology = topology
        self._options = f" --connect {system.quote(connect)}" if connect else ""
        where = {member["node_id"]: member["address"] for member in topology.get("members", ())}
        self.nodes: list[dict[str, Any]] = [
            {"node_id": name, "address": where.get(name, ""), "reachable": "error" not in state, "error": None, **state}
            for name, state in sorted(states.items())
        ]
        if not topology:
            nobody = {"node_id": "", "reachable": False}
            self.nodes += [{**nobody, "address": address, "error": error} for address, error in silent.items()]
        self.ready = bool(topology) and all(node.get("ready", False) for node in self.nodes)
        self._spares = self._spare_replicas() if topology else []
        self.tolerated = min(self._spares, default=None)
        self._placed = Topology.from_reply(topology) if topology else None
        most = max(0, self.tolerated or 0)
        self.hosts_tolerated = None if self._placed is None else min(most, spare_hosts(self._placed, self.serving()))
        self._shares_hosts = self._placed is not None and shares_hosts(self._placed)
        self.lacking = too_few(topology) if topology else []
        self.reasons = missing(topology, states) if topology else []
        self.unchecked = unchecked(states)
        self._states = states
        self._down = {node["node_id"]: node for node in self.nodes if self._is_down(node)}
        self._joining = _joining(states)

    def document(self) -> dict[str, Any]:
        """Returns what `agi-dht status --json` prints."""
        return {
            "ready": self.ready,
            "cluster": self.topology.get("cluster"),
            "epoch": self.topology.get("epoch", 0),
            "failures_tolerated": self.tolerated,
            "host_failures_tolerated": self.hosts_tolerated,
            "missing": [*self.lacking, *self.reasons],
            "unchecked": self.unchecked,
            "nodes": self.nodes,
        }

    def serving(self) -> frozenset[str]:
        """Returns the ids of the members that are serving their data.

        This excludes members that restarted with an empty disk, lost their storage backend, or are unreachable from all
        other members.
        """
        serving = {node["node_id"]: node for node in self.nodes if node["reachable"] and node["serves"]}
        reached = {name for node in serving.values() for name, peer in node["peers"].items() if peer.get("connected")}
        return frozenset(name for name in serving if len(serving) == 1 or name in reached)

    def _spare_replicas(self) -> list[int]:
        """Returns how many more nodes each replica set may lose before it has no quorum. Unlike `least_spare`, this
        allows for broken connections: a set has a quorum only if one of its replicas is connected to a majority."""
        up = self.serving()
        reach = {
            node["node_id"]: up
            & {node["node_id"], *(name for name, peer in node["peers"].items() if peer["connected"])}
            for node in self.nodes
            if node["node_id"] in up
        }

        def spare(replicas: tuple[str, ...]) -> int:
            seen = [spare_replicas(replicas, reach.get(name, ())) for name in replicas]
            return min((count for count in seen if count >= 0), default=max(seen))

        return [*map(spare, {part.replicas for part in _quorum_ring(self.topology).partitions()})]

    @property
    def _is_healthy_local_store(self) -> bool:
        """Whether this is a local-mode store without problems. A single copy is not a fault there."""
        return self.ready and not self.reasons and [node["address"] for node in self.nodes] == [NOWHERE]

    @property
    def verdict(self) -> Headline:
        return _with_violations(self._fault_tolerance(), _violating(self._states))

    def _fault_tolerance(self) -> Headline:
        if self._is_healthy_local_store:
            return Headline("Healthy: a local-mode store, with one copy of each key.", "good")
        if self.tolerated is None:
            return Headline("The cluster has not formed yet.", "warn")
        factor = self.topology["factor"]
        # A node without a majority of the members is not ready, but still serves the keys that have a quorum.
        serves_a_part = self.tolerated < 0 <= max(self._spares)
        serves = serves_a_part or any(node["reachable"] and node["ready"] for node in self.nodes)
        return verdict(
            copies=_copies(self.topology), factor=factor, tolerated=max(0, self.tolerated) if serves else None,
            whole=not self.reasons and all(node["reachable"] for node in self.nodes), cut_off=self.tolerated < 0,
            hosts=self.hosts_tolerated if self._shares_hosts else None,
        )  # fmt: skip

    @property
    def is_fully_replicated(self) -> bool:
        is_cluster = self.tolerated is not None and not self._is_healthy_local_store
        if not is_cluster or self.lacking or self.reasons:
            return False
        return all(node["reachable"] for node in self.nodes)

    def cells(self, node: Mapping[str, Any], *, people: bool) -> dict[str, str]:
        """Returns a node's table cells by column, formatted for a terminal or in the stable format for scripts."""
        known = {name: str(node.get(name, "")) for name in ("node_id", "address", "storage", "boot", "data_folder")}
        if known["address"] == NOWHERE:
            known["address"] = "folder-only"
        if not node["reachable"]:
            return {**known, "node_id": known["node_id"] or "?", "state": self._gone(node) if people else "unreachable"}
        hints = sum(node.get("hints", {}).values())
        peers = node["peers"].values()
        age_s = node.get("repair", {}).get("last_round_s")
        dead = node.get("reclaim", {}).get("tombstones")
        generation = node.get("generation", 1)
        if people:
            keys = f"{'' if node['keys_exact'] else 'about '}{node['keys']:,}"
            compared = "-" if age_s is None else f"{span_text(age_s)} ago"
        else:
            keys = f"{'' if node['keys_exact'] else '~'}{node['keys']}"
            compared = "-" if age_s is None else span_text(age_s).replace(" ", "")
        return known | {
            "state": "ready" if node["ready"] else "waiting",
            "keys": "-" if _has_no_counts(node) else keys,
            "bytes": "-" if _has_no_counts(node) else size_text(node["bytes"]),
            "epoch": f"{node['epoch']}{f' of generation {generation}' if generation > 1 else ''}",
            "hints": str(hints),
            "compared": compared,
            "deleted": "-" if dead is None else str(dead),
            "peers": f"{sum(peer['connected'] for peer in peers)}/{len(peers)}",
        }

    def _is_down(self, node: Mapping[str, Any]) -> bool:
        """Whether a member has no status, and no other member sees it alive either."""
        members = {member["node_id"] for member in self.topology.get("members", ())}
        others = [other for other in self.nodes if other["reachable"] and other["node_id"] in members]
        links = [other["peers"].get(node["node_id"], {}) for other in others]
        is_seen = any(link.get("connected") and link.get("status") == "ALIVE" for link in links)
        return node["node_id"] in members and not node["reachable"] and not is_seen

    def _gone(self, node: Mapping[str, Any]) -> str:
        """Returns whether an unreachable node stopped cleanly or is down, according to its peers."""
        if self.topology and not self._is_down(node):
            return "unreachable"
        others = [other for other in self.nodes if other["reachable"]]
        seen = {other["peers"].get(node["node_id"], {}).get("status") for other in others}
        return status_word(MemberStatus.LEFT) if "LEFT" in seen else status_word(MemberStatus.DEAD)

    def lines(self) -> Iterator[str]:
        """Yields the lines in which `agi-dht status` describes the cluster's health to scripts. Scripts match how each
        line begins, so that must not change."""
        reasons = [*self.lacking, *self._down_lines_for_scripts(), *self._other_reasons()]
        if self._is_healthy_local_store:
            yield "failures tolerated now: 0 (healthy: a local-mode store has one copy of each key)"
        elif self.tolerated is not None:
            copies = _copies(self.topology)
            factor = self.topology["factor"]
            few = f", as there are too few nodes for {factor}" if copies < factor else ""
            cut_off = "; some keys have no quorum" if self.tolerated < 0 else ""
            why = f"quorums are {majority(copies)} of {copies} replicas{few}{cut_off}"
            yield f"failures tolerated now: {max(0, self.tolerated)} ({why})"
            if self._shares_hosts:
                yield f"hosts that may fail now: {self.hosts_tolerated}"
                yield from self._host_advice()
            if self.is_fully_replicated:
                yield "the cluster is fully replicated"
            elif reasons:
                yield "the cluster is under-replicated:"
            yield from reasons

        yield from violation_warnings(self._states)
        for node in self.nodes:
            yield from (line for line in self._troubles(node) if line not in reasons)
            for peer, link in sorted(node["peers"].items()) if node["reachable"] else ():
                if peer in self._down or _is_starting(node):
                    continue
                if link["status"] != "ALIVE":
                    yield f"{node['node_id']} sees {peer} as {link['status']}"
                if not link["connected"]:
                    line = f"{node['node_id']} to {peer}: {link['error']}"
                    if line not in reasons:
                        yield line

        yield from backlog_warnings({node["node_id"]: node for node in self.nodes})
        yield from self._local_mode_advice()
        yield from self._open_or_unchecked()

    def advice(self) -> Iterator[str]:
        """Yields warnings and suggested actions for an operator."""
        yield from violation_warnings(self._states)
        if self._down:
            states = {self._gone(node) for node in self._down.values()}
            state = states.pop() if len(states) == 1 else status_word(MemberStatus.DEAD)
            dead = self._dead_nodes()
            yield f"{dead.are(state)}: {dead.what_to_do(self._options)}"
        for node in self.nodes:
            if absent := node.get("missing_peers"):
                yield f"{node['node_id']} waits for {' and '.join(absent)}: start {'them' if absent[1:] else 'it'}"
            else:
                yield from self._troubles(node)
        yield from self._other_reasons()
        for node in self.nodes:
            yield from _fast_transports(node)
        yield from backlog_warnings({node["node_id"]: node for node in self.nodes})
        yield from self._host_advice()
        yield from self._local_mode_advice()
        yield from self._open_or_unchecked()

    def _dead_nodes(self) -> _DeadNodes:
        members = {member["node_id"] for member in self.topology["members"] if member["state"] != "joining"}
        wiped = [name for name, state in self._states.items() if name in members and state.get("epoch") == 0]
        return _DeadNodes(self.topology, self._down, wiped)

    def _down_lines_for_scripts(self) -> list[str]:
        lines = [_no_answer(name, node["error"]) for name, node in self._down.items()]
        if lines:
            lines[-1] += f"; {self._dead_nodes().what_to_do(self._options)}"
        return lines

    def _other_reasons(self) -> Iterator[str]:
        """Yields the reasons for under-replication that do not follow from a node being down, each once."""
        for name, state in self._joining.items():
            obstacle = state["waiting_for"].partition("; ")[2]
            yield _join_progress(name, state) + (f"; {obstacle}" if obstacle and not self._down else "")
        if self.topology:
            yield from missing(self.topology, self._states, described={*self._down, *self._joining})

    def _troubles(self, node: Mapping[str, Any]) -> Iterator[str]:
        """Yields the problems of one node that are unrelated to replication: it cannot write its audit log or, before
        the cluster has formed, it is unreachable or still waiting."""
        name = node["node_id"] or node["address"]
        if not self.topology and not node["reachable"]:
            yield f"{name}: {node['error']}"
        if trouble := node.get("audit_trouble"):
            yield f"{name} is refusing requests that it cannot audit: {trouble}"
        if not self.topology and not node.get("ready", True):
            yield f"{name} waits: {node['waiting_for']}"

    def _host_advice(self) -> Iterator[str]:
        """Yields what to do if replicas share hosts, and a warning if their placement overloads a node."""
        placed = self._placed
        if placed is None:
            return
        if loads := overloaded(placed):
            name = max(loads, key=loads.__getitem__)
            yield (
                f"the ring is uneven: {name} stores {loads[name]:.1f} times its share, because racks or zones differ "
                "in size (agi-dht ring)"
            )
        if not self._shares_hosts or placed.in_transition:
            return
        if can_spread(placed):
            yield f"{SPREAD} agi-dht spread{self._options}"
        elif (more := placed.factor - len(by_host(placed.members))) > 0:
            yield f"{placed.factor} replicas on separate hosts need {_counted(more, 'more host')}"
        elif placed.factor > 2 and not spare_hosts(placed, frozenset(placed.by_id)):
            yield "node.rack and node.zone put several replicas of some keys on one host (agi-dht docs formation)"

    def _local_mode_advice(self) -> Iterator[str]:
        """Yields a warning that a local-mode store is not replicated, and how to grow it into a cluster."""
        for node in self.nodes:
            directory = node.get("data_folder")
            if node["address"] == NOWHERE and directory:
                serve = f"agi-dht serve --path {system.quote(directory)}"
                yield f"if this disk fails, all data is lost. Serve the directory, and start two more nodes: {serve}"

    def _open_or_unchecked(self) -> Iterator[str]:
        if exposed := [node["node_id"] for node in self.nodes if node.get("security", {}).get("exposed")]:
            yield f"open to anyone who can reach their ports: {', '.join(exposed)} (agi-dht docs security)"
        for name in sorted(
            {name for node in self.nodes for name in node.get("sealed", {}).get("plaintext_snapshots", ())}
        ):
            yield f"snapshot {name} still has plaintext: agi-dht snapshot --delete {system.quote(name)}{self._options}"
        for node in self.nodes:
            for path in node.get("sealed", {}).get("plaintext_directories", ()):
                yield f"the retired data of {node['node_id']} still has plaintext: delete {path}"
        if self.unchecked:
            yield NOT_CHECKED + ", ".join(self.unchecked)


def _old_disk(topology: Topology, name: str) -> Member:
    """Returns a lost member, of which a topology reply has only the name. One that replaces itself keeps its place."""
    member = topology.by_id.get(name) or Member(name, "", f"{name}.invalid:1")
    return msgspec.structs.replace(member, disk_id=f"old disk of {name}", state=NORMAL)


class _DeadNodes:
    """The words in which `status` and the console advise on members that are down.

    Args:
        wiped: members that are running without their data, and so count as dead too.
    """

    def __init__(self, reply: Mapping[str, Any], names: Collection[str], wiped: Collection[str] = ()) -> None:
        topology = Topology.from_reply(reply)
        lost = tuple(_old_disk(topology, name) for name in reply["lost"])
        topology = msgspec.structs.replace(topology, voters=tuple(reply.get("voters", ())), lost=lost)
        self.remedy: Remedy = remedy_for(topology, {*names, *wiped})
        self._names = ", ".join(sorted(names))
        self._host = only_dead_host(topology, names)
        self._is_plural = len(names) > 1 and not self._host
        self._blocks_change = topology.in_transition and bool(self.remedy.commands)

    @property
    def subject(self) -> str:
        return f"host {self._host}" if self._host else self._names

    def are(self, state: str) -> str:
        sentence = f"{self.subject} {'are' if self._is_plural else 'is'} {state}"
        if self._host:
            sentence += f", with {self._names}"
        if self._blocks_change:
            sentence += ", which blocks the membership change"
        return sentence

    @property
    def if_lost(self) -> str:
        condition = f"If {'they are' if self._is_plural else 'it is'} permanently lost"
        if self.remedy.loses_data:
            condition += (
                f" and not just cut off, give up the writes that only {'they' if self._is_plural else 'it'} held"
            )
        return f"{condition}:"

    def what_to_do(self, options: str) -> str:
        them = "them" if self._is_plural else "it"
        if not self.remedy.commands:
            return f"the membership change in progress removes {them}"
        return f"restart {them}. {self.if_lost} {self.remedy.command_line(options)}"


def _copies(topology: Mapping[str, Any]) -> int:
    """Returns how many replicas each key has."""
    members = [member for member in topology["members"] if member["state"] != "joining"]
    return min(int(topology["factor"]), len(members))


def _quorum_ring(topology: Mapping[str, Any]) -> Ring | JointRing:
    """Returns the ring by which to check quorums. During a membership change it has both the old and the new replica
    sets, or only the new ones if nodes have been declared lost."""
    ring = Topology.from_reply(topology).ring()
    return ring.after if topology["lost"] and isinstance(ring, JointRing) else ring


def _has_no_counts(answer: Mapping[str, Any]) -> bool:
    """Whether a node's `keys` and `bytes` are placeholders, because its storage backend is unreachable."""
    return not (answer.get("serves", True) or answer.get("keys_exact") or answer.get("keys"))


def _fast_transports(node: Mapping[str, Any]) -> Iterator[str]:
    """Yields whether shared memory and UCX are carrying traffic, if they are configured."""
    found = node.get("faster", {})
    if memory := found.get("shared_memory"):
        count = memory["values"]
        given = f"has served {count:,} value{'s' * (count != 1)} to clients"
        state = given if count else "is unused so far: no client has read matching keys"
        yield f"{node['node_id']}: shared memory {state if memory['open'] else 'is unavailable: see the log'}"
    if ucx := found.get("ucx"):
        state = "is unused so far: no large message has arrived from another machine"
        state = f"has carried {size_text(ucx['bytes'])}" if ucx["bytes"] else state
        yield f"{node['node_id']}: UCX {state if ucx['open'] else 'is unavailable: see the log'}"


def too_few(topology: Mapping[str, Any]) -> list[str]:
    """Returns a warning if the cluster has fewer members than the replication factor, or else an empty list. It is kept
    apart from the other causes of under-replication, because waiting cannot fix it."""
    count = sum(member["state"] != "joining" for member in topology["members"])
    factor = topology["factor"]
    if count >= factor:
        return []
    more = factor - count
    return [f"{count} of {factor} replicas exist: {more} more node{'s are' if more > 1 else ' is'} needed"]


def missing(topology: Mapping[str, Any], states: Answers, described: Collection[str] = ()) -> list[str]:
    """Returns readable reasons why the cluster is under-replicated, or an empty list. It leaves out the state of the
    `described` nodes, which are down or joining, and the hints that wait for them."""
    changing = [member for member in topology["members"] if member["state"] != "normal"]
    lines = [f"{each['node_id']} is {each['state']}" for each in changing if each["node_id"] not in described]
    if topology["in_transition"] and not changing:
        lines.append(f"a membership change is in progress: {describe_note(topology['note'])}")
    names = [member["node_id"] for member in topology["members"]]
    lines += [f"{name} was not asked: it is not known here yet" for name in names if name not in states]

    silent = {name for name, state in states.items() if "error" in state}
    for name, state in sorted(states.items()):
        is_described = name in described
        if name in silent:
            if not is_described:
                lines.append(_no_answer(name, state["error"]))
            continue
        if _is_starting(state):
            lines.append(f"{name} is {state['waiting_for']}")
            continue
        if not state["ready"] and not is_described:
            lines.append(f"{name} is not ready: {state['waiting_for']}")
        if state["epoch"] != topology["epoch"]:
            lines.append(f"{name} is at epoch {state['epoch']}, not {topology['epoch']}")
        lines += _missed_writes(name, state, described)
        lines += _broken_links(name, state, silent)
        lines += damage({name: state})

        change = state.get("change", {})
        is_filling = topology["in_transition"] and change.get("arcs_done", 0) < change.get("arcs", 0)
        if is_filling and not is_described:
            left = left_text(change.get("left_s"))
            lines.append(f"{name} has filled {change['arcs_done']} of {change['arcs']} token ranges{left}")

        if not_compared := [peer for peer in state["repair"].get("not_compared", ()) if peer not in silent]:
            if rebuild := state["repair"].get("rebuild"):
                lines.append(rebuild_text(name, rebuild["done"], rebuild["left_s"]))
            progress = state["repair"].get("progress")
            doing = f" (its {repair_text(progress)})" if progress else ""
            lines.append(f"{name} has not compared all ranges yet with {', '.join(not_compared)}{doing}")
    return lines


def _joining(states: Answers) -> Answers:
    return {name: state for name, state in sorted(states.items()) if state.get("waiting_for", "").startswith(JOINING)}


def _join_progress(name: str, state: Mapping[str, Any]) -> str:
    progress = state["waiting_for"].partition("; ")[0]
    return f"{name} is {progress}{left_text(state.get('change', {}).get('left_s'))}"


def _is_starting(state: Mapping[str, Any]) -> bool:
    """Whether a node has yet to try its peers, so that its view of them says nothing."""
    return str(state.get("waiting_for", "")).startswith("starting:")


def healing_positions(topology: Mapping[str, Any], states: Answers) -> dict[tuple[str, ...], float]:
    """Returns how far each node has got with each kind of long work, for a `ProgressDeadline`."""
    change = topology["note"]  # Unlike the epoch, this is the same for each attempt at a change that keeps failing.
    positions: dict[tuple[str, ...], float] = {}
    for name, state in states.items():
        repair = state.get("repair", {})
        if rebuild := repair.get("rebuild"):
            positions[name, "rebuild", change] = rebuild["done"]
        comparison = repair.get("progress")
        # Any exchange counts while one of its nodes needs a repair, because a node's exchanges wait for each other.
        if comparison and (_awaits_repair(name, states) or _awaits_repair(comparison["peer"], states)):
            positions[name, "repair", comparison["peer"], change] = comparison["done"]
            positions[name, "copied", comparison["peer"], change] = comparison["keys"]
            positions[name, "steps", comparison["peer"], change] = comparison.get("steps", 0)
        for target, count in state.get("hints", {}).items():
            if states.get(target, {}).get("ready"):  # Until then they only pile up.
                positions[name, "hints", target] = -count
        if topology["in_transition"]:
            for counter in ("steps", "arcs_done"):
                positions[name, counter, change] = state.get("change", {}).get(counter, 0)
    return positions


def _awaits_repair(name: str, states: Answers) -> bool:
    """Whether a node has yet to compare its data with a peer that is ready."""
    peers = states.get(name, {}).get("repair", {}).get("not_compared", ())
    return any(states.get(peer, {}).get("ready") for peer in peers)


def _missed_writes(name: str, state: Mapping[str, Any], described: Collection[str]) -> Iterator[str]:
    for target, count in state["hints"].items():
        if count and target not in described:
            yield f"{name} keeps {count_text(count, 'hint')} for {target}"
    for target, count in state.get("hints_lost", {}).items():
        if target not in described:
            yield f"{name} dropped {count_text(count, 'write')} that {target} missed, and no comparison has begun yet"


def _broken_links(name: str, state: Mapping[str, Any], silent: Collection[str]) -> Iterator[str]:
    for peer, link in sorted(state["peers"].items()):
        if peer in silent:
            continue  # That peer is reported separately.
        if link["status"] in ("DEAD", "LEFT"):
            yield f"{name} sees that {peer} is {status_word(MemberStatus[link['status']])}"
        if not link["connected"]:
            yield f"{name} to {peer}: {link['error']}"


def damage(states: Answers) -> list[str]:
    """Returns a line for each node that has damaged data, with the token range and the remedy."""
    lines = []
    for name, state in sorted(states.items()):
        if damaged := state.get("repair", {}).get("damaged"):
            first, last, error = (damaged[0][field] for field in ("first", "last", "error"))
            others = f" and {len(damaged) - 1} more ranges" if len(damaged) > 1 else ""
            lines.append(f"{name} has damaged data in tokens {first}-{last}{others}: {error}")
    return lines


def violation_warnings(states: Answers) -> Iterator[str]:
    """Yields a line for each node at which a run-time safety check has failed."""
    for name in _violating(states):
        rules = ", ".join(sorted(states[name]["violations"]))
        yield (
            f"{name} refused to violate safety rules ({rules}), and may have stopped background work. This is a bug: "
            "keep its log for a report, and restart it"
        )


def _violating(states: Answers) -> list[str]:
    return sorted(name for name, state in states.items() if state.get("violations"))


def _with_violations(health: Headline, nodes: Sequence[str]) -> Headline:
    return Headline(_violation_notice(nodes) + health.text, "bad") if nodes else health


def _violation_notice(nodes: Sequence[str]) -> str:
    return f"A safety check has failed on {', '.join(nodes)}. " if nodes else ""


def backlog_warnings(states: Answers) -> list[str]:
    """Returns a line for each way in which garbage collection or other background work has fallen behind."""
    nodes = {name: state["reclaim"] for name, state in sorted(states.items()) if state.get("reclaim")}
    stopped = [each for each in nodes.values() if each.get("stopped_by")]
    lines = []
    if waiting := max((each["tombstones"] or 0 for each in stopped), default=0):
        down = ", ".join(sorted({name for each in stopped for name in each["stopped_by"]}))
        lines.append(f"garbage collection waits for {down}, with up to {waiting:,} deleted and expired keys per node")
    for name, each in nodes.items():
        if failure := each.get("failure"):
            lines.append(f"garbage collection keeps failing at {name}: {failure}")
        if each.get("slowing_writers"):
            lines.append(f"{name} is slowing writes, until its garbage collection has caught up")
        late = {chore: late_s for chore, late_s in each.get("overdue_s", {}).items() if late_s >= OVERDUE_AFTER_S}
        if late and not each.get("stopped_by"):
            chores = ", ".join(f"{chore} by {span_text(late_s)}" for chore, late_s in late.items())
            lines.append(f"{name} has overdue background work: {chores} (agi-dht docs design/node.md#background-tasks)")
    return lines


def unchecked(states: Answers) -> list[str]:
    """Returns the nodes that have anti-entropy repair disabled (`repair.interval_ms` is 0)."""
    return [name for name, state in sorted(states.items()) if not state.get("repair", {}).get("checked", True)]


def summarize_topology(topology: Mapping[str, Any], answers: Answers) -> dict[str, Any]:
    """Like `summarize`, but also allows for nodes that are connected and yet cannot store writes, or do not answer.
    Their peers count them as healthy."""
    members = topology["members"]
    summary = summarize(members, answers)
    alive = {member["node_id"] for member in members if member.get("status", "ALIVE") not in ("DEAD", "LEFT")}
    failing = {name for name, answer in answers.items() if "error" in answer or not answer.get("serves", True)}
    if alive & failing and summary["failures_tolerated"] is not None:
        up = frozenset(alive - failing)
        spare = least_spare(_quorum_ring(topology), up)
        summary["failures_tolerated"] = min(summary["failures_tolerated"], max(0, spare))
        placed = Topology.from_reply(topology)
        if summary["host_failures_tolerated"]:
            summary["host_failures_tolerated"] = min(summary["host_failures_tolerated"], spare_hosts(placed, up))
        if spare < 0:
            lost = sum(part.width for part in placed.ring().partitions() if not has_quorum(part.replicas, up))
            summary["without_quorum"] = max(summary["without_quorum"], lost / TOKENS)
    return summary


def summarize(members: Sequence[Mapping[str, Any]], answers: Answers) -> dict[str, Any]:
    """Combines the nodes' statistics into the cluster's health, request rates and latencies, and a table row per node,
    for `agi-dht top` and the console. Nodes that sent no statistics are left out of the totals, and are named under
    "unanswered"."""
    nodes = [_row(member, answers.get(member["node_id"])) for member in members]
    heard = [answer for answer in answers.values() if "error" not in answer]
    telling = [answer for answer in heard if "missing" in answer]
    recent = [answer["recent"] for answer in telling]
    reasons = _reasons(answers)
    ready = [answer for answer in telling if answer["ready"]]  # A node that is cut off sees no quorum for any key.
    # A node without a majority of the members is not ready, but still serves the keys that have a quorum.
    ready = ready or [each for each in telling if each.get("serves", True) and 0 < each.get("without_quorum", 0) < 1]
    hosts = [answer["hosts"] for answer in ready if answer.get("hosts")]
    return {
        "whole": not reasons and bool(telling),
        "missing": reasons,
        "violating": _violating(answers),
        "failures_tolerated": min((answer["failures_tolerated"] for answer in ready), default=None),
        "host_failures_tolerated": min((each["tolerated"] for each in hosts), default=None),
        "can_spread": any(each["can_spread"] for each in hosts),
        "replicas": max((answer.get("replicas", 3) for answer in telling), default=0),
        "factor": max((answer.get("factor", 3) for answer in telling), default=0),
        "without_quorum": max((answer.get("without_quorum", 0.0) for answer in ready or telling), default=0.0),
        "lag_s": max((answer["lag_s"] for answer in telling), default=None),
        **{f"{name}_s": _rate(recent, name) for name in ("reads", "writes", "read_keys", "write_keys", "failed")},
        **latencies(recent),
        "unanswered": [row["node_id"] for row in nodes if "missing" not in answers.get(row["node_id"], ())],
        "nodes": nodes,
    }


def verdict_of(summary: Mapping[str, Any]) -> Headline:
    copies = summary["replicas"]
    factor = summary["factor"]
    tolerated = summary["failures_tolerated"]
    whole = summary["whole"]
    if tolerated is None and all(row["state"] == "down" for row in summary["nodes"]):
        return Headline("No node answers, so the cluster's state is unknown.", "bad")
    cut_off = summary["without_quorum"] > 0
    hosts = summary.get("host_failures_tolerated")
    health = verdict(copies=copies, factor=factor, tolerated=tolerated, whole=whole, cut_off=cut_off, hosts=hosts)
    return _with_violations(health, summary["violating"])


def headline(summary: Mapping[str, Any]) -> str:
    """Returns a one-line summary of the cluster's replication and fault tolerance, for a log or a pipe."""
    state = "Fully replicated" if summary["whole"] else "Under-replicated"
    state = _violation_notice(summary["violating"]) + state
    count = summary["failures_tolerated"]
    if count is None:
        return f"{state}. No node serves requests."
    if summary["without_quorum"]:
        return f"{state}. Some keys cannot be read or written."
    if not count:
        return f"{state}. No further failure is tolerated."
    return f"{state}. {count} more node{'s' if count > 1 else ''} may fail."


def _reasons(answers: Answers) -> list[str]:
    """Returns why the cluster is under-replicated: first the nodes that did not respond, then the reasons that the
    others gave, most common first. A reason that only one node gave is prefixed with its id."""
    found = Counter(reason for answer in answers.values() for reason in answer.get("missing", ()))
    said_by = {reason: name for name, answer in answers.items() for reason in answer.get("missing", ())}
    silent = {name: answer["error"] for name, answer in sorted(answers.items()) if "error" in answer}
    lines = [error if error.startswith(name) else f"{name}: {error}" for name, error in silent.items()]
    alone = len(answers) > 1
    lines += [f"{said_by[reason]}: {reason}" if alone and n == 1 else reason for reason, n in found.most_common()]
    more = sum(answer.get("missing_more", 0) for answer in answers.values())
    if more:
        lines.append(f"{more} more reasons; see `agi-dht status`")
    return lines


def reasons_for_people(answers: Answers) -> list[str]:
    """Like the "missing" of `summarize`, but a node that its peers have lost gets one line. Failed safety checks come
    first, and then the progress of joins."""
    silent = [name for name, answer in answers.items() if "error" in answer]
    reported = {reason for answer in answers.values() for reason in answer.get("missing", ())}
    implied = {reason for reason in reported if _follows_from_outage(reason, silent)}

    condensed: dict[str, Mapping[str, Any]] = {}
    for name, answer in answers.items():
        if name in silent:
            states = (f"{name} is {status_word(status)}" for status in (MemberStatus.LEFT, MemberStatus.DEAD))
            condensed[name] = {"error": next((state for state in states if state in reported), answer["error"])}
        else:
            condensed[name] = {**answer, "missing": [each for each in answer.get("missing", ()) if each not in implied]}
    joins = [_join_progress(name, answer) for name, answer in _joining(answers).items()]
    return [*violation_warnings(answers), *joins, *_reasons(condensed)]


def _follows_from_outage(reason: str, silent: Collection[str]) -> bool:
    """Whether a peer's reason says only that silent nodes are away or behind. Nodes report their reasons as text."""
    about = (
        re.match(
            rf"(\S+) is (?:not connected|{status_word(MemberStatus.DEAD)}$|{status_word(MemberStatus.LEFT)}$)", reason
        )
        or re.search(r" hints? (?:waits? )?for ([^\s,]+)", reason)
        or re.search(r"compared yet with (.+)", reason)
    )
    return about is not None and all(name in silent for name in about[1].split(", "))


def _row(member: Mapping[str, Any], answer: Mapping[str, Any] | None) -> dict[str, Any]:
    """Returns one node's row for `agi-dht top` and the console, from its statistics. If the node was not queried, the
    row has only the state that the failure detector reports."""
    if answer is None:
        state = member.get("status", "ALIVE").lower()
        about = {"node_id": member["node_id"], "address": member["address"], "state": state, "error": ""}
        return about | {"stopped": state == "left"}
    row: dict[str, Any] = {
        "node_id": member["node_id"],
        "address": member["address"],
        "state": "down" if "error" in answer else member["state"],
        "error": answer.get("error", ""),
        "stopped": "error" in answer and member.get("status") == "LEFT",
    }
    if "error" in answer:
        return row
    recent = answer.get("recent")
    if member["state"] == "normal":
        row["state"] = "ready" if answer.get("ready", True) else "waiting"
    row["error"] = answer.get("waiting_for", "").removeprefix(JOINING if row["state"] == "joining" else "")
    if recent is not None:
        row["operations_s"] = _rate([recent], "replica_operations")
        row["p99_ms"] = in_ms(quantile(recent["replica_latencies"], 0.99))
        row["cpu"] = round(recent["cpu_s"] / recent["seconds"], 3)
    row |= {name: answer.get(name) for name in COPIED_FIELDS}
    return row | dict.fromkeys(("keys", "keys_exact", "bytes")) if _has_no_counts(answer) else row


def _rate(recent: Sequence[Mapping[str, Any]], name: str) -> float | None:
    rates: list[float] = [each[name] / each["seconds"] for each in recent]
    return round(sum(rates), 1) if rates else None


def remedies(
    topology: Mapping[str, Any], answers: Answers, directory: str = "DIR", identity: str = ""
) -> list[dict[str, str]]:
    """Returns the actions that an operator can take, each with an explanation and a command, most urgent first.

    Args:
        directory: that of a local-mode store.
        identity: the file that the commands need, if any.
    """
    members = {member["node_id"]: member["address"] for member in topology["members"]}
    heard = {name: answer for name, answer in answers.items() if "error" not in answer}
    full = [each["node_id"] for each in topology["members"] if each["state"] != "joining" and each["node_id"] in heard]
    ready = [name for name in full if heard[name].get("ready")]
    at = next((members[name] for name in (*ready, *full)), "")
    where = command_options(at, identity)
    if at == NOWHERE:
        serve = f"agi-dht serve --path {system.quote(directory)}"
        return [{"why": "One local-mode node holds all data. Serve it, and start two more nodes:", "command": serve}]

    found: list[tuple[str, str]] = []
    alive = {each["node_id"] for each in topology["members"] if each.get("reachable") and each["status"] == "ALIVE"}
    remedy = Remedy()
    if down := (answers.keys() & members.keys()) - heard.keys() - alive:
        dead = _DeadNodes(topology, down)
        remedy = dead.remedy
        if remedy.commands:
            found.append((f"Restart {dead.subject}. {dead.if_lost}", remedy.command_line(where)))
    if topology["in_transition"]:
        if CANCEL not in remedy.commands:
            found.append(("A membership change is in progress. To cancel it:", f"agi-dht {CANCEL}{where}"))
    elif len(members) < topology["factor"]:
        more = count_text(topology["factor"] - len(members), "more node")
        found.append(
            (f"For {topology['factor']} copies of each key start {more}:", f"agi-dht serve --peers {system.quote(at)}")
        )

    is_behind = any("compared" in why for answer in heard.values() for why in answer.get("missing", ()))
    if is_behind and len(heard) == len(members) and not topology["in_transition"]:
        why = "Some replicas have not been compared yet. To repair them now:"
        found.append((why, f"agi-dht repair{where}"))
    if any(answer.get("hosts", {}).get("can_spread") for answer in heard.values()):
        found.append((SPREAD, f"agi-dht spread{where}"))
    return [{"why": why, "command": command} for why, command in found]


def command_options(connect: str, identity: str) -> str:
    """Returns what a suggested command ends with, so that it reaches the cluster."""
    options = {"--connect": connect, "--identity": identity}
    return "".join(f" {option} {system.quote(value)}" for option, value in options.items() if value)


def _no_answer(name: str, error: str) -> str:
    return f"{name} does not answer: {error}"

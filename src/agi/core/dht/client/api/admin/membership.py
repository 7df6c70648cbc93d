"""The `DHTClient` methods that request membership changes and wait until the cluster is fully replicated."""

from __future__ import annotations

import asyncio
import contextlib
import copy
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import msgspec

from agi.core.dht.client.api.admin.status import fetch_status, fetch_topology
from agi.core.dht.client.api.base import CallGroup
from agi.core.dht.client.core.session import ClientSession
from agi.core.dht.errors import (
    ChangeRefused,
    ClientClosed,
    DHTError,
    InvalidRequest,
    MakingRoom,
    StorageFull,
    TimedOut,
    Unavailable,
)
from agi.core.dht.observability.cluster_state import damage, healing_positions, missing, unchecked
from agi.core.dht.ring.hosts import host_of
from agi.core.dht.ring.topology import describe_note
from agi.core.dht.runtime.progress_deadline import ProgressDeadline

if TYPE_CHECKING:
    from agi.core.dht.results import ChangePlan, ClusterTopology

POLL_S = 0.25
PROGRESS_S = 1.0
REQUEST_TIMEOUT_S = 10.0
HEALTHY_POLLS = 2
CHANGE_STALL_S = 600.0
HEALING_STALL_S = 60.0
"""Without a timeout, a wait for a membership change or for a healthy cluster ends after this long without progress."""

Progress = Callable[[dict[str, Any]], object]
"""A callback that receives the progress of a membership change about once a second, as a dict:

- "note": a description of the change;
- "arcs", "arcs_done": the number of token ranges to stream across all nodes, and the number finished;
- "keys", "bytes": the data received since the change started;
- "left_s": an estimate of the remaining seconds, or None while some node has no estimate;
- "damage", only if some node has damaged data, which can hold up the change: a line for each such node.

While members are still freeing disk space for the change, "arcs" is 0 and "note" reports their progress.
"""


async def request_change(session: ClientSession, names: list[str], order: dict[str, Any]) -> dict[str, Any]:
    """Asks each node in turn to start a membership change, until one accepts, and returns its reply. `order` describes
    the change, with the fields of `changes.MemberCommand`.

    Raises the error with which the change was refused, or Unavailable or StorageFull if no node could accept it.
    """
    packed = msgspec.msgpack.encode(order)
    last: DHTError = session.cluster.unreachable_error()
    for name in names:
        try:
            answer: dict[str, Any] = await session.query(name, "change", packed, REQUEST_TIMEOUT_S)
        except MakingRoom:
            raise  # Every node would give the same answer.
        except (Unavailable, StorageFull) as error:
            last = error
        else:
            return answer
    raise last


class ChangeMonitor:
    """Polls a membership change until it ends. Call `begin` first, so that progress excludes earlier transfers."""

    def __init__(
        self,
        topology_of: Callable[[], Any],
        status_of: Callable[[], Any],
        on_progress: Progress | None = None,
        timeout: float | None = None,
    ) -> None:
        self.deadline = ProgressDeadline(CHANGE_STALL_S, timeout)
        self._topology_of = topology_of
        self._status_of = status_of
        self._on_progress = on_progress
        self._before: dict[str, dict[str, Any]] = {}
        self._damage: list[str] = []

    async def begin(self) -> None:
        if self._on_progress is not None:
            self._before = self._changes(await self._status_of())
            self.deadline.restart()  # That may have waited for a node that hangs.

    async def observe_dropping(self) -> None:
        """Counts it as progress that members drop old data, which a change has to wait for."""
        if not self.deadline.is_fixed:
            changes = self._changes(await self._status_of())
            self.deadline.observe({(name, "dropped"): state.get("dropped", 0) for name, state in changes.items()})

    async def _observe_streaming(self, topology: ClusterTopology) -> None:
        if self._on_progress is None and self.deadline.is_fixed:
            return
        states = await self._status_of()
        self.deadline.observe(healing_positions(topology, states))
        changes = self._changes(states)
        if self._on_progress is not None:
            self._on_progress(self._sum(topology["note"], changes))

    def _changes(self, states: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
        self._damage = damage(states)
        return {name: state["change"] for name, state in states.items() if "change" in state}

    @contextlib.contextmanager
    def naming_damage(self) -> Iterator[None]:
        """Adds the damaged data from the last progress report to the error of a change that has failed or timed out."""
        try:
            yield
        except (ChangeRefused, TimedOut) as error:
            if not self._damage:
                raise
            raise type(error)("; ".join([error.message, *self._damage])) from None

    async def until_done(self, epoch: int) -> ClusterTopology:
        """Returns the topology once the change that started at `epoch` has completed or been rolled back. The caller
        must check which. Raises Unavailable."""
        unfinished = f"the change that started at epoch {epoch} is still in progress after {self.deadline}"
        return await self._until(lambda topology: topology["epoch"] > epoch, unfinished)

    async def until_gone(self, name: str, disk_id: str) -> ClusterTopology:
        """Returns the topology once no member has this disk id. Raises Unavailable, and ChangeRefused if the change
        that would have removed it was rolled back."""
        going = False

        def over(topology: ClusterTopology) -> bool:
            nonlocal going
            states = [member["state"] for member in topology["members"] if member["disk_id"] == disk_id]
            if topology["in_transition"]:
                going = states != ["normal"]
            return going or not states

        after = await self._until(over, f"no node has replaced the member {name} within {self.deadline}")
        _check_gone(name, disk_id, after)
        return after

    async def until_members(self, names: Collection[str]) -> ClusterTopology:
        """Returns the topology once all of these nodes have joined. Raises Unavailable."""
        unfinished = f"not all of {', '.join(names)} have rejoined within {self.deadline}; check that they are running"
        return await self._until(
            lambda topology: {member["node_id"] for member in topology["members"]}.issuperset(names), unfinished
        )

    async def _until(self, condition: Callable[[ClusterTopology], bool], unfinished: str) -> ClusterTopology:
        now = asyncio.get_running_loop().time
        reported_at = now()
        try:
            async with self.deadline.enforced():
                while True:
                    try:
                        topology: ClusterTopology = await self._topology_of()
                        if condition(topology) and not topology["in_transition"]:
                            return topology
                        if topology["in_transition"] and now() - reported_at >= PROGRESS_S:
                            reported_at = now()
                            await self._observe_streaming(topology)
                    except DHTError as error:  # The node may be leaving; try another next time.
                        if isinstance(error, ClientClosed):
                            raise
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            raise TimedOut(unfinished) from None

    def _sum(self, note: str, states: dict[str, dict[str, Any]]) -> dict[str, Any]:
        found: dict[str, Any] = {"note": note, "arcs": 0, "arcs_done": 0, "keys": 0, "bytes": 0}
        for name, state in states.items():
            before = self._before.get(name, {})
            found["arcs"] += state["arcs"]
            found["arcs_done"] += state["arcs_done"]
            for what in ("keys", "bytes"):
                earlier = before.get(what, 0)
                # A lower number means that the node restarted.
                found[what] += state[what] - earlier if state[what] >= earlier else state[what]
        if self._damage:
            found["damage"] = self._damage
        estimates: list[Any] = [state.get("left_s") for state in states.values()]
        return found | {"left_s": None if None in estimates else max(estimates, default=None)}


def host_named(name: str, topology: ClusterTopology) -> str:
    """Returns the host of the member `name`, or else `name` as a host.

    Nodes advertise IP addresses by default, so a host's name may appear only in their ids, such as `dht-4:7000`.
    """
    hosts = {member["node_id"]: host_of(member["address"]) for member in topology["members"]}
    host = hosts.get(name) or host_of(f"{name}:0")
    named = {at for node_id, at in hosts.items() if ":" in node_id and host_of(node_id) == host}
    return named.pop() if len(named) == 1 and host not in hosts.values() else host


def _check_gone(name: str, disk_id: str | None, topology: ClusterTopology) -> None:
    """Checks that a node has left the cluster, and raises ChangeRefused if it is still a member.

    The topology's description of the last change (`note`) cannot decide this, because it may already describe the next
    change.

    Args:
        disk_id: the id of the departing member's disk, since the node may have rejoined with another. None if unknown.
    """
    for member in topology["members"]:
        if member["node_id"] == name and disk_id in (member["disk_id"], None):
            raise ChangeRefused(
                f"{name} is still a member at epoch {topology['epoch']} ({describe_note(topology['note'])})"
            )


def _check_weight(name: str, weight: float, topology: ClusterTopology) -> None:
    """Raises ChangeRefused if the member's weight differs from `weight`."""
    for member in topology["members"]:
        if member["node_id"] == name and member["weight"] != weight:
            has = f"{name} has weight {member['weight']:g} at epoch {topology['epoch']}"
            raise ChangeRefused(f"{has} ({describe_note(topology['note'])})")


async def wait_healthy(
    topology_of: Callable[[], Any],
    status_of: Callable[[], Any],
    timeout: float | None,
    on_progress: Callable[[list[str]], object] | None = None,
) -> list[str]:
    """Polls until the cluster is fully replicated, then returns the nodes that have repair disabled. On timeout, raises
    Unavailable with what is missing."""
    if timeout is not None and timeout <= 0:
        raise InvalidRequest(f"timeout must be greater than 0; got {timeout}")
    lines = ["no node has responded yet"]
    whole = 0
    deadline = ProgressDeadline(HEALING_STALL_S, timeout)
    try:
        async with deadline.enforced():
            while True:
                try:
                    topology = await topology_of()
                    states = await status_of()
                    lines = missing(topology, states)
                    deadline.observe(healing_positions(topology, states))
                except ClientClosed:
                    raise
                except DHTError as error:
                    lines = [str(error)]
                # Require two consecutive healthy polls, because a report of a problem may have been in flight between
                # the two responses of one poll.
                whole = 0 if lines else whole + 1
                if whole == HEALTHY_POLLS:
                    return unchecked(states)
                if lines and on_progress is not None:
                    on_progress(lines)
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        why = "; ".join(lines) or "the last poll found no problem, but a second one must confirm that"
        raise TimedOut(f"not healthy after {deadline}: {why}") from None


class MembershipCalls(CallGroup):
    """The membership methods of `DHTClient`."""

    async def leave(
        self,
        node_id: str,
        *,
        force: bool = False,
        host: bool = False,
        timeout: float | None = None,
        on_progress: Progress | None = None,
    ) -> ClusterTopology:
        """Decommissions a live node, and returns the resulting topology.

        The cluster first streams the node's data to its new owners, and then the node exits. With `host`, all nodes on
        its host leave in one change, and `node_id` may also be the host's name.

        Without a `timeout`, the call waits for as long as data moves, and gives up after 600 s without progress.

        Raises ChangeRefused if:

        - another change is in progress, or the node is dead;
        - fewer nodes (with `host`, hosts) than the replication factor would remain, and `force` is not set;
        - the change was rolled back by `cancel_change` or by a recovery;
        - a participating node was down or stuck for `migration.join_timeout_ms`, which rolls the change back.

        Raises InvalidRequest if the node does not exist. Raises Unavailable, including on timeout, in which case the
        change continues in the background.
        """
        order = {"what": "leave", **await self._subject("leave", node_id, host), "force": force}
        return await self._change(order, timeout, on_progress)

    async def remove(
        self,
        node_id: str | Sequence[str],
        *,
        force: bool = False,
        lose_data: bool = False,
        host: bool = False,
        timeout: float | None = None,
        on_progress: Progress | None = None,
    ) -> ClusterTopology:
        """Removes a dead node, or a list of them, from the cluster, and returns the resulting topology.

        The surviving replicas stream the data to other nodes. A change needs every member that stays, so name all dead
        nodes in one call. Raises the same errors as `leave`.

        Args:
            lose_data: proceed even if some keys have too few replicas left. Acknowledged writes that only the dead node
                had are lost. The change starts immediately and cannot be cancelled.
            host: remove all nodes on this node's host, as in `leave`.
        """
        order = {
            "what": "remove",
            **await self._subject("remove", node_id, host),
            "force": force,
            "lose_data": lose_data,
        }
        return await self._change(order, timeout, on_progress)

    async def set_weight(
        self, node_id: str, weight: float, *, timeout: float | None = None, on_progress: Progress | None = None
    ) -> ClusterTopology:
        """Changes a node's weight, and returns the resulting topology.

        A node's share of the ring is proportional to its weight, and only the data for the difference moves. Raises the
        same errors as `leave`.
        """
        return await self._change({"what": "weight", "node": node_id, "weight": float(weight)}, timeout, on_progress)

    async def spread(self, *, timeout: float | None = None, on_progress: Progress | None = None) -> ClusterTopology:
        """Moves replicas that share a host to different hosts, and returns the resulting topology.

        All but one node of each host leave, and then rejoin with their host as their failure domain. Nothing happens if
        replicas are already spread. Raises the same errors as `leave`, and ChangeRefused if there are fewer hosts than
        replicas, if nodes have a `node.rack`, or if a node is down.
        """
        return await self._change({"what": "spread"}, timeout, on_progress)

    async def recover(
        self, lost: Sequence[str], *, confirm: str, timeout: float | None = None, on_progress: Progress | None = None
    ) -> ClusterTopology:
        """Recovers the cluster without the `lost` nodes, after a majority of the voters has been permanently lost.

        All remaining nodes must agree. Acknowledged writes that only the lost nodes had are gone, so check
        `plan("recover", lost=...)` first. Returns the topology, with its generation increased by one, once the cluster
        is fully replicated again.

        Args:
            confirm: the cluster's name, as a safeguard.

        Raises ChangeRefused if a majority of the voters is reachable, if a node listed as lost is alive, or if any
        other node is unreachable. Also raises InvalidRequest, Unavailable, OutcomeUnknown (retry the call).
        """
        return await self._change({"what": "recover", "lost": list(lost), "confirm": confirm}, timeout, on_progress)

    async def wait_replaced(
        self, node_id: str, *, timeout: float | None = None, on_progress: Progress | None = None
    ) -> ClusterTopology:
        """Waits until a member has been replaced, and returns the resulting topology.

        The replacement can be another node, or the same node with a new disk.

        Raises ChangeRefused if the change that would have replaced the member was rolled back, InvalidRequest if the
        node does not exist, and Unavailable.
        """
        watch = ChangeMonitor(
            partial(fetch_topology, self._core), partial(fetch_status, self._core), on_progress, timeout
        )
        await watch.begin()
        topology = await fetch_topology(self._core)
        disks = {member["node_id"]: member["disk_id"] for member in topology["members"]}
        if node_id not in disks:
            raise InvalidRequest(f"there is no node {node_id!r} in the cluster")
        with watch.naming_damage():
            if node_id not in topology["lost"]:
                return await watch.until_gone(node_id, disks[node_id])
            # A replacement under the same id is in progress, so the topology already lists the new disk.
            after = await watch.until_done(topology["epoch"])
            if all(member["disk_id"] != disks[node_id] for member in after["members"]):
                raise ChangeRefused(
                    f"{node_id} was not replaced at epoch {after['epoch']} ({describe_note(after['note'])})"
                )
        return after

    async def cancel_change(self, *, timeout: float = 60.0) -> ClusterTopology:
        """Rolls back the membership change in progress, if any, and returns the topology.

        The call that is waiting for that change raises ChangeRefused. A recovery cannot be cancelled: this call then
        raises ChangeRefused.
        """
        return await self._change({"what": "cancel"}, timeout, None)

    async def wait_healthy(
        self, timeout: float | None = None, *, on_progress: Callable[[list[str]], object] | None = None
    ) -> list[str]:
        """Waits until the cluster is fully replicated. On timeout, raises Unavailable with what is missing.

        The cluster is fully replicated when:

        - every member responds, is ready, and is connected to the others;
        - no membership change is in progress, and no hints are pending;
        - each node has run anti-entropy repair with all nodes that share its replicas, since the last time one of them
          came back or a hint was dropped.

        This takes a few seconds after a node starts, and longer if it must read many keys after a crash
        (`repair.build_keys_per_s`). With fewer members than the replication factor, the call returns once each member
        has all the data; it does not wait for new nodes. `on_progress` is called periodically with what is still
        missing, including the estimated time left for rebalancing and repair.

        Without a `timeout`, the call waits for as long as the cluster heals, and gives up after 60 s without progress.

        Returns the nodes that have repair disabled (`repair.interval_ms` is 0), whose missed writes go undetected. The
        list is normally empty.
        """
        self._core.live()
        topology_of = partial(fetch_topology, self._core)
        status_of = partial(fetch_status, self._core)
        return await wait_healthy(topology_of, status_of, timeout, on_progress)

    async def plan(
        self,
        what: str,
        node_id: str | Sequence[str] = "",
        *,
        force: bool = False,
        lose_data: bool = False,
        weight: float = 0.0,
        rack: str = "",
        zone: str = "",
        lost: Sequence[str] = (),
        host: bool = False,
    ) -> ChangePlan:
        """Previews a membership change without starting it.

        `what` is "leave", "remove", "weight", "join", "replace", "spread" or "recover". The result has:

        - "note": a description of the change;
        - "arcs": the number of token ranges whose ownership moves;
        - "moves": what each node gains, as {node id: {"arcs", "share", "keys", "bytes"}}, where keys and bytes are
          estimates;
        - "shares": the fraction of the ring that each node replicates, as {node id: {"before", "after", "ideal"}}.

        A recovery plan has additional fields. Raises the errors that the change itself would raise.
        """
        order = {"what": what, **await self._subject(what, node_id, host), "force": force, "lose_data": lose_data}
        order |= {"weight": float(weight), "rack": rack, "zone": zone, "lost": list(lost), "dry_run": True}
        return cast("ChangePlan", await self._request(order))

    async def _subject(self, what: str, given: str | Sequence[str], host: bool) -> dict[str, Any]:
        """Returns the field of a command that names nodes or their hosts. A host or a list goes without a node, so that
        an older member refuses the command instead of applying it to one node."""
        names = list(given) if isinstance(given, Iterable) and not isinstance(given, str) else [given]
        if not names or not all(isinstance(name, str) for name in names):
            raise InvalidRequest(f"node_id must be a str or a non-empty list of them; got {given!r:.80}")
        if host:
            topology = await fetch_topology(self._core)
            names = [host_named(name, topology) for name in names]
        unit = "host" if host else "node"
        if len({*names}) == 1:
            return {unit: names[0]}
        if what != "remove" or not all(names):
            raise InvalidRequest(f"only remove accepts several nodes, and none may be empty; got {what} {given!r:.80}")
        return {f"{unit}s": names}

    async def _request(self, order: dict[str, Any]) -> dict[str, Any]:
        session = self._core.live()
        subject = order.get("node", "")
        others = [remote.node_id for remote in session.cluster.up if remote.node_id != subject]
        return await request_change(session, others or [subject], order)

    async def _request_when_ready(
        self, order: dict[str, Any], watch: ChangeMonitor, on_progress: Progress | None
    ) -> dict[str, Any]:
        """Requests a change, retrying while members free space for it, and returns the response. Raises MakingRoom if
        they have not finished by the deadline."""
        while True:
            try:
                return await self._request(order)
            except MakingRoom as error:
                await watch.observe_dropping()
                if watch.deadline.left_s <= POLL_S:
                    raise
                if on_progress is not None:
                    on_progress({"note": str(error), "arcs": 0, "arcs_done": 0, "keys": 0, "bytes": 0, "left_s": None})
            await asyncio.sleep(POLL_S)

    async def _change(
        self, order: dict[str, Any], timeout: float | None, on_progress: Progress | None
    ) -> ClusterTopology:
        if (refusal := self._core.live().connections.local_mode.refusal) is not None:
            raise copy.copy(refusal)
        watch = ChangeMonitor(
            partial(fetch_topology, self._core), partial(fetch_status, self._core), on_progress, timeout
        )
        await watch.begin()
        with watch.naming_damage():
            return await self._see_through(order, watch, on_progress)

    async def _see_through(
        self, order: dict[str, Any], watch: ChangeMonitor, on_progress: Progress | None
    ) -> ClusterTopology:
        begun = await self._request_when_ready(order, watch, on_progress)
        # The next node polled may not know the new epoch yet.
        over_before = begun["epoch"] - (not begun["in_transition"])
        after = await watch.until_done(over_before)
        if order.keys() & {"host", "hosts", "nodes"} or order["what"] == "spread":
            for name, disk_id in begun["leaving"].items():
                _check_gone(name, disk_id, after)
            if order["what"] == "spread":
                after = await watch.until_members(begun["leaving"])
        elif order["what"] in ("leave", "remove"):
            _check_gone(order["node"], begun.get("disk_id"), after)
        elif order["what"] == "weight":
            _check_weight(order["node"], order["weight"], after)
        return after

"""Removes a node from the cluster before its process exits (`agi-dht serve --leave`)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import structlog

from agi.core.dht.errors import ChangeRefused, DHTError
from agi.core.dht.membership.changes import MemberCommand
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.ring.hosts import by_host, host_of
from agi.core.dht.ring.topology import LEAVING
from agi.core.dht.runtime.progress_deadline import ProgressDeadline
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.types import parse_address

_log = structlog.get_logger("agi.core.dht.node.lifecycle.leave")

STALL_S = 600.0
"""Without a timeout, a node gives up leaving after this long without progress."""
PROGRESS_S = 10.0
POLL_S = 0.2
RETRY_S = 2.0
"""The delay before a node asks again to leave the cluster. A request can fail because another membership change is in
progress, or because too few members are reachable."""


async def leave_on_request(
    node: ClusterNode,
    requested: asyncio.Event,
    stop: asyncio.Event,
    timeout_s: float | None,
    together: Callable[[], range],
) -> None:
    """Waits until the process is told to leave (by a signal, under `serve --leave`), then decommissions the node.

    Sets `stop` if leaving fails or times out. A node that has left fails with Removed, which also stops it.

    `together` returns the nodes of this host that were told to leave too, as offsets from this node's port.
    """
    await requested.wait()
    deadline = ProgressDeadline(STALL_S, timeout_s)
    why = f"the leave did not finish within {deadline}"
    following = asyncio.create_task(_follow_progress(node, deadline))
    try:
        async with deadline.enforced():
            why = await _try_leave(node, together())
    except TimeoutError:
        if node.topology is not None and node.topology.in_transition:
            why += ": the membership change continues without this node"
    finally:
        stays = node.fatal is None and not stop.is_set()
        stop.set()
        if stays:
            _log.error("not_left", reason=why, node_id=node.node_id)
        await cancel_all([following])


async def _follow_progress(node: ClusterNode, deadline: ProgressDeadline) -> None:
    """Follows the node's own leave, and the changes that it has to wait for. A repeated change must get further."""
    first_epochs: dict[str, int] = {}
    while True:
        await asyncio.sleep(PROGRESS_S)
        topology = node.topology
        if topology is None or not topology.in_transition:
            continue
        states = await node.changes.receivers_states(topology)
        if first_epochs.setdefault(topology.note, topology.epoch) == topology.epoch:
            deadline.observe({(name, "steps", topology.note): state.steps for name, state in states.items()})
        deadline.observe({(name, "ranges", topology.note): state.arcs_done for name, state in states.items()})
        done = sum(state.arcs_done for state in states.values())
        ranges = sum(state.arcs for state in states.values())
        _log.info("leave_progress", epoch=topology.epoch, ranges_done=done, ranges=ranges)


def _order(node: ClusterNode, together: range) -> MemberCommand:
    """Returns the command for the whole host if all of its members are leaving, and otherwise for this node alone."""
    host = host_of(node.address)
    port = parse_address(node.address)[1]
    mates = by_host(node.known_topology.members).get(host, [])
    if len(mates) > 1 and all(parse_address(mate.address)[1] - port in together for mate in mates):
        return MemberCommand("leave", host=host)
    return MemberCommand("leave", node.node_id)


async def _try_leave(node: ClusterNode, together: range) -> str:
    """Asks the cluster to decommission this node, retrying while another membership change is in progress, and waits
    for the outcome.

    Returns a message that says why the node could not leave. It returns one after a successful leave too, so the caller
    must check `node.fatal`, which is then set.
    """
    while True:
        if node.topology is None:
            return "the node has not joined a cluster yet"
        try:
            begun = await node.changes.order(_order(node, together))
        except ChangeRefused as error:
            if not node.topology.in_transition:
                return str(error)
            _log.info("leave_waits", reason=str(error))
        except DHTError as error:
            _log.warning("leave_waits", reason=str(error))
        else:
            _log.info("leaving", epoch=begun["epoch"])
            # The node has no event for its failure or for a new epoch, so poll.
            while node.fatal is None and node.topology.by_id[node.node_id].state == LEAVING:  # noqa: ASYNC110  # polled
                await asyncio.sleep(POLL_S)
            return "the leave was cancelled"
        await asyncio.sleep(RETRY_S)

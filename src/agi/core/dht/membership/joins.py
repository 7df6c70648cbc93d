"""Batches join requests, so that nodes which arrive together join in one transition and their data moves once (T8).

Rule numbers such as T8 refer to design/protocol.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

import msgspec
import structlog

from agi.core.dht import system
from agi.core.dht.errors import ChangeRefused, DHTError, HelloRefused, InvalidRequest, TransportError
from agi.core.dht.protocol.hlc import node_hash
from agi.core.dht.protocol.wire.messages import Hello
from agi.core.dht.replica.node_state import NodeBase
from agi.core.dht.ring import check_node_hashes
from agi.core.dht.ring.hosts import host_of, labelled
from agi.core.dht.ring.topology import JOINING, LEAVING, Member, Topology
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.transport.base import Link

_log = structlog.get_logger("agi.core.dht.membership.joins")

QUIET_S = 1.0
"""A batch closes once no further node has asked to join for this long."""
GATHER_S = 10.0
"""The longest that a batch stays open, and that a request counts without being repeated."""
WAITING_MAX = 256
"""Maximum number of nodes in one batch. Further nodes keep asking, and join in the next transition."""
REFUSED_MAX = WAITING_MAX
"""Maximum number of refused join requests whose error is remembered, to be returned when the node asks again."""


class Joiner(NamedTuple):
    """A node that asks to join, and the dead member that it replaces, if any."""

    member: Member
    replaces: str = ""

    def is_pending(self, base: Topology) -> bool:
        """Whether the topology has yet to admit this node."""
        known = base.by_id.get(self.member.node_id)
        return known is None or (known.disk_id != self.member.disk_id and self.replaces == known.node_id)


class JoinPlan(NamedTuple):
    """The members, note and lost members of the transition that admits some joiners."""

    members: list[Member]
    note: str
    lost: tuple[Member, ...]


def plan_join(base: Topology, joiners: Sequence[Joiner], is_down: Callable[[str], bool]) -> JoinPlan:
    """Plans the transition that admits these pending joiners. Raises a DHTError if one of them cannot join."""
    check_node_hashes([*base.by_id, *(member.node_id for member, _ in joiners)], node_hash)
    everyone = labelled(base.members, [member for member, _ in joiners])
    members = {member.node_id: member for member in everyone[: len(base.members)]}

    new = []
    notes = []
    lost = []
    for member, replaces in joiners:
        name = member.node_id
        if not replaces or (replaces == name and name not in base.by_id):  # Its old disk may have been evicted.
            new.append(name)
        elif replaces not in base.by_id:
            raise InvalidRequest(f"{name} cannot replace {replaces!r}, which is not a member")
        elif not is_down(replaces):
            raise ChangeRefused(f"{name} cannot replace {replaces}, which is not known to be dead")
        elif sum(other.replaces == replaces for other in joiners) > 1:
            raise ChangeRefused(f"{name} cannot replace {replaces}, which another node is replacing")
        elif replaces == name:
            lost.append(members.pop(name))
            notes.append(f"{name} joins in its own place, with a new disk")
        elif member.address == members[replaces].address:
            raise ChangeRefused(
                f"{name} cannot replace {replaces} at the same address, {member.address}: use another port, or start "
                f"it on an empty data directory with `--node-id {system.quote(replaces)}`"
            )
        else:
            members[replaces] = msgspec.structs.replace(members[replaces], state=LEAVING)
            notes.append(f"{name} replaces {replaces}")
    if new:
        notes.append(f"{', '.join(new)} {'joins' if len(new) == 1 else 'join'}")

    plan = JoinPlan([*members.values(), *everyone[len(base.members) :]], "; ".join(notes), tuple(sorted(lost)))
    msgspec.structs.replace(base, members=tuple(plan.members)).check_unique(allow_moved=True)
    return plan


class _Request(NamedTuple):
    joiner: Joiner
    per_host: int
    asked_at: float


class JoinRequests:
    """Collects the join requests that reach this member, and admits them in batches.

    Args:
        greet: opens a link to an address, and returns it with the remote node's Hello.
        admit: proposes the transition in which these nodes join.
    """

    def __init__(
        self,
        node: NodeBase,
        greet: Callable[[str], Awaitable[tuple[Link, Hello]]],
        is_down: Callable[[str], bool],
        admit: Callable[[Sequence[Joiner]], Awaitable[Topology]],
    ) -> None:
        self._node = node
        self._greet = greet
        self._is_down = is_down
        self._admit = admit
        self._admitting = False
        self._waiting: dict[str, _Request] = {}
        self._refused: dict[str, DHTError] = {}
        """Like `_waiting`, keyed by disk id."""

    def handle(self, hello: Hello) -> None:
        """Queues a node that asks to join, and starts a batch in the background unless a change is in progress.

        The joiner keeps asking. If its previous attempt was refused, this raises that error.
        """
        node = self._node
        topology = self._node.topology
        member = Member(
            node_id=hello.name,
            disk_id=hello.disk_id,
            address=hello.address,
            weight=hello.weight,
            rack=hello.rack,
            zone=hello.zone,
            state=JOINING,
        )
        joiner = Joiner(member, hello.replaces)
        if topology is None or node.stopping or not joiner.is_pending(topology):
            return

        now = node.clock.monotonic()
        self._waiting = {disk: each for disk, each in self._waiting.items() if now - each.asked_at < GATHER_S}
        if hello.disk_id in self._waiting or len(self._waiting) < WAITING_MAX:
            self._waiting[hello.disk_id] = _Request(joiner, hello.per_host, now)
        if topology.in_transition:
            return

        if not self._admitting:
            self._admitting = True
            node.own(self._run_batch(), "admit")
        if (refused := self._refused.get(hello.disk_id)) is not None:
            raise refused.with_traceback(None)

    async def _run_batch(self) -> None:
        try:
            await self._gather()
            if self._node.node_id not in self._node.known_topology.voters:
                await asyncio.sleep(2 * QUIET_S)  # Every joiner also asks the voters, so their batch is more complete.
            if self._node.known_topology.in_transition:
                return  # Another member was faster.
            asking = sorted(request.joiner for request in self._waiting.values())
            self._waiting.clear()
            reached = await all_of(self._reach(joiner) for joiner in asking)
            batch = self._compatible([joiner for joiner, answers in zip(asking, reached, strict=True) if answers])
            if batch:
                await self._propose(batch)
        finally:
            self._admitting = False

    async def _gather(self) -> None:
        """Waits until requests have stopped arriving, and every node that shares a host with a joiner has asked."""
        end = self._node.clock.monotonic() + GATHER_S
        while self._node.clock.monotonic() < end:
            known = set(self._waiting)
            await asyncio.sleep(QUIET_S)
            if self._waiting.keys() <= known and self._hosts_are_complete():
                return

    def _hosts_are_complete(self) -> bool:
        addresses = {
            member.address for member in self._node.known_topology.members if not self._is_down(member.node_id)
        }
        addresses.update(request.joiner.member.address for request in self._waiting.values())
        hosts = [host_of(address) for address in addresses]
        return all(hosts.count(host_of(each.joiner.member.address)) >= each.per_host for each in self._waiting.values())

    async def _reach(self, joiner: Joiner) -> bool:
        """Returns whether a joiner is reachable at its advertised address, and refuses it otherwise."""
        member = joiner.member
        if not joiner.is_pending(self._node.known_topology):
            return False
        try:
            link, theirs = await self._greet(member.address)
            link.close()
            if (theirs.name, theirs.disk_id) != (member.node_id, member.disk_id):
                raise HelloRefused(f"{member.node_id} advertises {member.address}, but {theirs.name} answers there")
        except DHTError as error:
            # The joiner would take ConnectFailed for its own failure to reach this node.
            self._refuse(member, HelloRefused(error.message) if isinstance(error, TransportError) else error)
            return False
        return True

    def _compatible(self, joiners: Sequence[Joiner]) -> list[Joiner]:
        """Returns the joiners that can join together. Refuses the rest, so that one bad request blocks no other."""
        base = self._node.known_topology
        batch: list[Joiner] = []
        for joiner in (each for each in joiners if each.is_pending(base)):
            try:
                plan_join(base, [*batch, joiner], self._is_down)
            except DHTError as error:
                self._refuse(joiner.member, error)
            else:
                batch.append(joiner)
        return batch

    async def _propose(self, batch: Sequence[Joiner]) -> None:
        try:
            topology = await self._admit(batch)
        except DHTError as error:
            for member, _ in batch:
                self._refuse(member, error)
            return
        for member, _ in batch:
            if member.node_id in topology.by_id:
                _log.info("joining", joiner=member.node_id, epoch=topology.epoch)
            self._refused.pop(member.disk_id, None)

    def _refuse(self, member: Member, error: DHTError) -> None:
        if str(error) != str(self._refused.pop(member.disk_id, None)):
            _log.warning("join_refused", joiner=member.node_id, error=str(error))
        while len(self._refused) >= REFUSED_MAX:
            self._refused.pop(next(iter(self._refused)))
        self._refused[member.disk_id] = error

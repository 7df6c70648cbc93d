"""Disaster recovery for a cluster that has permanently lost a majority of its voters (T12).

Such a cluster cannot decide any epoch. An operator lists the nodes that will never return (`agi-dht topology recover`).
**All** other members then decide the first epoch of the next generation, and each stores its consent.

Each generation is one register (protocol/cluster/epoch_paxos.py) whose quorum is every survivor. Two operators may
start at different nodes and list different losses. They get the same outcome if at least one node survives in both
lists, because the second proposer finds the first one's value and completes it.

If each half of a cluster declares the other half lost, there is no such node. Both halves then have the same
(generation, epoch) with different contents, and their nodes stop as soon as they connect.

The survivors agree on a transition in which the remaining replicas of each arc are its old set, and all of them are
merged into the new set (ring/transition.py). Acknowledged writes that were stored only on lost nodes are gone. A lost
node that returns learns of the newer generation, finds that it is not a member, and exits.

Rule numbers such as T12 refer to design/protocol.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from functools import partial

import structlog

from agi.core.dht.errors import ChangeRefused, ClusterError, DHTError, InvalidRequest, OutcomeUnknown, Unavailable
from agi.core.dht.membership.votes import Voter, reply_of
from agi.core.dht.protocol.cluster.epoch_paxos import Accept, AcceptorReply, AcceptorState, Chosen, Preempted, Proposer
from agi.core.dht.protocol.wire.node_messages import EpochAccept, EpochPrepare, EpochReply
from agi.core.dht.ring.topology import GENERATION_EPOCHS, JOINING, Topology, unpack
from agi.core.dht.ring.transition import majority
from agi.core.dht.runtime.tasks import all_of

_log = structlog.get_logger("agi.core.dht.membership.recovery")

SURVIVOR_TIMEOUT_S = 2.0
"""How long the node that runs a disaster recovery waits for each surviving member's reply to a Paxos request."""
PAUSE_S = 0.2
"""The average backoff before a disaster recovery retries a Paxos round that failed or was preempted."""

ReplyCounter = Callable[[str, AcceptorReply], Accept | Chosen | Preempted | None]


class Recovery(Voter):
    """Decides a new topology after a majority of the voting nodes is permanently lost. It runs Paxos among all
    surviving members, both proposing this node's recovery and voting on those of others."""

    # --- preconditions

    def survivors(self, base: Topology, lost: Collection[str]) -> list[str]:
        """Returns the surviving members, all of which must consent to a disaster recovery. Raises InvalidRequest, or
        ChangeRefused if no recovery is needed or a survivor is unreachable, or Unavailable if this node is joining."""
        me = self._node.node_id
        if base.by_id[me].state == JOINING:  # The recovery would drop this node before it could announce the outcome.
            raise Unavailable(f"{me} is still joining: send the command to a full member")
        if not lost:
            raise InvalidRequest("at least one node must be listed as lost")
        if unknown := sorted(set(lost) - base.by_id.keys() - {member.node_id for member in base.lost}):
            raise InvalidRequest(f"there is no node {unknown[0]!r} in the cluster")
        if me in lost:
            raise InvalidRequest(
                f"cannot declare {me} lost: it is running and received this command; remove it from the list of lost "
                "nodes, or send the command to a surviving node"
            )

        self._refuse_if_voters_reachable(base)
        self._refuse_if_connected(base, lost)

        # A node that was still joining is dropped and joins again, since no quorum depended on it yet.
        survivors = [m.node_id for m in base.members if m.state != JOINING and m.node_id not in lost]
        reached = self._reached()
        missing = [name for name in survivors if name not in reached]
        if missing:
            # It may have the only copy of some data, which only an operator may give up.
            raise ChangeRefused(
                f"{', '.join(missing)}: neither listed as lost nor reachable from {me}. Start the nodes that can be "
                "started. List those that will never return as lost: data stored only on them is gone"
            )
        return survivors

    def _reached(self) -> set[str]:
        return {self._node.node_id, *self._node.peers.usable}

    def _refuse_if_voters_reachable(self, base: Topology) -> None:
        """Raises ChangeRefused if this node reaches a majority of the voters. They can still decide epochs, so a
        recovery would start a second history beside theirs."""
        reachable = [name for name in base.voters if name in self._reached()]
        if len(reachable) >= majority(len(base.voters)):
            raise ChangeRefused(
                f"{self._node.node_id} reaches a majority of the voters ({', '.join(reachable)}): there is no need to "
                "recover, so remove the dead nodes instead"
            )

    def _refuse_if_connected(self, base: Topology, lost: Collection[str]) -> None:
        """Raises ChangeRefused if a node that is to be declared lost is still connected. A node whose old disk is
        already lost is exempt, because it may be connected with a new disk, which has no vote."""
        already = {member.node_id for member in base.lost}
        alive = sorted(name for name in lost if name in self._node.peers.connected and name not in already)
        if alive:
            raise ChangeRefused(
                f"cannot declare {', '.join(alive)} lost: still running and connected to {self._node.node_id}"
            )

    # --- consent

    async def vote(self, request: EpochPrepare | EpochAccept) -> EpochReply:
        """Votes on a recovery and stores the vote. The reply carries a newer topology if this node has one. Raises
        ChangeRefused, ClusterError."""
        async with self._acceptor_lock():
            mine = self._node.known_topology
            if isinstance(request, EpochPrepare):
                base = unpack(request.base)
                if base.origin != mine.origin:
                    raise ClusterError(f"the recovery belongs to a different cluster than {self._node.node_id}")
                # A recovery must start from the newest topology that any survivor has, or it would undo a change.
                if base.order > mine.order:
                    await self._adopt(base)
                    mine = base
                elif base.order < mine.order:
                    return EpochReply(request.id, newer=mine.packed)
                # Each survivor checks for itself, because the proposer may just be partitioned from the voters.
                self._refuse_if_voters_reachable(mine)
            else:
                value = unpack(request.value)
                if mine.generation >= request.generation:  # This recovery is already decided.
                    return EpochReply(request.id, newer=mine.packed)
                if value.order != (mine.generation + 1, mine.epoch + GENERATION_EPOCHS):
                    raise ChangeRefused(
                        f"{self._node.node_id} has since advanced to epoch {mine.epoch}: run the recovery again"
                    )
                self._refuse_if_connected(mine, [member.node_id for member in value.lost])

            if request.generation != mine.generation + 1:
                raise ChangeRefused(
                    f"{self._node.node_id} is at a different recovery generation ({mine.generation}): run the recovery "
                    "again"
                )

            before = self.state
            reply = await self._answer(request, request.generation)
            if isinstance(request, EpochAccept) and self.state is not before:
                _log.critical("recovery_consented", generation=request.generation, note=value.note)
            return reply

    # --- proposing

    async def propose(self, lost: Collection[str], timeout_s: float) -> Topology:
        """Runs a disaster recovery: gets every surviving member to agree on a topology without the `lost` nodes, then
        adopts, announces and returns it. If another node had already started a recovery, that one is completed and
        returned instead; the topology's `note` says which nodes it excludes.

        Raises InvalidRequest, ChangeRefused, Unavailable if a survivor did not reply in time, or OutcomeUnknown if some
        survivors may have consented. Retry after OutcomeUnknown.
        """
        node = self._node
        deadline = node.clock.monotonic() + timeout_s
        may_be_accepted = False
        generation = node.known_topology.generation

        while True:
            ballot = await self._next_ballot()
            base = node.known_topology
            if base.generation > generation:
                return base  # Another proposer finished first.

            names = self.survivors(base, lost)
            wanted = base.recovered(lost, node.clock.wall_ms())
            # Each survivor is a quorum set of its own, so all must consent. With a majority, two operators with
            # different lists could both succeed.
            proposer = Proposer([frozenset((name,)) for name in names], ballot, wanted.packed)

            step: Accept | Chosen | Preempted | None = None
            error: DHTError = Unavailable("another recovery is in progress")
            try:
                prepare = EpochPrepare(0, wanted.epoch, ballot, base.packed, wanted.generation)
                step = await self._ask(names, prepare, partial(_promised, proposer, wanted))
                if isinstance(step, Accept):
                    may_be_accepted = True
                    accept = EpochAccept(0, wanted.epoch, ballot, step.value, wanted.generation)
                    step = await self._ask(names, accept, proposer.accepted)
            except Unavailable as failure:
                error = failure

            if isinstance(step, Chosen):
                topology = unpack(step.value)
                _log.critical(
                    "recovered",
                    generation=topology.generation,
                    epoch=topology.epoch,
                    note=topology.note,
                    by=node.node_id,
                )
                await self._adopt(topology)
                self._announce(topology)
                return topology

            if isinstance(step, Preempted):
                self._exceed(step.ballot)
            if node.clock.monotonic() >= deadline:
                raise (OutcomeUnknown if may_be_accepted else Unavailable)(
                    f"the surviving nodes did not all confirm the recovery (generation {wanted.generation}): {error}"
                )
            await asyncio.sleep(PAUSE_S * (0.5 + node.rng.random()))

    async def _ask(
        self, names: list[str], request: EpochPrepare | EpochAccept, count_reply: ReplyCounter
    ) -> Accept | Chosen | Preempted | None:
        """Sends a Paxos request to every surviving member, and passes each reply to `count_reply`. Returns the result
        that decides the phase, or None if there is none or a member has a newer topology. Raises if any request fails.
        """
        answers = await all_of(self._ask_voter(name, request, SURVIVOR_TIMEOUT_S) for name in names)
        errors = [answer for answer in answers if isinstance(answer, DHTError)]
        if errors:
            # A refusal tells the operator more than a timeout, and ends the retries.
            raise min(errors, key=lambda error: error.retryable)
        for name, answer in zip(names, answers, strict=True):
            assert isinstance(answer, EpochReply)
            if answer.newer:
                await self._adopt(unpack(answer.newer))
                return None
            step = count_reply(name, reply_of(answer))
            if step is not None:
                return step
        return None


def _promised(proposer: Proposer, wanted: Topology, name: str, reply: AcceptorReply) -> Accept | Preempted | None:
    """Counts a promise. Ignores consent to an abandoned recovery that the survivors would now refuse to complete."""
    earlier = unpack(reply.state.value or wanted.packed)
    if earlier.epoch < wanted.epoch or wanted.by_id.keys() - earlier.by_id.keys():
        reply = AcceptorReply(reply.granted, AcceptorState(reply.state.promised))
    return proposer.promised(name, reply)

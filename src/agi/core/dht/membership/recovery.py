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

Rule numbers such as T12 refer to docs/protocol.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection

import structlog

from agi.core.dht.errors import ChangeRefused, ClusterError, DHTError, InvalidRequest, OutcomeUnknown, Unavailable
from agi.core.dht.membership.votes import Voter, reply_of
from agi.core.dht.protocol.cluster.epoch_paxos import Accept, AcceptorReply, Chosen, Preempted, Proposer
from agi.core.dht.protocol.wire.node_messages import EpochAccept, EpochPrepare, EpochReply
from agi.core.dht.ring.topology import GENERATION_EPOCHS, JOINING, Topology, unpack
from agi.core.dht.ring.transition import majority
from agi.core.dht.runtime.tasks import all_of

_log = structlog.get_logger("agi.core.dht.membership.recovery")

SURVIVOR_TIMEOUT_S = 2.0
"""How long the node that runs a disaster recovery waits for each surviving member's reply to a Paxos request."""
PAUSE_S = 0.2
"""The average backoff before a disaster recovery retries a Paxos round that failed or was preempted."""

Take = Callable[[str, AcceptorReply], Accept | Chosen | Preempted | None]


class Recovery(Voter):
    """Decides a new topology after a majority of the voting nodes is permanently lost. It runs Paxos among all
    surviving members, both proposing this node's recovery and voting on those of others."""

    # --- preconditions

    def survivors(self, base: Topology, lost: Collection[str]) -> list[str]:
        """Returns the surviving members, all of which must consent to a disaster recovery. Raises InvalidRequest, or
        ChangeRefused if no recovery is needed or a survivor is unreachable."""
        me = self._node.node_id
        strangers = sorted(set(lost) - base.by_id.keys())
        if strangers or not lost:
            raise InvalidRequest(
                f"there is no node {strangers[0]!r} in the cluster"
                if strangers
                else "at least one node must be listed as lost"
            )
        if me in lost:
            raise InvalidRequest(
                f"cannot declare {me} lost: it is running and received this command; remove it from the list of lost "
                "nodes, or send the command to a surviving node"
            )
        self._refuse_if_voters_reachable(base)
        self._refuse_if_connected(lost)
        # A node that was still joining is dropped and joins again, since no quorum depended on it yet.
        left = [m.node_id for m in base.members if m.state != JOINING and m.node_id not in lost]
        reached = self._reached()
        missing = [name for name in left if name not in reached]
        if missing:
            raise ChangeRefused(
                f"{', '.join(missing)}: neither listed as lost nor reachable from {me}. Start the nodes that can be "
                "started. List those that will never return as lost: data stored only on them is gone"
            )
        return left

    def _reached(self) -> set[str]:
        return {self._node.node_id, *self._node.peers.usable}

    def _refuse_if_voters_reachable(self, base: Topology) -> None:
        there = [name for name in base.voters if name in self._reached()]
        if len(there) >= majority(len(base.voters)):
            raise ChangeRefused(
                f"{self._node.node_id} reaches a majority of the voters ({', '.join(there)}): there is no need to "
                "recover, so remove the dead nodes instead"
            )

    def _refuse_if_connected(self, lost: Collection[str]) -> None:
        alive = sorted(name for name in lost if name in self._node.peers.connected)
        if alive:
            raise ChangeRefused(
                f"cannot declare {', '.join(alive)} lost: still running and connected to {self._node.node_id}"
            )

    # --- consent

    async def vote(self, request: EpochPrepare | EpochAccept) -> EpochReply:
        """Votes on a recovery and stores the vote. The reply carries a newer topology if this node has one. Raises
        ChangeRefused, ClusterError."""
        async with self._turn():
            mine = self._node.known_topology
            if isinstance(request, EpochPrepare):
                base = unpack(request.base)
                if base.origin != mine.origin:
                    raise ClusterError(f"the recovery belongs to a different cluster than {self._node.node_id}")
                if base.order > mine.order:
                    await self._adopt(base)
                    mine = base
                elif base.order < mine.order:
                    return EpochReply(request.id, newer=mine.packed)
                self._refuse_if_voters_reachable(mine)
            else:
                value = unpack(request.value)
                if mine.generation >= request.generation:
                    return EpochReply(request.id, newer=mine.packed)
                if value.order != (mine.generation + 1, mine.epoch + GENERATION_EPOCHS):
                    raise ChangeRefused(
                        f"{self._node.node_id} has since advanced to epoch {mine.epoch}: run the recovery again"
                    )
                self._refuse_if_connected([member.node_id for member in value.lost])
            if request.generation != mine.generation + 1:
                raise ChangeRefused(
                    f"{self._node.node_id} is at a different recovery generation ({mine.generation}): run the recovery "
                    "again"
                )
            held = self.state
            reply = await self._answer(request, request.generation)
            if isinstance(request, EpochAccept) and self.state is not held:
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
        asked = False
        generation = node.known_topology.generation
        while True:
            ballot, base = await self._next_ballot(), node.known_topology
            if base.generation > generation:
                return base  # Another proposer finished first.
            names = self.survivors(base, lost)
            wanted = base.recovered(lost, node.clock.wall_ms())
            proposer = Proposer([frozenset((name,)) for name in names], ballot, wanted.packed)
            step: Accept | Chosen | Preempted | None = None
            error: DHTError = Unavailable("another recovery is in progress")
            try:
                prepare = EpochPrepare(0, wanted.epoch, ballot, base.packed, wanted.generation)
                step = await self._ask(names, prepare, proposer.promised)
                if isinstance(step, Accept):
                    asked = True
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
                raise (OutcomeUnknown if asked else Unavailable)(
                    f"the surviving nodes did not all confirm the recovery (generation {wanted.generation}): {error}"
                )
            await asyncio.sleep(PAUSE_S * (0.5 + node.rng.random()))

    async def _ask(
        self, names: list[str], request: EpochPrepare | EpochAccept, take: Take
    ) -> Accept | Chosen | Preempted | None:
        """Sends a Paxos request to every surviving member, and passes each reply to `take`. Returns the result that
        decides the phase, or None if there is none or a member has a newer topology. Raises if any request fails."""
        answers = await all_of(self._ask_voter(name, request, SURVIVOR_TIMEOUT_S) for name in names)
        errors = [answer for answer in answers if isinstance(answer, DHTError)]
        if errors:
            raise min(errors, key=lambda error: error.retryable)
        for name, answer in zip(names, answers, strict=True):
            assert isinstance(answer, EpochReply)
            if answer.newer:
                await self._adopt(unpack(answer.newer))
                return None
            step = take(name, reply_of(answer))
            if step is not None:
                return step
        return None

"""Durable Paxos voting, shared by epoch agreement (membership/agreement.py) and recovery (membership/recovery.py)."""

from __future__ import annotations

import abc
import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable

from agi.core.dht.errors import DHTError, Unavailable
from agi.core.dht.protocol.cluster.epoch_paxos import Acceptor, AcceptorReply, AcceptorState, Ballot
from agi.core.dht.protocol.hlc import writer_id
from agi.core.dht.protocol.invariants import violated
from agi.core.dht.protocol.wire.node_messages import EpochAccept, EpochPrepare, EpochReply
from agi.core.dht.replica.identity import MetadataItem, Promise
from agi.core.dht.replica.node_state import NodeBase
from agi.core.dht.ring.topology import Topology


class Voter(abc.ABC):
    """Base class for deciding topologies by Paxos: a durable acceptor, and helpers for sending proposals to other
    nodes.

    Args:
        promise: where the acceptor's state is stored.
        adopt: stores a newer topology durably and activates it.
        announce: sends a topology to the other members.

    Attributes:
        number: which decision the acceptor is voting on: a topology's sequence number (epoch), or the sequence number
            of a disaster recovery (generation).
    """

    def __init__(
        self,
        node: NodeBase,
        promise: MetadataItem[Promise],
        adopt: Callable[[Topology], Awaitable[None]],
        announce: Callable[[Topology], None],
    ) -> None:
        self._node = node
        self._promise = promise
        self._adopt = adopt
        self._announce = announce
        self._lock = asyncio.Lock()
        self.number = 0
        self._acceptor = Acceptor()
        self._counter = 0
        self._loaded = False

    @property
    def state(self) -> AcceptorState:
        return self._acceptor.state

    @abc.abstractmethod
    async def vote(self, request: EpochPrepare | EpochAccept) -> EpochReply:
        """Handles a proposer's Paxos Prepare or Accept, and returns this node's vote. The reply carries a newer
        topology if this node has one."""

    @contextlib.asynccontextmanager
    async def _acceptor_lock(self) -> AsyncIterator[None]:
        """Serializes access to the acceptor, and loads its stored state on first use."""
        async with self._lock:
            if not self._loaded:
                promise = await self._promise.load()
                if promise is not None:
                    stored = AcceptorState(Ballot(*promise.promised), Ballot(*promise.accepted), promise.value)
                    self.number = promise.epoch
                    self._acceptor = Acceptor(stored)
                self._loaded = True
            yield

    async def _answer(self, request: EpochPrepare | EpochAccept, number: int) -> EpochReply:
        """Runs the Paxos acceptor on a Prepare or Accept: promises the ballot or accepts the value, unless a higher
        ballot was promised. Stores the new state durably before it returns the reply."""
        if number < self.number:
            # Only one decision's vote is stored, so this would erase a promise that a proposer relies on.
            violated("T1", f"a voter must not return to a decision before {self.number}; got {number}")
        if number > self.number:
            # The previous decision is final, because this node has adopted its outcome.
            self.number = number
            self._acceptor = Acceptor()

        before = self._acceptor.state
        ballot = Ballot(*request.ballot)
        if isinstance(request, EpochPrepare):
            step = self._acceptor.prepare(ballot)
        else:
            step = self._acceptor.accept(ballot, request.value)

        if step.state is not None:
            state = step.state
            try:
                await self._promise.store(Promise(number, state.promised, state.accepted, state.value))
            except BaseException:  # No reply has revealed the new state yet, so it is safe to revert.
                self._acceptor.state = before
                raise

        current = step.reply.state
        return EpochReply(request.id, step.reply.granted, current.promised, current.accepted, current.value)

    # --- ballots of this node's own proposals

    async def _next_ballot(self) -> Ballot:
        """Returns a new ballot. It includes the node and its boot counter, so no ballot is ever reused."""
        async with self._acceptor_lock():
            self._counter = max(self._counter, self.state.promised.counter) + 1
            return Ballot(self._counter, writer_id(self._node.node_id, self._node.identity.boot))

    def _exceed(self, ballot: Ballot) -> None:
        """Ensures that this node's next Paxos ballot is higher than `ballot`, which preempted its last proposal."""
        self._counter = max(self._counter, ballot.counter)

    async def _ask_voter(
        self, name: str, request: EpochPrepare | EpochAccept, timeout_s: float
    ) -> EpochReply | DHTError:
        """Sends a request to one voter, possibly this node, and returns its reply or the error."""
        try:
            async with asyncio.timeout(timeout_s):
                if name == self._node.node_id:
                    return await self.vote(request)
                # `call` encodes the request before it waits, so all voters can share one.
                reply = await self._node.calls.call(name, request)
                assert isinstance(reply, EpochReply)
                return reply
        except DHTError as error:
            return error
        except TimeoutError:
            return Unavailable(f"{name} did not answer within {timeout_s:g} s")


def reply_of(answer: EpochReply) -> AcceptorReply:
    """Converts a voter's Paxos reply from its wire message to the form that the `Proposer` state machine expects."""
    return AcceptorReply(
        answer.granted, AcceptorState(Ballot(*answer.promised), Ballot(*answer.accepted), answer.value)
    )

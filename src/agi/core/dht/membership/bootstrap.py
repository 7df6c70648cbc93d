"""Forms a new cluster or joins an existing one: polls all known peer addresses until this node has a topology.

This module does the I/O for the state machine in protocol/cluster/bootstrap.py.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Collection

import structlog

from agi.core.dht.errors import (
    ClonedNode,
    ClusterError,
    ConnectFailed,
    DHTError,
    HelloRefused,
    LinkClosed,
    StorageError,
    UnknownDisk,
    named,
)
from agi.core.dht.protocol.cluster.bootstrap import Bootstrap, NotYet, StoreTopology, StoreVote
from agi.core.dht.protocol.wire.messages import Hello
from agi.core.dht.replica.node_state import NodeBase
from agi.core.dht.ring.topology import Member, Topology, unpack
from agi.core.dht.runtime.backoff import Backoff
from agi.core.dht.transport.base import Transport
from agi.core.dht.transport.handshake import NullLinkHandler
from agi.core.dht.transport.peers import STARTUP_GRACE_S

_log = structlog.get_logger("agi.core.dht.membership.bootstrap")

ASK_INTERVAL_S = 0.1
ASK_INTERVAL_MAX_S = 1.0
LOG_INTERVAL_S = 10.0
"""While a node waits for its cluster to form, it logs the reason whenever that changes, and again at this interval."""
POD_ADVICE = (
    "; pods find each other while none is ready only with podManagementPolicy: Parallel and publishNotReadyAddresses: "
    "true (agi-dht docs deploy/kubernetes.yaml)"
)


async def create_bootstrap(node: NodeBase, vote: Topology | None) -> Bootstrap:
    """Builds the state machine with which this node forms or joins a cluster, from its configuration and its data
    directory. `vote` is the first topology that the node voted for before a restart, if any."""
    config = node.config
    cluster = node.config.cluster
    if cluster.force_start_without:
        _log.critical("forced_start", without=cluster.force_start_without)
    me = Member(
        node_id=node.node_id,
        disk_id=node.identity.disk_id,
        address=node.address,
        weight=config.node.weight,
        rack=config.node.rack,
        zone=config.node.zone,
    )

    def first(members: list[Member]) -> Topology:
        ring = config.ring
        return Topology.first(cluster.name, config.replication.factor, ring.virtual_nodes, ring.hash_algorithm, members)

    restored = await node.ledger.restored.load()
    if await node.ledger.restored_snapshot_name():
        # It is the copy of a cluster of one. Version 0.8.0 may have let it vote for a larger cluster.
        restored = first([me])
        vote = None
    return Bootstrap(
        me=me,
        addresses=cluster.bootstrap_nodes,
        without=cluster.force_start_without,
        first=first,
        vote=vote,
        replaces=cluster.replaces,
        expected=cluster.expected_nodes,
        restored=restored,
    )


class Bootstrapper:
    """Runs the bootstrap protocol until the node has a topology.

    Attributes:
        reason: why the node is still waiting.
        missing: the configured addresses that have not responded yet.
    """

    def __init__(
        self,
        node: NodeBase,
        core: Bootstrap,
        transport: Transport,
        check: Callable[[Hello], None],
    ) -> None:
        self.core = core
        self.reason = "starting"
        self.missing: tuple[str, ...] = ()
        self._node = node
        self._transport = transport
        self._greeter = node.peers.greeter
        self._check = check
        self._logged_at = float("-inf")
        self._loop = asyncio.get_running_loop()
        self._began = self._loop.time()
        self._admitted: Topology | None = None
        self._restoring = ""
        """The unfinished restore of the member whose topology this node adopts, if any."""
        self._polling: asyncio.Timeout | None = None
        self._found: Topology | None = None
        """The newest topology of the running cluster that this node is joining."""
        self._voters: set[str] = set()
        """The voters' addresses at which a member of that cluster has replied."""

    def on_hello(self, hello: Hello) -> None:
        """Ends the polling if a member that connects to this joining node has admitted it. Until this node knows, it
        serves no requests as a replica (T14)."""
        if self._admitted is not None or not self.core.joining or not hello.topology:
            return
        topology = unpack(hello.topology)
        mine = topology.by_id.get(self._node.node_id)
        if mine is not None and mine.disk_id == self._node.identity.disk_id:
            self._admitted = topology
            self._restoring = hello.restoring
            if self._polling is not None:
                self._polling.reschedule(self._loop.time())

    async def _unless_admitted(self, step: Awaitable[Topology | None]) -> Topology | None:
        """Awaits a step of the polling, which `on_hello` may cut short."""
        try:
            async with asyncio.timeout(None) as self._polling:
                return await step
        except TimeoutError:
            if self._admitted is None:
                raise
            return self._admitted
        finally:
            self._polling = None

    async def run(self) -> Topology:
        """Polls the peers until this node has formed or joined a cluster, then stores and returns the cluster's
        topology. There is no deadline: cancel the call to give up."""
        backoff = Backoff(ASK_INTERVAL_S, ASK_INTERVAL_MAX_S, self._node.rng, factor=1.2)
        while True:
            try:
                topology = self._admitted or await self._unless_admitted(self._round()) or self._admitted
                if topology is not None:
                    await self._store_restore_state()
                    addresses = [*self.core.addresses, *(member.address for member in topology.members)]
                    await self._node.ledger.store_topology(topology, sorted(set(addresses)))
                    return topology
            except StorageError as error:  # Peers only ever see stored results, so the next round can retry.
                self._say(named(error))
            await self._unless_admitted(asyncio.sleep(backoff.next_s()))

    async def _store_restore_state(self) -> None:
        """Stores whether the cluster is in the middle of a restore, so that this node does not serve half-restored data
        (B7).

        This must be stored before the topology, because a node that has stored a topology restarts as a member.
        """
        state = self._node.ledger.restore_state
        _, finished = await state.load() or ("", True)
        if self._restoring:
            await state.store((self._restoring, False))
        # The stored state is left over from an aborted join.
        elif not finished and await self._node.ledger.restored.load() is None:
            await state.forget()

    async def _round(self) -> Topology | None:
        await asyncio.gather(*(self._look_up(entry) for entry in self.core.addresses))
        addresses = list(dict.fromkeys(place for entry in self.core.addresses for place in self.core.places(entry)))
        members = {*filter(self.core.may_join_at, addresses)}
        asking = asyncio.gather(*(self._ask(address, address in members) for address in addresses))
        answers, _ = await asyncio.gather(asking, self._ask_voters(addresses))

        unfit = list[ClusterError]()
        refusal = ""
        for address, answer in zip(addresses, answers, strict=True):
            if isinstance(answer, Hello):
                try:
                    adopted = self.core.answered(address, answer)
                except ClusterError as error:  # Keep going: the other replies may reveal a second cluster.
                    unfit.append(error)
                    if self.core.may_join_at(address) and answer.topology:
                        found = unpack(answer.topology)
                        if self._found is None or found.origin != self._found.origin or found.order > self._found.order:
                            self._found = found
                    continue
                if adopted is not None:
                    self._restoring = answer.restoring
                    return adopted.topology
            else:
                silent = isinstance(answer, ConnectFailed | LinkClosed)
                self.core.unreachable(address, named(answer), silent=silent)
                if address in members and not silent:
                    refusal = f"{address} refuses to admit this node: {named(answer)}"

        try:
            if unfit:
                self.missing = ()
                raise min(unfit, key=lambda error: isinstance(error, HelloRefused))

            effect = self.core.step()
            self.missing = effect.missing if isinstance(effect, NotYet) else ()
            if isinstance(effect, StoreVote):
                await self._node.ledger.vote.store(effect.topology)
                self.core.voted(effect.topology)
                self._say(f"voted for the first topology over {len(effect.topology.members)} nodes", planned=True)
                effect = self.core.step()
            if isinstance(effect, StoreTopology):
                return effect.topology

            refusals = [answer for answer in answers if isinstance(answer, UnknownDisk | ClonedNode)]
            # If the peers refuse this node, that matters more than any other reason for waiting.
            if refusals and not self.core.joining:
                self.missing = ()
                self._say(named(min(refusals, key=lambda error: error.code)), refused=True)
            elif not isinstance(effect, StoreVote):
                in_a_pod = effect.incomplete and "KUBERNETES_SERVICE_HOST" in os.environ
                early = not effect.refused and self._loop.time() - self._began < STARTUP_GRACE_S
                advice = POD_ADVICE * in_a_pod
                absent = sum(self._may_be_starting(answer) for answer in answers)
                are_starting = absent > 0 and absent == len(self.missing)
                summary = f"waiting for {', '.join(self.missing)} to start{advice}" if are_starting else ""
                self._say(effect.reason + advice, planned=early, refused=effect.refused, summary=summary)
        except HelloRefused as error:  # Expected while the node is asking to join a running cluster.
            # Members may refuse in turns, so that one of them always seems about to agree.
            self._say(refusal or error.message, planned=not refusal)
        except ClusterError as error:
            self._say(named(error))
        return None

    def _may_be_starting(self, answer: Hello | DHTError) -> bool:
        """Whether a peer failed as a starting node does: it first refuses connections, and then accepts and closes
        them until it has loaded its state."""
        if type(answer) is LinkClosed:
            return self._transport.identity is None  # A close after a TLS handshake may be a refusal of this identity.
        return type(answer) is ConnectFailed

    async def _look_up(self, entry: str) -> None:
        try:
            self.core.found(entry, await self._transport.resolve(entry))
        except DHTError as error:
            self.core.found(entry, (), named(error))

    async def _ask_voters(self, asked: Collection[str]) -> None:
        """Asks the voters too, so that nodes with different peer lists get into the same batch (T8)."""
        found = self._found
        if found is None or not self.core.joining:
            return
        addresses = sorted({found.by_id[name].address for name in found.voters} - {*asked, self._node.address})
        answers = await asyncio.gather(*(self._ask(address, address in self._voters) for address in addresses))
        for address, answer in zip(addresses, answers, strict=True):
            if isinstance(answer, Hello) and answer.topology and unpack(answer.topology).origin == found.origin:
                self._voters.add(address)
            else:
                self._voters.discard(address)

    async def _ask(self, address: str, join: bool) -> Hello | DHTError:
        try:
            link, hello = await self._greeter.greet(address, NullLinkHandler(), may_join=join)
        except DHTError as error:
            return error
        link.close()
        try:
            self._check(hello)
        except DHTError as error:
            return error
        return hello

    def _say(self, reason: str, *, planned: bool = False, refused: bool = False, summary: str = "") -> None:
        """Records why the node is waiting. While that is `planned`, a `summary` is logged instead of the reason."""
        now = self._loop.time()
        if reason != self.reason or now - self._logged_at > LOG_INTERVAL_S:
            self.reason = reason
            self._logged_at = now
            if planned:
                _log.info("bootstrap_waiting", reason=summary or reason)
            elif refused:
                _log.error("bootstrap_waiting", reason=reason)
            else:
                _log.warning("bootstrap_waiting", reason=reason)

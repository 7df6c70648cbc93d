"""The `DHTClient` methods that inspect the cluster and start anti-entropy repair."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from agi.core.dht.client.api.admin.repair import run_repairs
from agi.core.dht.client.api.base import CallGroup
from agi.core.dht.client.cluster.view import ring_of
from agi.core.dht.client.config import DHTConfig, config_of
from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.client.core.node_requests import decode_reply
from agi.core.dht.client.core.topology import QUERY_TIMEOUT_S
from agi.core.dht.errors import DHTError, NotReady
from agi.core.dht.protocol.wire.messages import Query
from agi.core.dht.ring import HashRing
from agi.core.dht.ring.consistent import match_ring
from agi.core.dht.types import encode_key

if TYPE_CHECKING:
    from agi.core.dht.results import (
        ClusterTopology,
        KeyLocation,
        NodeStatistics,
        NodeStatus,
        PastEpoch,
        RepairReport,
        SpanRecord,
    )


class InspectionCalls(CallGroup):
    """The inspection and repair methods of `DHTClient`."""

    _config: DHTConfig | None
    _ring: HashRing | None
    """The ring that the application passed to the constructor, if any."""
    _rings: tuple[int, HashRing] = -1, HashRing()
    """The most recently built ring, and its epoch."""

    @property
    def config(self) -> DHTConfig:
        """The `DHTConfig` passed to the constructor, or else the cluster's settings."""
        if self._config is None and self._core.session is not None:
            return config_of(self._core.session.cluster.topology)
        return self._config or DHTConfig()

    @property
    def ring(self) -> HashRing:
        """The cluster's hash ring as last seen by this client. `ring.get_nodes(key)` returns a key's replicas.

        The ring is empty until the client is connected. Modifying it has no effect on the cluster.
        """
        if self._core.session is None:
            return self._ring or HashRing()
        view = self._core.session.cluster
        epoch, ring = self._rings
        if epoch != view.epoch:
            # Unless the application supplied the ring, build a new one: another thread may be reading the old one.
            ring = self._ring or HashRing()
            match_ring(ring, view.ring or ring_of(view.topology, None))
            self._rings = view.epoch, ring
        return ring

    async def stats(self) -> dict[str, NodeStatistics]:
        """Returns every node's counters by node id. A node that does not respond has `{"error": ...}`."""
        return {name: _or_error(answer) for name, answer in await _query_all(self._core, "stats")}

    async def status(self) -> dict[str, NodeStatus]:
        """Returns every node's status by node id. A node that does not respond has `{"error": ...}`."""
        return await fetch_status(self._core)

    async def spans(self, trace_id: str, *, silent: dict[str, str] | None = None) -> list[SpanRecord]:
        """Returns the spans that the nodes recorded for a trace, ordered by start time on the nodes' clocks.

        Each node keeps its most recent 1,000 spans.

        Args:
            trace_id: the W3C trace id, as 32 hexadecimal digits.
            silent: a dict that receives the id of each node that did not respond, with the reason.
        """
        answers = await _query_all(self._core, "spans", trace_id.encode())
        for name, answer in answers:
            if silent is not None and isinstance(answer, DHTError):
                silent[name] = str(answer)
        found: list[SpanRecord] = [span for _, answer in answers if isinstance(answer, list) for span in answer]
        return sorted(found, key=lambda span: span["began_us"])

    async def topology(self) -> ClusterTopology:
        """Returns the cluster's current epoch, settings and members, as reported by one node."""
        return await fetch_topology(self._core)

    async def history(self) -> list[PastEpoch]:
        """Returns the past topology epochs that one node retains, oldest first.

        Each has the fields generation, epoch, digest, note, decided_ms and voters.
        """
        past: list[PastEpoch] = await _query_any(self._core, "history")
        return past

    async def locate(self, key: str) -> KeyLocation:
        """Returns a key's token and replicas, and what each replica stores for it."""
        located: KeyLocation = await _query_any(self._core, "locate", encode_key(key))
        return located

    async def repair(
        self,
        node_id: str | None = None,
        tokens: tuple[int, int] | None = None,
        on_progress: Callable[[str, dict[str, Any]], object] | None = None,
        *,
        lose_data: bool = False,
    ) -> dict[str, RepairReport]:
        """Runs anti-entropy repair now, on every node or only on `node_id`, and returns when it has finished.

        The result maps each node id to the counts of what was compared, sent and received, or to `{"error": ...}` if
        the node did not respond. Its `failed` field lists, by peer, what could not be repaired.

        Args:
            tokens: the first and last token of the range to repair. None repairs the whole ring.
            on_progress: called periodically with (node id, progress so far).
            lose_data: instead of comparing replicas, verify each node's data and give up the damaged records that it
                cannot restore. `given_up` counts them. Of the first 5,000 keys, `replaced` lists those that got a
                possibly older copy, and `dropped` those that had no copy.
        """
        names = sorted(self._core.live().cluster.nodes) if node_id is None else [node_id]
        return await run_repairs(self._core.live(), names, tokens, on_progress, lose_data)


async def fetch_status(core: ClientCore) -> dict[str, NodeStatus]:
    """Returns every node's status by node id, or `{"error": ...}` for a node that does not respond."""
    return {name: _or_error(answer) for name, answer in await _query_all(core, "status")}


async def fetch_topology(core: ClientCore) -> ClusterTopology:
    """Returns the topology as reported by any one node."""
    answer = await _query_any(core, "topology")
    session = core.live()
    # Adopt a newer topology now, so that the caller's next call knows the members that it lists.
    if answer["epoch"] > session.cluster.epoch:
        session.topology.adopt(copy.deepcopy(answer))
    topology: ClusterTopology = answer
    return topology


async def _query_all(core: ClientCore, what: str, key: bytes = b"") -> list[tuple[str, Any]]:
    """Queries every node. Returns (node id, response or error) pairs."""
    session = core.live()
    names = sorted(session.cluster.nodes)
    answers = await asyncio.gather(*(session.query(name, what, key) for name in names), return_exceptions=True)
    return list(zip(names, answers, strict=True))


async def _query_any(core: ClientCore, what: str, key: bytes = b"") -> Any:
    """Queries any one node, trying the others if it is not ready, for example because it is joining."""
    session = core.live()
    nodes = session.cluster.coordinators()
    while True:
        node, reply = await session.ask_any(nodes, Query(0, what, 0, key), QUERY_TIMEOUT_S)
        try:
            return decode_reply(reply)
        except NotReady:
            nodes.remove(node)
            if not nodes:
                raise


def _or_error(answer: Any) -> Any:
    if isinstance(answer, DHTError):
        return {"error": str(answer)}
    if isinstance(answer, BaseException):
        raise answer
    return answer

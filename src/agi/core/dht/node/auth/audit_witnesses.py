"""Exchanges the hash of each audit log's latest line (its chain head) with other nodes, which record it as witnesses.

An attacker who controls a node can rewrite its log from any line onwards, but the witnesses still have the original
heads.
"""

from __future__ import annotations

import asyncio

import structlog

from agi.core.dht.errors import DHTError, InvalidRequest, StorageError, to_wire
from agi.core.dht.node.auth.audit import Auditor
from agi.core.dht.observability.audit_heads import SignedHead, pack_head, sign, unpack_head
from agi.core.dht.protocol.wire.messages import Query, WireError
from agi.core.dht.replica.node_state import NodeBase
from agi.core.dht.security.identity import Identity
from agi.core.dht.transport.sessions import PeerSession

_log = structlog.get_logger("agi.core.dht.node.auth.audit_witnesses")

HEAD = "audit_head"
"""The name of the query that sends the audit log's latest hash to another node for safekeeping. A node without an audit
log refuses it."""
HEADS_S = 60.0
"""How often a node sends the latest hash of its audit log to other nodes, if the log has grown."""
WITNESSES = 3
"""How many other nodes keep a copy of each audit log hash that a node sends out."""
TIMEOUT_S = 2.0


class AuditWitnesses:
    """Sends the latest hash of this node's audit log (its chain head) to other nodes for safekeeping, and records
    theirs.

    Args:
        identity: signs the heads. Without one they are unsigned.
    """

    def __init__(self, node: NodeBase, auditor: Auditor, identity: Identity | None = None) -> None:
        self._node = node
        self._auditor = auditor
        self._identity = identity

    async def publish_loop(self) -> None:
        """Periodically sends the audit log's latest hash to the nodes that keep a copy of it, until cancelled."""
        signed = 0
        certificate = 0
        unwitnessed: SignedHead | None = None
        while True:
            await asyncio.sleep(HEADS_S)
            synced = self._auditor.log.synced.number
            current = 0 if self._identity is None else self._identity.changes
            # A signature stops counting when its CA is dropped, so a new certificate signs again.
            if synced and (min(synced, self._auditor.last_event) > signed or current != certificate):
                try:
                    unwitnessed = self.signed_head()
                    signed = synced
                    certificate = current
                except StorageError as error:  # The disk is full, so the log cannot grow until space is freed.
                    _log.warning("audit_head_not_written", error=str(error))
            if unwitnessed is not None and await self.tell(unwitnessed):
                unwitnessed = None

    def signed_head(self) -> SignedHead:
        """Returns the audit log's chain head: the hash of its latest synced line. If the node has a certificate, the
        head is also signed and logged. Raises StorageError."""
        log = self._auditor.log
        head = SignedHead(self._node.node_id, log.name, *log.synced)
        if self._identity is not None:
            head = sign(head, self._identity.parts)
            self._auditor.keep_head(head, self._node.node_id)
        return head

    async def tell(self, head: SignedHead) -> int:
        """Sends a chain head to the nodes that keep a copy of it, and returns how many recorded it."""
        packed = pack_head(head)
        kept = 0
        others = list(self._node.peers.usable)
        self._node.rng.shuffle(others)
        for name in others:
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    await self._node.calls.call(name, Query(0, HEAD, int(TIMEOUT_S * 1000), packed))
            except (DHTError, TimeoutError) as error:
                _log.debug("audit_head_not_kept", by=name, error=str(error))
                continue
            kept += 1
            if kept == WITNESSES:
                break
        return kept

    def take(self, session: PeerSession, packed: bytes) -> WireError | None:
        """Records the latest hash of another node's audit log in this node's log. Returns the error if it is refused,
        otherwise None."""
        try:
            if session.kind != "node":
                raise InvalidRequest("only nodes may send audit log heads")
            head = unpack_head(packed)
            if head.node != session.name:
                raise InvalidRequest(f"{session.name} may only send its own audit log head; got that of {head.node}")
            self._auditor.keep_head(head, session.name)
        except DHTError as error:
            return to_wire(error)
        return None

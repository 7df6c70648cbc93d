"""Decides what a node writes to its audit log, and refuses requests that cannot be logged.

The entry is written before the node acts on a message. So no client gets a reply to an unlogged request, and a full
disk refuses a write before it is stored. Node-to-node messages are not logged, because each results from a client
request to some node.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import structlog

from agi.core.dht.errors import StorageError, to_wire
from agi.core.dht.observability.audit import AuditLog
from agi.core.dht.observability.audit_heads import SignedHead
from agi.core.dht.protocol.catalog import ACCESS, ALL, ROWS, WRITES, keys_deleted_by, refuse
from agi.core.dht.protocol.wire.messages import Update
from agi.core.dht.runtime.clock import Clock
from agi.core.dht.runtime.tasks import in_thread
from agi.core.dht.transport.base import Link
from agi.core.dht.transport.refusals import RETRY_S, Refusals
from agi.core.dht.transport.sessions import PeerSession

_log = structlog.get_logger("agi.core.dht.node.auth.audit")

SYNC_S = 1.0
"""How often the audit log is synced to disk. A power loss can lose the entries of one interval."""
LEVELS = {"access": ACCESS, "writes": WRITES, "all": ALL}
_LINES = {row.kind: row.audit for row in ROWS if row.audit is not None}


def keys_as_text(keys: Sequence[bytes]) -> list[str]:
    """Decodes keys as text. One joined decode is several times faster than one per key."""
    texts = b"\n".join(keys).decode("utf-8", "backslashreplace").split("\n")
    return texts if len(texts) == len(keys) else [key.decode("utf-8", "backslashreplace") for key in keys]


class Auditor:
    """Writes one node's logins, refused connections and client requests to its audit log.

    Args:
        log: the audit log, not yet opened.
        level: how much to log: "access", "writes" or "all".

    Attributes:
        level: the same setting as a number: ACCESS, WRITES or ALL.
        last_event: the number of the last log entry, apart from those that only record the hash of an audit log.
        connections: counts and logs the connections that the node refuses.
        refusals: counts the requests that were refused because they could not be logged.
    """

    def __init__(self, log: AuditLog, level: str, clock: Clock) -> None:
        self.log = log
        self.level = LEVELS[level]
        self._last_head = self._event_before = 0
        self._events = {kind: describe for kind, (least, describe) in _LINES.items() if least <= self.level}
        self._clock = clock
        self._denials: defaultdict[str, Refusals] = defaultdict(partial(Refusals, clock))
        """A rate limit per user, so that one user's denials hide no other's."""
        self.connections = Refusals(clock, self.refused)
        self.refusals = Refusals(clock)
        self._troubles = Refusals(clock)

    def start(self, node_id: str) -> None:
        """Opens the log. Raises StorageError or a subclass."""
        self.log.open(node_id)
        self.log.write("start")

    async def keep(self) -> None:
        """Periodically syncs and rotates the log.

        Raises StorageError if a sync fails. That stops the node, because the state of the disk is then unknown.
        """
        while True:
            await asyncio.sleep(SYNC_S)
            self.log.check_free_space()
            self._count_suppressed(self._clock.monotonic())
            head = self.log.head
            if head != self.log.synced:
                await in_thread(partial(self.log.sync, head))
            try:
                self.log.turn()
            except StorageError as error:
                self._troubles.add("audit_log_not_turned", str(error))

    def stop(self) -> None:
        """Closes the log, if it is open."""
        if not self.log.is_open:
            return
        self._count_suppressed(self._clock.monotonic() + RETRY_S)
        try:
            self.log.write("stop")
            self.log.close()
        except StorageError as error:
            _log.warning("audit_log_ends_early", error=str(error))

    def _count_suppressed(self, now: float) -> None:
        for refusals in (self.connections, *self._denials.values()):
            refusals.flush(now)

    @property
    def trouble(self) -> str:
        """Why client requests cannot be logged and are being refused, or an empty string."""
        return self.log.trouble

    @property
    def last_event(self) -> int:
        last = self.log.head.number
        return self._event_before if last == self._last_head else last

    def keep_head(self, head: SignedHead, of: str) -> None:
        """Records another node's signed chain head (the number and hash of its latest audit line) in this audit log, as
        evidence against later tampering. Raises StorageError."""
        self._event_before = self.last_event
        self.log.write(
            "head",
            f"node {of}",
            node=head.node,
            log=head.log,
            line=head.number,
            head=head.chain,
            signature=head.signature,
            certificate=head.certificate,
        )
        self._last_head = self.log.head.number

    # --- client activity

    def admits(self, session: PeerSession, link: Link, message: Any) -> bool:
        """Logs a client's message if the audit level requires it.

        If logging fails, sends the client an error and returns False. The message must then not take effect.
        """
        describe = self._events.get(message.__class__)
        if describe is None or session.kind != "client":
            return True
        level, what, keys, trace = describe(message)
        if level > self.level:
            return True
        trace = trace or f"{session.name}:{message.id}"
        try:
            self.write(what, session.author, link.peer, keys_as_text(keys), trace)
            if type(message) is Update and what != "delete":
                deleted = keys_deleted_by(message)
                if deleted:
                    self.write("delete", session.author, link.peer, keys_as_text(deleted), trace)
        except StorageError as error:
            link.send(refuse(message, to_wire(error)))
            return False
        return True

    def write(self, what: str, who: str, peer: str, keys: list[str], trace: str) -> None:
        """Logs a client request. Raises StorageError on failure, in which case the request must not be executed."""
        try:
            self.log.write(what, who, peer, keys, trace)
        except StorageError as error:
            self.refusals.add("not_audited", str(error), peer=peer)
            raise

    def greeted(self, name: str, peer: str) -> None:
        """Logs a new client connection.

        The client is admitted even if logging fails, so that an operator can investigate and free space. Its requests
        are still audited individually.
        """
        self._note("login", name, peer)

    def refused(self, reason: str, more: int, who: Mapping[str, str]) -> None:
        """Logs a refused connection. `more` counts similar refusals that were suppressed to keep a flood out of the
        log."""
        self._note("refused", who.get("name", ""), who.get("peer", ""), error=reason, more=more)

    def denied(self, who: str, peer: str, message: Any) -> None:
        """Logs a denied request, rate-limited per user, operation and key."""
        _, describe = _LINES.get(type(message), (ACCESS, None))
        _, what, keys, trace = describe(message) if describe is not None else (ACCESS, type(message).__name__, (), "")

        def write(more: int) -> None:
            self._note(what, who, peer, keys_as_text(keys), trace, error="AccessDenied", more=more)

        more = self._denials[who].left_out(f"{what} {keys[:1]!r}", self._clock.monotonic(), write)
        if more is not None:
            write(more)

    def _note(self, *event: Any, **fields: Any) -> None:
        """Writes an audit entry and only warns if that fails. It is for events that cannot be refused, such as a
        login."""
        try:
            self.log.write(*event, **fields)
        except StorageError as error:
            self._troubles.add("not_audited", str(error))

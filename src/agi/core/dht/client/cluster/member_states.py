"""The health of the members as the cluster last reported it, and the callbacks for its changes."""

from __future__ import annotations

import logging
from asyncio import CancelledError
from collections.abc import Callable, Sequence
from typing import Any

from agi.core.dht.types import MemberStatus

_log = logging.getLogger("agi.core.dht.client")

StatusCallback = Callable[[str, MemberStatus], object]


class MemberStates:
    """Each member's status, according to the last node queried. A member is alive until a node reports otherwise."""

    def __init__(self) -> None:
        self._known: dict[str, MemberStatus] = {}
        self._callbacks: list[StatusCallback] = []
        self.client: object = None
        """Keeps the client alive once it has a callback, because the application may have no other reference to it."""

    def on_status(self, callback: StatusCallback) -> None:
        self._callbacks.append(callback)

    def learn(self, members: Sequence[dict[str, Any]]) -> None:
        """Updates the statuses from a topology reply (node/handlers/queries.py), and reports any changes."""
        before = self._known
        self._known = {}
        for member in members:
            name = member["node_id"]
            status = MemberStatus.__members__.get(member["status"])
            if status is None:
                continue  # A newer node may send a state that this client does not know.
            self._known[name] = status
            if status is not before.get(name, MemberStatus.ALIVE):
                self._notify(name, status)

    def _notify(self, name: str, status: MemberStatus) -> None:
        for callback in self._callbacks:
            try:
                callback(name, status)
            except (Exception, CancelledError):  # noqa: BLE001  # A callback must not stop the client.
                _log.exception("a callback for the state of %s failed", name)

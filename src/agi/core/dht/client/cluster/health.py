"""What a client thinks of one node, as a state machine. client/cluster/liveness.py decides when a node has fallen
silent, and is not merely busy.
"""

from __future__ import annotations

import enum


class Health(enum.Enum):
    SERVING = "nothing is known against it"
    SILENT = "it owes replies, and has stopped responding"
    ISOLATED = "it reaches none of its peers, so it can answer only as a replica"
    UNREADY = "it is leaving, or is not serving yet"
    DEAD = "the client has no link to it, and the other nodes have declared it dead"


SERVING, SILENT, ISOLATED, UNREADY, DEAD = Health

PREFERENCE = {SERVING: 0, ISOLATED: 1, UNREADY: 1, DEAD: 1, SILENT: 2}
"""Calls go to the linked nodes with the lowest number. An isolated node can still serve what needs only one replica,
so it is better than a silent one."""


class HealthEvent(enum.Enum):
    """Each value is the next state, followed by the states in which the event counts."""

    FELL_SILENT = SILENT, SERVING, ISOLATED, UNREADY
    HEARD = SERVING, SILENT
    LOST_PEERS = ISOLATED, SERVING, SILENT
    REJOINED = SERVING, ISOLATED
    NOT_READY = UNREADY, SERVING, ISOLATED, DEAD
    LISTED_AS_SERVING = SERVING, UNREADY, DEAD
    LISTED_AS_DEAD = DEAD, SERVING, UNREADY
    LINKS_CHANGED = SERVING, SILENT, ISOLATED, DEAD

    def after(self, health: Health) -> Health:
        following: Health = self.value[0]
        return following if health in self.value[1:] else health

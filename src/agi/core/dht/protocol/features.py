"""Features that may be used only once all nodes are upgraded, and the check for that.

To add one, raise REVISION (types.py) unless that has happened since the last release, and define a `Feature` with it.
A client then calls `require` (client/api/features.py), and a node `Feature.check` with its `cluster_revision`.
"""

from __future__ import annotations

from typing import NamedTuple

from agi.core.dht.errors import OlderNode


class Feature(NamedTuple):
    """A feature's name in the plural, the revision that it needs, and the first version with that revision."""

    name: str
    revision: int
    version: str

    def check(self, cluster_revision: int) -> None:
        """Raises OlderNode unless the oldest node has this feature."""
        if cluster_revision < self.revision:
            raise self.error()

    def error(self) -> OlderNode:
        return OlderNode(
            f"{self.name} need version {self.version} or later on every node: upgrade the older ones, which "
            "`agi-dht top` shows"
        )


STREAMS = Feature("streams", 2, "0.19.0")
RUNS = Feature("the steps of runs", 2, "0.19.0")
RATE_LIMITS = Feature("rate limits", 2, "0.19.0")
GROUPS = Feature("groups of jobs", 2, "0.19.0")

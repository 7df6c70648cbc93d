"""The nodes' time, as a client estimates it from their replies. The client's own clock may be wrong.

A node has two times. Its versions never go back, so they stay ahead after its clock was ahead. The time by which it
expires records follows the corrected clock (V4).
"""

from __future__ import annotations

from agi.core.dht.client.cluster.view import ClusterView
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.runtime.clock import Clock


class ClusterTime:
    """The client's estimates of the nodes' clocks. Each is in milliseconds since the Unix epoch, and is 0 if no node is
    connected."""

    def __init__(self, cluster: ClusterView, clock: Clock) -> None:
        self._cluster = cluster
        self._clock = clock

    def expiry_ms(self) -> int:
        """Returns the cluster's current time, for comparison with an entry's `expires_ms`."""
        now = self._clock.boottime()
        return max((node.wall_ms_at(now) for node in self._cluster.up), default=0)

    def expiry_bound_ms(self) -> int:
        """Returns a time that no node's clock has passed. A value that expires later is still live."""
        now = self._clock.boottime()
        return int(1000 * max((node.wall.bounds(now)[1] for node in self._cluster.up), default=0))

    def latest_expiry_ms(self) -> int:
        """Returns the later of `expiry_bound_ms` and this machine's time. It is for TTL renewals, which may safely be
        early."""
        return max(self.expiry_bound_ms(), self._clock.wall_ms())

    def version_ms(self) -> int:
        """Returns the cluster's current time, for comparison with a version or with an entry's `updated_ms`."""
        now = self._clock.monotonic()
        return physical_ms(max((node.version_at(now) for node in self._cluster.up), default=0))

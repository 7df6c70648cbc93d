"""How long a lock's record has been unchanged, which lets a process that tries only once replace a dead holder (L2).

A coordinator that proposes the record of a held lock adds an *observation* to the register: the version, and the time
by its own `Clock.boottime`. No node knows a version before the holder has begun to count its lease, so the lease has
run for at least as long as the observation is old. Only the node that made an observation evaluates it, and only by the
same clock, which outlives the process but not a reboot. Wall clocks play no part.
"""

from __future__ import annotations

import math

import xxhash
from msgspec.structs import replace

from agi.core.dht.protocol.registers.consensus import State
from agi.core.dht.protocol.registers.locks import LockObservation, holder_of
from agi.core.dht.replica.identity import NodeIdentity
from agi.core.dht.runtime.clock import Clock, origin_of

OBSERVATIONS_MAX = 4
"""A register keeps the observations of this many clocks, so that coordinators which take turns do not reset each
other."""


def clock_id(clock: Clock, identity: NodeIdentity) -> int:
    """Returns an id for this node's `boottime` clock. If the clock's origin is unknown, each process gets a new id."""
    origin = origin_of(clock) or identity.run_id
    return xxhash.xxh3_64_intdigest(f"{identity.node_id} {identity.disk_id} {origin}".encode(errors="replace"))


class LockAges:
    """Measures how long this node has known a lock's version, from the timestamps (`LockObservation`) in the lock's
    state. `name` is the id of this node's clock."""

    def __init__(self, clock: Clock, name: int) -> None:
        self._clock = clock
        self._name = name

    def age_ms(self, state: State) -> int | None:
        """Returns for how long this node has known the state's version, or None if it has no observation of it."""
        for each in state.lock_observations:
            if each.clock == self._name and each.version == state.version:
                age_ms = math.ceil(self._clock.boottime() * 1000) - each.at_ms
                # Some systems cannot tell one boot from the next. The age is then too low, or negative.
                return max(0, age_ms - 1) if age_ms >= 0 else None
        return None

    def with_observation(self, state: State) -> State:
        """Returns a held lock's state with the time at which this node first saw its version. A free one is
        unchanged."""
        if self.age_ms(state) is not None or not holder_of(state.value):
            return state
        others = [
            each for each in state.lock_observations if each.clock != self._name and each.version == state.version
        ]
        own = LockObservation(self._name, state.version, math.ceil(self._clock.boottime() * 1000))
        return replace(state, lock_observations=(*others, own)[-OBSERVATIONS_MAX:])

"""Asks the replicas of registers whether they agree, which spares scans a round (R9) and lets them skip dead ones (N4).

A scan's pages often differ on a key that was being written, although its replicas agree a moment later. Reading it
again is much cheaper than a round, and does not preempt the key's coordinator.

A replica cannot tell whether its tombstone was chosen. If it was not, a later round may adopt another replica's older
value. So the dead registers that this node's scans meet are confirmed in the same way, in the background.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import lru_cache, partial
from itertools import islice

from agi.core.dht.coordinator.ring_coverage import SLOW_NODE_S, RingCoverage, RingView
from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.formats.record import FLAGS, TOMBSTONE, UNVOTED
from agi.core.dht.protocol.registers.consensus import expiry_of, is_dead_register, is_register, is_settled
from agi.core.dht.protocol.wire.messages import ReplicaRead, ReplicaReadReply
from agi.core.dht.ring.transition import has_quorum
from agi.core.dht.runtime.tasks import all_of, answered

BATCH_KEYS = 1000
PAUSE_S = 0.05
"""How long further keys may join a batch that is not full."""
WAIT_S = 1.0
TALLY_WAIT_S = SLOW_NODE_S / 2
"""How long a confirmation waits for the replicas that it needs, in the background and for a count."""


class SettledRegisters:
    """Reads registers for one node's scans, and unlists the dead ones from its sparse ranges
    (replica/sparse_ranges.py)."""

    def __init__(self, coverage: RingCoverage) -> None:
        self._coverage = coverage
        self._node = coverage.node
        self._replica = coverage.node.replica
        self._index = self._replica.sparse
        self._is_running = False
        self._index.on_unconfirmed = self._wake
        self._node.tallies.confirm_dead = self._confirm_for_tally

    def _wake(self) -> None:
        if not self._is_running and not self._node.stopping:
            self._is_running = True
            self._node.own(self._run(), "confirming dead registers")

    async def _run(self) -> None:
        try:
            while self._index.unconfirmed:
                if len(self._index.unconfirmed) < BATCH_KEYS:
                    await asyncio.sleep(PAUSE_S)
                keys = list(islice(self._index.unconfirmed, BATCH_KEYS))
                await self.read(keys, WAIT_S)
                for key in keys:
                    self._index.unconfirmed.pop(key, None)  # If it has failed, the next scan queues it again.
        finally:
            self._is_running = False

    async def _confirm_for_tally(self, keys: list[bytes]) -> dict[bytes, bytes]:
        return (await self.read(keys, TALLY_WAIT_S, self._coverage.is_tried_last)).dead

    async def read(self, keys: list[bytes], wait_s: float, is_slow: Callable[[str], bool] = lambda _: False) -> Votes:
        """Reads keys from their replicas, except the slow ones, until each is settled or `wait_s` has passed."""
        view = self._coverage.view
        me = self._coverage.me
        times = self._node.clock.wall_ms(), self._replica.expiry_cutoff_ms()
        votes = Votes({key: view.replicas(key) for key in keys}, me, *times)
        asked = defaultdict(list)
        for key, replicas in votes.unsettled.items():
            for name in replicas:
                asked[name].append(key)

        async def ask(name: str, deadline: asyncio.Timeout) -> None:
            left = asked[name]
            with suppress(DHTError):
                while left and (records := await self._read_from(view, name, left)):
                    votes.add(name, zip(left, records, strict=False))
                    left = left[len(records) :]
            if not votes.unsettled and not deadline.expired():
                deadline.reschedule(0)  # The other replicas are not needed.

        with self._index.reading(self._replica.unsettled()) as written:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s) as deadline:
                    await all_of(ask(name, deadline) for name in asked if not is_slow(name))
            if view is not self._coverage.view:
                return Votes({}, me, *times)
            if self._index.is_current(written):
                own = [key for key in asked[me] if key in votes.dead and key not in written]
                self._index.unlist(own, max(map(expiry_of, votes.dead.values()), default=0), are_registers=True)
        return votes

    async def _read_from(self, view: RingView, name: str, keys: list[bytes]) -> list[bytes | None]:
        if name == self._coverage.me:
            return await answered(partial(self._replica.read_batch, keys))
        reply = await self._coverage.call(name, ReplicaRead(0, view.topology.epoch, "", keys))
        assert isinstance(reply, ReplicaReadReply)
        return reply.records


class Votes:
    """Collects what the replicas have for some keys, until a read would need no round for them (R9).

    Attributes:
        unsettled: the replicas of each key that still needs one.
        dead: the records of the keys that are dead on every clock, and have no transaction state.
        others: the records of the other settled keys.
    """

    def __init__(self, replicas: dict[bytes, tuple[str, ...]], me: str, now_ms: int, cutoff_ms: int) -> None:
        self.unsettled = replicas
        self.dead: dict[bytes, bytes] = {}
        self.others: dict[bytes, bytes] = {}
        self._me = me
        self._now_ms = now_ms
        self._cutoff_ms = cutoff_ms
        self._holders: dict[bytes, tuple[str, ...]] = {}
        """By record, whose checksum covers the key."""

    def add(self, name: str, records: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Counts one replica's records. Raises StorageCorrupt."""
        for key, record in records:
            replicas = self.unsettled.get(key)
            if replicas is None or not is_register(record) or record[FLAGS] & UNVOTED:
                continue
            holders = self._holders[record] = (*self._holders.get(record, ()), name)
            if not is_own_quorum(holders, replicas, self._me):
                continue
            is_dead = is_dead_register(record, self._cutoff_ms)
            if is_dead and (record[FLAGS] & TOMBSTONE or len(holders) == len(replicas)):
                self.dead[key] = record
            elif not is_dead and is_settled(record, self._now_ms):
                self.others[key] = record
            else:
                continue
            del self.unsettled[key]


@lru_cache(maxsize=1024)
def is_own_quorum(holders: tuple[str, ...], replicas: tuple[str, ...], me: str) -> bool:
    """Whether the holders of a record are a quorum. This node must be among them if it is a replica, because it may
    then skip its own record."""
    return has_quorum(replicas, holders) and (me in holders or me not in replicas)

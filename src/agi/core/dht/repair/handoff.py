"""Hinted handoff: stores the writes that replicas missed (protocol/replication/hints.py), and replays them when the
replicas return.

There are three tasks. The first saves new hints after their write is acknowledged (D4), in one batch per event loop
iteration. The second replays hints to every reachable target, in order, and deletes a batch only once the target has
acknowledged it. A target that fails keeps its hints and is retried later. The third notifies a target that hints for it
were dropped. The target then runs anti-entropy repair with all other replicas (repair/antientropy.py), because a
write's coordinator need not be a replica.

    put k -> n0, n1 stored it; n2 is down                 n0: hint (n2 on disk d, epoch 1, k)
    n2 connects, on disk d                                n0 -> n2: ReplicaWrite HINT k; the reply removes the hint
    n2 connects, on disk e                                n0: the hint is dropped

To limit the load on a returning node, only one batch is in flight across all targets, and replay is throttled to
`bytes_per_s`.

Rules such as (D4) are in design/protocol.md.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

import structlog

from agi.core.dht.errors import DHTError, StorageClosed, StorageCorrupt, StorageError
from agi.core.dht.protocol.replication.hints import Hint, Hints
from agi.core.dht.protocol.wire.messages import HINT, Query, ReplicaWrite
from agi.core.dht.replica.node_state import NodeBase
from agi.core.dht.ring.topology import Topology
from agi.core.dht.runtime.backoff import Backoff
from agi.core.dht.runtime.throttle import Throttle
from agi.core.dht.storage.base import STORE_TIMEOUT_S
from agi.core.dht.transport.peers import Peer

_log = structlog.get_logger("agi.core.dht.repair.handoff")

BATCH_BYTES_MAX = 256 * 1024
"""Size limit of a replayed batch, unless a single record is larger. Only one batch is ever in flight."""
BATCH_HINTS_MAX = 1000
REPLY_TIMEOUT_S = 5.0
BACKOFF_FIRST_S = 0.1
BACKOFF_MAX_S = 10.0
AGE_CHECK_S = 60.0
"""How often the hints for unreachable targets are checked for expiry."""
PAUSE_MIN_S = 0.001
NOTIFY_INTERVAL_S = 1.0
"""The minimum interval between notifications to a replica that hints for it were dropped."""
SAVE_CHANGES_MAX = 1000
SAVE_BYTES_MAX = 1024 * 1024
"""Limits of one write of hints to the store, since it blocks the event loop."""
SAVE_RETRY_S = 1.0
LOAD_HINTS = 1000


class ReplaySchedule:
    """Decides whose hints are replayed next. Targets take turns, share one rate limit, and back off after failures."""

    def __init__(self, bytes_per_s: int) -> None:
        self.bytes_per_s = bytes_per_s
        self._free_at = 0.0
        self._last = ""
        self._retry: dict[str, tuple[int, float]] = {}
        """For each failing target, the number of its consecutive failures and the time of the next attempt."""

    def choose(
        self, targets: list[str], is_reachable: Callable[[str], bool], now: float
    ) -> tuple[str | None, float | None]:
        """Returns (target, None) if a target's hints can be replayed now. Otherwise returns (None, time to check
        again), where the time is None if only an event can change that."""
        due = {
            node: max(self._free_at, self._retry.get(node, (0, 0.0))[1]) if is_reachable(node) else now + AGE_CHECK_S
            for node in targets
        }
        if not (ready := [node for node, at in due.items() if at <= now]):
            return None, min(due.values(), default=None)
        self._last = next((node for node in ready if node > self._last), ready[0])
        return self._last, None

    def sent(self, size: int, now: float) -> None:
        self._free_at = now + size / self.bytes_per_s

    def failed(self, node: str, now: float) -> None:
        failures, _ = self._retry.get(node, (0, 0.0))
        self._retry[node] = failures + 1, now + Backoff(BACKOFF_FIRST_S, BACKOFF_MAX_S).after(failures)

    def recovered(self, node: str) -> None:
        self._retry.pop(node, None)


class Handoff:
    """Stores and replays the hints of one node.

    Args:
        on_own_loss: called when hints for this node itself were dropped, with the time of the oldest in ms.

    Attributes:
        hints: the in-memory hint queues and their counters.
        stopping: set to stop sending batches.
        replayed_bytes: the size of the keys and records sent since startup.
    """

    def __init__(self, node: NodeBase, on_own_loss: Callable[[int], None]) -> None:
        bytes_max = node.config.bytes_max("dht.hints.bytes_max_mb")
        settings = node.config.hints
        self.hints = Hints(bytes_max, settings.age_max_s * 1000)
        self.stopping = False
        self.replayed_bytes = 0

        self._node = node
        self._me = node.node_id
        """This node's id. It may hold hints for itself, because its own store misses writes while its disk is full."""
        self._peers = node.peers
        self._clock = node.clock
        self._enabled = bytes_max > 0
        self._schedule = ReplaySchedule(settings.replay_bytes_per_s)

        self._epoch = 0
        self._disks: dict[str, str] = {}
        self._on_own_loss = on_own_loss

        self._unsaved = asyncio.Event()
        self._losses = asyncio.Event()
        self._wake = asyncio.Event()
        self._saving = asyncio.Lock()
        self._sending = asyncio.Lock()
        self._failures = Throttle(1)

    # --- events

    def missed(self, node: str, keys: list[bytes], records: list[bytes]) -> None:
        """Adds hints for records of acknowledged writes that a replica missed."""
        disk = self._disks.get(node)
        if disk is None:
            return
        if not self._enabled:
            self.hints.lose(node, len(keys), self._clock.wall_ms())
            self._losses.set()
            return
        if self._is_reachable(node) or not self.hints:  # The first hint starts the checks for expiry.
            self._wake.set()
        self.hints.add(node, disk, self._epoch, keys, records, self._clock.wall_ms())
        self._unsaved.set()
        if self.hints.lost:
            self._losses.set()

    def connected(self, peer: Peer) -> None:
        """Handles a peer's reconnection by replaying its hints without further backoff."""
        if peer.hello is not None and self._disks.get(peer.node_id) == peer.hello.disk_id:
            self._schedule.recovered(peer.node_id)
            self.wake()

    def wake(self) -> None:
        """Wakes the tasks that replay hints and report dropped ones, because more nodes may be reachable now."""
        self._wake.set()
        self._losses.set()

    def adopt(self, topology: Topology) -> None:
        """Drops the hints for nodes and disks that are not in this topology."""
        self._epoch = topology.epoch
        self._disks = {member.node_id: member.disk_id for member in topology.members}
        self.hints.keep(self._disks)
        self._unsaved.set()
        self.wake()

    async def drop(self, condition: Callable[[Hint], bool]) -> int:
        """Drops the hints that match a predicate, and returns their number. On return, the removal is durable and none
        of them is in flight (T10). Raises StorageError kinds, in which case some hints may reappear after a restart.

        For example, `lambda hint: hint.node == "n2"` selects the hints for node n2, and `lambda hint: low <=
        ring.token(hint.key) <= high` those of a token range.
        """
        async with self._sending:
            count = self.hints.drop(condition)
            await self._save(synced=True)
        return count

    @property
    def busy(self) -> bool:
        """Whether a batch of hints is being replayed or dropped right now."""
        return self._sending.locked()

    # --- the store

    async def load(self) -> None:
        """Reads the hints that an earlier process kept. Raises StorageError kinds if the store as a whole fails."""
        found: list[Hint] = []
        start = b""
        while True:
            try:
                async with asyncio.timeout(STORE_TIMEOUT_S):
                    page = await self._node.store.load_hints(start, LOAD_HINTS)
            except StorageCorrupt as error:  # The node can run without the hints after the corrupt one.
                _log.error("hints_damaged", error=str(error))
                self.hints.forget([start])
                break
            except TimeoutError:
                raise StorageError("timed out loading hints from the store") from None

            found += page.hints
            self.hints.forget(page.damaged)
            if page.damaged:
                _log.error("hints_damaged", hints=len(page.damaged))

            start = page.next
            if not start:
                break
            await asyncio.sleep(0)

        self.hints.restore(found)
        self._unsaved.set()

    async def save(self) -> None:
        """Writes new hints to the store until cancelled."""
        while True:
            await self._unsaved.wait()
            self._unsaved.clear()
            try:
                await self._save()
            except DHTError as error:
                if self._failures.allows(self._clock.monotonic()):
                    _log.warning("hints_not_saved", error=str(error))
                await asyncio.sleep(SAVE_RETRY_S)
                self._unsaved.set()

    async def _save(self, *, synced: bool = False) -> None:
        async with self._saving:
            while True:
                changes = self.hints.take_unsaved(SAVE_CHANGES_MAX, SAVE_BYTES_MAX)
                if not (changes.hints or changes.gone or synced):
                    return

                done = False
                try:
                    async with asyncio.timeout(STORE_TIMEOUT_S):
                        await self._node.store.save_hints(changes.hints, changes.gone, synced=synced)
                    done = True
                except TimeoutError:
                    raise StorageError("timed out writing hints to the store") from None
                finally:
                    if done:
                        self.hints.saved()
                    else:
                        self.hints.not_saved()

                if synced and not (changes.hints or changes.gone):
                    return
                await asyncio.sleep(0)

    async def stop(self) -> None:
        """Writes any unsaved hints to the store at shutdown. Call it after the background tasks have been cancelled."""
        try:
            await self._save()
        except DHTError as error:
            if not isinstance(error, StorageClosed):  # Otherwise the store was never opened.
                _log.warning("hints_not_saved", error=str(error), hints=len(self.hints))

    # --- replay

    async def replay(self) -> None:
        """Replays hints to every reachable target until cancelled."""
        while True:
            self.hints.expire(self._clock.wall_ms())
            if self.hints.lost:
                self._losses.set()
                self._unsaved.set()
            now = self._clock.monotonic()
            node, due = self._next(now)
            if node is not None:
                await self._deliver(node)
                continue
            self._wake.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if due is None else max(PAUSE_MIN_S, due - now)):
                    await self._wake.wait()

    async def report_losses(self) -> None:
        """Background loop that tells replicas when hints for them were dropped, so that they run anti-entropy repair
        instead."""
        while True:
            await self._losses.wait()
            self._losses.clear()
            for node in sorted(self.hints.lost):
                if not self._is_reachable(node):
                    continue  # `wake` is called when the target can be reached.
                count = self.hints.lost.get(node, 0)
                try:
                    async with asyncio.timeout(REPLY_TIMEOUT_S):
                        await self._report_loss(node)
                except (DHTError, TimeoutError) as error:
                    self._losses.set()
                    say = _log.debug if self._peers.is_routine_failure(node, error) else _log.info
                    say("loss_not_told", peer=node, hints=count, error=str(error) or "no answer in time")
                else:
                    self.hints.lost_reported(node, count)
            await asyncio.sleep(NOTIFY_INTERVAL_S)

    async def _report_loss(self, node: str) -> None:
        since_ms = self.hints.lost_since_ms.get(node, 0)
        if node == self._me:
            self._on_own_loss(since_ms)
        else:
            await self._node.calls.call(
                node, Query(0, "missed", round(REPLY_TIMEOUT_S * 1000), since_ms.to_bytes(8, "big"))
            )

    def _is_reachable(self, node: str) -> bool:
        return node in self._peers.usable or node == self._me

    def _next(self, now: float) -> tuple[str | None, float | None]:
        targets = [target.node for target in self.hints.pending()]
        return self._schedule.choose(targets, lambda node: self._is_reachable(node) and not self.stopping, now)

    async def _deliver(self, node: str) -> None:
        async with self._sending:
            batch = self.hints.batch(node, min(BATCH_BYTES_MAX, self._schedule.bytes_per_s), BATCH_HINTS_MAX)
            if not batch:
                return
            size = sum(len(hint.key) + len(hint.record) for hint in batch)
            self._schedule.sent(size, self._clock.monotonic())
            self.replayed_bytes += size
            try:
                async with asyncio.timeout(REPLY_TIMEOUT_S):
                    await self._send(node, batch)
            except (DHTError, TimeoutError) as error:
                self._schedule.failed(node, self._clock.monotonic())
                say = _log.debug if self._peers.is_routine_failure(node, error) else _log.info
                say("hints_not_taken", peer=node, hints=len(batch), error=str(error) or "no answer in time")
                return
            self._schedule.recovered(node)
            self.hints.delivered(batch)
            self._unsaved.set()
            _log.debug("hints_replayed", peer=node, hints=len(batch), bytes=size)

    async def _send(self, node: str, batch: list[Hint]) -> None:
        """Replays a batch of hints to the replica that missed them. Returns once it has each record or a newer one."""
        keys = [hint.key for hint in batch]
        records = [hint.record for hint in batch]
        if node != self._me:
            await self._node.calls.call(
                node,
                ReplicaWrite(id=0, epoch=self._epoch, trace=f"hints:{self._me}", mode=HINT, keys=keys, records=records),
            )
        else:
            await self._node.store.prefetcher.fetch(keys)
            await self._node.replica.merge(HINT, keys, records)

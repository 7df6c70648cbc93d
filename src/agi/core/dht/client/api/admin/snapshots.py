"""Takes a consistent snapshot of the cluster, and copies it to a backup directory.

The cluster recovers from a simultaneous power loss of all nodes. So a snapshot pauses every node's group commit for a
moment, and takes a checkpoint on each (node/snapshots.py). Rules such as (B2) are in design/protocol.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import time
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec
import xxhash

from agi.core.dht.backup.directory import BackupDirectory, BackupFile, BackupManifest
from agi.core.dht.client.api.admin.status import fetch_topology
from agi.core.dht.client.api.base import CallGroup
from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.client.core.session import ClientSession
from agi.core.dht.errors import (
    UNREADABLE,
    AccessDenied,
    ClientClosed,
    ConfigError,
    DHTError,
    InvalidRequest,
    StorageCorrupt,
    StorageError,
    Unavailable,
)
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.wire.snapshots import (
    NAME_PATTERN,
    PAUSE_MS_MAX,
    SNAPSHOT,
    SNAPSHOT_READ,
    ReplicaSets,
    SnapshotCommand,
    SnapshotInfo,
    SnapshotRead,
    SnapshotStep,
)
from agi.core.dht.ring.topology import Topology, unpack
from agi.core.dht.runtime.decoders import convert, json_decoder
from agi.core.dht.runtime.tasks import all_of, cancel_all, in_thread
from agi.core.dht.types import real_number

if TYPE_CHECKING:
    from agi.core.dht.results import ClusterTopology, SnapshotSummary

STEP_S = 60.0
LIST_S = 5.0
GRACE_S = 2.0
PAUSE_GRACE_S = 0.05
"""How long a step waits for further nodes once a majority of every replica set has replied."""
RETRY_AFTER_S = (0.2, 1.0)
"""The delays before the further attempts, for example after a slow disk made the pause expire."""
RECONNECT_S = 3.0
RECONNECT_POLL_S = 0.05
"""How long a snapshot waits if the client has no link, as after the restart of a single node."""
READS_AT_ONCE = 8
CHECKS_AT_ONCE = 2
"""How many nodes' files a backup fetches and verifies at a time, which bounds its memory and open files."""

OnBytes = Callable[[int, int], object]


class SnapshotCalls(CallGroup):
    """The snapshot method of `DHTClient`."""

    async def snapshot(
        self,
        to: str | os.PathLike[str] | None = None,
        *,
        keep: int | None = None,
        max_pause: float = 1.0,
        on_progress: OnBytes | None = None,
    ) -> SnapshotSummary:
        """Takes a snapshot of all data as of one instant, while the cluster keeps serving (docs/backup.md).

        It contains every write acknowledged at QUORUM before the call, and each transaction entirely or not at all.
        The result has `name`, `taken_ms`, the `nodes` that took part, the `absent` ones with the reasons, the longest
        `pause_ms`, and the names of the snapshots that `keep` has `deleted`. It also has each node's directory in
        `folders`, or with `to` the snapshot's size in `bytes`, how many of them were `transferred`, the older
        snapshots whose manifests are `damaged`, and the `unattributed` ones that `keep` has spared because they may be
        of a copy of this store.

        Raises Unavailable without a majority of every replica set or during a membership change, StorageCorrupt if
        too many nodes have damaged data, and StorageError kinds if `to` cannot be written.

        Args:
            to: a backup directory on this machine, which receives only the files that it lacks. With None the snapshot
                stays in the nodes' data directories.
            keep: afterwards, delete all but this many of this store's snapshots in that place.
            max_pause: the longest time for which a node may pause its writes, in seconds.
            on_progress: called during the transfer with (bytes done, total bytes).
        """
        core = self._core
        seconds = real_number(max_pause)
        if seconds is None or not 0.001 <= seconds <= PAUSE_MS_MAX / 1000:
            raise InvalidRequest(f"max_pause must be 0.001 to {PAUSE_MS_MAX // 1000} seconds; got {max_pause!r:.40}")
        if keep is not None and (type(keep) is not int or keep < 1):
            raise InvalidRequest(f"keep must be a positive integer; got {keep!r:.40}")
        if to is not None and not (isinstance(to, str | os.PathLike) and os.fspath(to)):
            raise InvalidRequest(f"to must be the path of a directory; got {to!r:.40}")
        if to is not None:
            with contextlib.closing(BackupDirectory(to)) as backup:
                await in_thread(partial(backup.open, write=True))
                taken = await _take(core, round(seconds * 1000), await in_thread(backup.highest_snapshot_rank))
                return await _back_up(taken, backup, keep, on_progress)
        if (refusal := core.live().connections.local_mode.refusal) is not None:
            raise type(refusal)(f"a snapshot needs a writable store, or a backup directory: {refusal.message}")
        taken = await _take(core, round(seconds * 1000))
        with taken.deleted_on_error():
            directories = await taken.step("keep", taken.info.nodes, info=taken.info)
        await taken.confirm(directories)
        deleted = [] if keep is None else await _prune_nodes(core, taken.info, keep)
        return {**taken.summary(directories, deleted), "folders": directories}


def node_error(doing: str, errors: dict[str, DHTError]) -> DHTError:
    """Combines the errors of nodes into the one that a caller can act on."""
    for error in errors.values():
        if isinstance(error, AccessDenied | InvalidRequest | ClientClosed):
            return error
    kind = StorageCorrupt if {*map(type, errors.values())} == {StorageCorrupt} else Unavailable
    return kind(f"{doing}: {'; '.join(f'{node}: {error.message}' for node, error in sorted(errors.items()))}")


async def stable_topology(core: ClientCore) -> ClusterTopology:
    """Returns the topology. Raises Unavailable during a membership change (B4)."""
    topology = await fetch_topology(core)
    if topology["in_transition"]:
        raise Unavailable(f"a membership change is in progress ({topology['note']}): try again when it has finished")
    return topology


class SnapshotRound:
    """One snapshot, as the client directs it.

    Attributes:
        info: its description, once `cut` has returned.
        absent: why each member that dropped out did so.
    """

    info: SnapshotInfo

    def __init__(self, session: ClientSession, name: str, topology: Topology) -> None:
        self._session = session
        self.name = name
        self._members = list(topology.by_id)
        self._sets = ReplicaSets(topology)
        self.absent: dict[str, DHTError] = {}
        self._paused_s = 0.0

    async def cut(self, digest: str, pause_ms: int, after: int = 0) -> None:
        """Creates a temporary checkpoint on a majority of every replica set, all as of one instant. The snapshot's
        rank, which orders snapshots, exceeds `after` and the rank of every snapshot that the nodes have confirmed."""
        prepared = await self.step("prepare", self._members, digest=digest, pause_ms=pause_ms)
        paused = await self.step("pause", prepared, PAUSE_GRACE_S, pause_ms / 1000 + GRACE_S)
        # This is the snapshot's instant. A node whose reply is late may have paused after it (B2).
        self._cancel([node for node in self._members if node not in paused])
        cut = await self.step("cut", paused)
        self._cancel([node for node in paused if node not in cut])
        self._paused_s = max(reply["paused_s"] for reply in cut.values())
        taken_ms = max(reply["paused_at_ms"] for reply in cut.values())
        rank = max(taken_ms, after + 1, *(reply.get("rank", 0) + 1 for reply in prepared.values()))
        topology = next(iter(prepared.values()))["topology"]
        self.info = SnapshotInfo(self.name, taken_ms, topology, sorted(cut), rank)

    async def step(
        self,
        step: SnapshotStep,
        nodes: Collection[str],
        grace_s: float = GRACE_S,
        timeout_s: float = STEP_S,
        **fields: Any,
    ) -> dict[str, Any]:
        packed = msgspec.msgpack.encode(SnapshotCommand(step, self.name, **fields))
        return await self.gather(nodes, lambda node: self._session.query(node, SNAPSHOT, packed, timeout_s), grace_s)

    async def gather(
        self, nodes: Collection[str], call: Callable[[str], Awaitable[Any]], grace_s: float | None
    ) -> dict[str, Any]:
        """Calls for all nodes at once, and returns the results of those that succeed within `grace_s` of a majority of
        every replica set. Raises as soon as that majority is impossible."""
        tasks = {node: asyncio.ensure_future(call(node)) for node in nodes}
        pending = dict(tasks)
        results = dict[str, Any]()
        now = self._session.clock.monotonic
        deadline = None
        try:
            while pending and self._sets.have_quorum({*results, *pending}):
                if deadline is not None and now() >= deadline:
                    break
                timeout = None if deadline is None else deadline - now()
                await asyncio.wait(pending.values(), timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
                for node in [node for node, task in pending.items() if task.done()]:
                    try:
                        results[node] = pending.pop(node).result()
                    except DHTError as error:
                        self.absent[node] = error
                if deadline is None and grace_s is not None and self._sets.have_quorum(results):
                    deadline = now() + grace_s
        finally:
            await cancel_all(tasks.values())
        if not self._sets.have_quorum(results):
            raise node_error("a snapshot needs a majority of every replica set", self.absent)
        self.absent |= {node: Unavailable("it did not reply in time") for node in pending}
        return results

    async def confirm(self, nodes: Collection[str]) -> None:
        with contextlib.suppress(Unavailable):  # The snapshot is complete, and only its metric is not.
            await self.step("confirm", nodes, info=self.info)

    async def locate(self, nodes: Collection[str]) -> dict[str, str]:
        """Identifies the data directories of those nodes that can tell."""
        packed = msgspec.msgpack.encode(SnapshotCommand("locate", self.name))
        replies, _ = await query_members(self._session, nodes, SNAPSHOT, packed, LIST_S)
        return {node: location for node, location in sorted(replies.items()) if location}

    async def report_damage(self, node: str) -> None:
        """Makes a node look for the damage that its checkpoint has, and repair it."""
        with contextlib.suppress(DHTError):  # Its scrub finds the damage later.
            await self._session.query(
                node, SNAPSHOT, msgspec.msgpack.encode(SnapshotCommand("scrub", self.name)), LIST_S
            )

    def _cancel(self, nodes: Collection[str]) -> None:
        """Tells these nodes to resume and delete their checkpoints. Both also happen by themselves, but later."""
        for node in nodes:
            self._session.notify(node, SNAPSHOT, msgspec.msgpack.encode(SnapshotCommand("delete", self.name)), STEP_S)

    def deleted_on_error(self) -> contextlib.ExitStack[None]:
        def on_exit(kind: object, error: object, traceback: object) -> None:
            if error is not None:
                self._cancel(self._members)

        stack: contextlib.ExitStack[None] = contextlib.ExitStack()
        stack.push(on_exit)
        return stack

    async def read(self, node: str, file: str, offset: int | None = None) -> Any:
        packed = msgspec.msgpack.encode(SnapshotRead(self.name, file, offset))
        return await self._session.query(node, SNAPSHOT_READ, packed, STEP_S)

    def summary(self, nodes: Collection[str], deleted: list[str]) -> SnapshotSummary:
        return {
            "name": self.name,
            "taken_ms": self.info.taken_ms,
            "nodes": sorted(nodes),
            "absent": {
                node: str(self.absent.get(node, "it did not take part")) for node in self._members if node not in nodes
            },
            "pause_ms": round(self._paused_s * 1000, 1),
            "deleted": deleted,
        }


async def _take(core: ClientCore, pause_ms: int, after: int = 0) -> SnapshotRound:
    delays = list(RETRY_AFTER_S)
    while True:
        session = core.live()
        until = session.clock.monotonic() + RECONNECT_S
        while not session.cluster.up and session.clock.monotonic() < until:  # noqa: ASYNC110  # there is no event
            await asyncio.sleep(RECONNECT_POLL_S)
        topology = await stable_topology(core)
        when = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(physical_ms(topology["hlc"]) // 1000))
        taken = SnapshotRound(session, f"{when}-{core.rng.getrandbits(32):08x}", Topology.from_reply(topology))
        try:
            with taken.deleted_on_error():
                await taken.cut(topology["digest"], pause_ms, after)
        except Unavailable as error:
            if not delays or not error.retryable:
                raise
            await asyncio.sleep(delays.pop(0) * core.rng.uniform(0.5, 1.5))
        else:
            return taken


# --- backups


class _BackupError(Exception):
    """Carries an error of the backup directory past the code that tolerates the errors of nodes."""

    def __init__(self, error: DHTError) -> None:
        self.error = error


class SnapshotTransfer:
    """Copies the files that a backup directory lacks, from all nodes at once."""

    def __init__(self, taken: SnapshotRound, backup: BackupDirectory, on_progress: OnBytes | None) -> None:
        self._taken = taken
        self._backup = backup
        self._on_progress = on_progress
        self._done = self._total = self._transferred = 0
        self._reading = asyncio.Semaphore(READS_AT_ONCE)
        self._checking = asyncio.Semaphore(CHECKS_AT_ONCE)

    async def run(self, keep: int | None, *, confirm: bool) -> SnapshotSummary:
        taken = self._taken
        sizes = await taken.step("export", taken.info.nodes)
        self._total = sum(sum(files.values()) for files in sizes.values())
        with contextlib.suppress(StorageError):  # `prune` reports the error, once the snapshot is safe.
            await self._delete_obsolete(sizes)
        try:
            files = await taken.gather(sizes, lambda node: self._copy_checkpoint(node, sizes[node]), None)
        except _BackupError as failure:
            raise failure.error from None
        info = msgspec.structs.replace(taken.info, nodes=sorted(files))
        manifest = BackupManifest(info, dict(sorted(files.items())), await taken.locate(files))
        await in_thread(partial(self._backup.add_manifest, manifest))
        if confirm:
            await taken.confirm(files)
        pruned = await in_thread(partial(self._backup.prune, manifest, keep))
        return {
            **taken.summary(files, pruned.deleted),
            "bytes": manifest.size,
            "transferred": self._transferred,
            "damaged": pruned.damaged,
            "unattributed": pruned.unattributed,
        }

    async def _delete_obsolete(self, sizes: dict[str, dict[str, int]]) -> None:
        """Deletes the files that interrupted backups left and this backup cannot reuse, so that they never fill the
        disk."""
        leftovers = await in_thread(self._backup.unreferenced_files)
        lengths = set(leftovers.values())
        spared = set[str]()

        async def spare(node: str) -> None:
            alike = {name: size for name, size in sizes[node].items() if size in lengths}
            try:
                async with asyncio.timeout(STEP_S):  # The other nodes' checkpoints expire if they wait too long.
                    spared.update([await self._taken.read(node, name) for name in alike])
            except (DHTError, TimeoutError):
                spared.update(name for name, size in leftovers.items() if size in alike.values())

        if leftovers:
            await all_of(map(spare, sizes))
            await in_thread(partial(self._backup.delete, [], spared))

    async def _copy_checkpoint(self, node: str, sizes: dict[str, int]) -> dict[str, BackupFile]:
        files = {}
        try:
            for name, size in sorted(sizes.items()):
                checksum = await self._taken.read(node, name)
                file = files[name] = convert({"size": size, "checksum": checksum}, BackupFile)
                if await in_thread(partial(self._backup.defect, file)):  # This also replaces a damaged copy.
                    await self._copy_file(node, name, file)
                else:
                    self._advance(size)
            async with self._checking:
                await in_thread(partial(self._check, files))
        except StorageCorrupt as error:
            await self._taken.report_damage(node)
            raise StorageCorrupt(f"its data is damaged: {error.message}") from None
        return files

    def _check(self, files: dict[str, BackupFile]) -> None:
        """Raises StorageCorrupt if a node's files were damaged before they were copied."""
        try:
            from agi.core.dht.backup.reader import check_checkpoint
        except ConfigError:  # This Python lacks RocksDB, so only `verify-backup` on another machine can tell.
            return
        check_checkpoint(self._backup, files)

    async def _copy_file(self, node: str, name: str, file: BackupFile) -> None:
        path = self._backup.new_partial()
        offset = 0
        received = xxhash.xxh3_128()

        def append(part: bytes) -> None:
            with path.open("ab") as opened:
                opened.write(part)
            received.update(part)

        async def fetch() -> int:
            async with self._reading:
                part = await self._taken.read(node, name, offset)
                await self._write(partial(append, part))
                return len(part)

        try:
            while True:
                size = await fetch()
                offset += size
                self._transferred += size
                self._advance(size)
                if not size or offset >= file.size:
                    break
            if received.hexdigest() != file.checksum:  # The node remembers the checksums of its immutable files.
                raise StorageCorrupt(f"{name} has changed on the node's disk")
            await self._write(partial(self._backup.add_file, path, file))
        finally:
            with contextlib.suppress(OSError):
                path.unlink()

    async def _write(self, work: Callable[[], None]) -> None:
        try:
            with self._backup.writing():
                await in_thread(work)
        except DHTError as error:
            raise _BackupError(error) from error

    def _advance(self, size: int) -> None:
        self._done += size
        if self._on_progress is not None:
            self._on_progress(self._done, self._total)


async def _back_up(
    taken: SnapshotRound, backup: BackupDirectory, keep: int | None, on_progress: OnBytes | None
) -> SnapshotSummary:
    with taken.deleted_on_error():
        summary = await SnapshotTransfer(taken, backup, on_progress).run(keep, confirm=True)
    with contextlib.suppress(Unavailable):  # The remaining checkpoints expire.
        await taken.step("delete", taken.info.nodes)
    return summary


# --- snapshots that stay on the nodes


async def query_members(
    session: ClientSession, nodes: Collection[str], what: str, key: bytes, timeout_s: float
) -> tuple[dict[str, Any], dict[str, DHTError]]:
    """Sends a query to these nodes at once. Returns their replies and their errors."""
    replies = dict[str, Any]()
    errors = dict[str, DHTError]()

    async def ask(node: str) -> None:
        try:
            replies[node] = await session.query(node, what, key, timeout_s)
        except DHTError as error:
            errors[node] = error

    await all_of(map(ask, nodes))
    return replies, errors


async def unencrypted_nodes(core: ClientCore) -> list[str]:
    """Returns the nodes without encryption at rest. Raises Unavailable unless all nodes reply."""
    session = core.live()
    replies, errors = await query_members(session, sorted(session.cluster.nodes), "status", b"", LIST_S)
    for node in errors:
        replies[node] = await session.relay(node, "status", b"", LIST_S)
    return sorted(node for node, status in replies.items() if not status.get("sealed"))


async def list_snapshots(core: ClientCore) -> tuple[list[SnapshotInfo], dict[str, DHTError]]:
    """Returns the snapshots on the nodes, oldest first, each with the nodes that have it now. Also returns the errors
    of the nodes that did not reply, or have a snapshot that cannot be listed."""
    session = core.live()
    replies, errors = await query_members(session, sorted(session.cluster.nodes), SNAPSHOT_READ, b"", LIST_S)
    if not replies:
        raise node_error("cannot list the snapshots", errors)
    found: dict[str, SnapshotInfo] = {}
    for node, labels in sorted(replies.items()):
        for label in labels:
            try:
                info = json_decoder(SnapshotInfo)(label)
            except UNREADABLE:
                name = label.decode() if re.match(NAME_PATTERN.encode(), label) else "*"
                errors[node] = StorageCorrupt(
                    f"snapshots/{name}/SNAPSHOT in its data directory is damaged: remove that snapshot's directory"
                )
                continue
            known = found.get(info.name, msgspec.structs.replace(info, nodes=[]))
            order_ms = max(known.order_ms, info.order_ms)  # It is 0 in a label that version 0.8.0 stored.
            found[info.name] = msgspec.structs.replace(known, nodes=[*known.nodes, node], order_ms=order_ms)
    return sorted(found.values(), key=lambda info: info.rank), errors


def is_complete(info: SnapshotInfo) -> bool:
    return ReplicaSets(unpack(info.topology)).have_quorum(info.nodes)


async def find_snapshot(core: ClientCore, name: str) -> SnapshotInfo:
    """Raises InvalidRequest if no node has the snapshot."""
    return named((await list_snapshots(core))[0], name)


def named(infos: list[SnapshotInfo], name: str) -> SnapshotInfo:
    for info in infos:
        if info.name == name:
            return info
    raise InvalidRequest(f"no node that replied has a snapshot {name!r}")


async def delete_snapshot(core: ClientCore, info: SnapshotInfo) -> None:
    packed = msgspec.msgpack.encode(SnapshotCommand("delete", info.name))
    _, errors = await query_members(core.live(), info.nodes, SNAPSHOT, packed, STEP_S)
    if errors:
        raise node_error(f"cannot delete snapshot {info.name}", errors)


async def copy_snapshot(
    core: ClientCore, name: str, to: str | os.PathLike[str], keep: int | None, on_progress: OnBytes | None
) -> SnapshotSummary:
    """Copies a snapshot from the nodes to a backup directory. Returns the same as `DHTClient.snapshot`."""
    info = await find_snapshot(core, name)
    if not is_complete(info):
        raise Unavailable(f"snapshot {name} needs a majority of every replica set; got only {', '.join(info.nodes)}")
    taken = SnapshotRound(core.live(), name, unpack(info.topology))
    taken.info = info
    with contextlib.closing(BackupDirectory(to)) as backup:
        await in_thread(partial(backup.open, write=True))
        return await SnapshotTransfer(taken, backup, on_progress).run(keep, confirm=False)


async def _prune_nodes(core: ClientCore, latest: SnapshotInfo, keep: int) -> list[str]:
    """Deletes the oldest snapshots until `keep` complete ones remain, and returns their names."""
    older = [info for info in (await list_snapshots(core))[0] if info.rank < latest.rank]
    kept = 1
    while older and kept < keep:
        kept += is_complete(older.pop())
    for info in older:
        await delete_snapshot(core, info)
    return [info.name for info in older]

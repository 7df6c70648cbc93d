"""Uploads large values through a client and through a node's gRPC service at once, while one uploader has a fault.

The lease on chunks lasts seconds instead of an hour, so the nodes collect those of an uploader that pauses. The gRPC
service is the real one, with a stand-in for a call's context. A finding names the check that failed:

- value: A key has a whole value, which an upload of its last acknowledged round or one of unknown outcome has written.
- expiry: Chunks outlive their manifest.
- error: Uploads succeed unless there is a fault, however slowly their data arrives.
- leak: At rest, only the chunks of the keys' values remain.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn
from unittest.mock import patch

from grpc import aio

from agi.core.dht.client import DHTClient
from agi.core.dht.client.api import large_values
from agi.core.dht.client.api.base import core_of
from agi.core.dht.errors import DHTError, OutcomeUnknown, StorageCorrupt, from_wire
from agi.core.dht.node.garbage import chunk_gc
from agi.core.dht.node.grpc import streams
from agi.core.dht.node.grpc.service import Service
from agi.core.dht.parts.large import CHUNK_PREFIX, ChunkNames, head_of
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.testing.checks import Finding
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.simulation import Simulation
from agi.core.dht.types import Consistency
from agi.core.dht.uploads import upload
from agi.core.dht.uploads.upload import ChunkUpload
from lab.harness import guarded
from lab.healthy import client_on, healthy_cluster, in_new_process
from lab.report import Report

ROUTES = ("client", "gRPC")
KEYS = ("a", "b")
ROUNDS = 6
CHUNK_BYTES = 100
PIECE_BYTES = 250
ABANDONED_MS = 8000
LEASE_MS = 6000
OUTLIVE_S = 2.0
COLLECTED_S = 13.0
"""By then the nodes have collected the chunks of an uploader that has stopped."""
TIMEOUT_S = 60.0
SHORT_TIMEOUT_S = 1.0
"""The timeout of an uploader that is going to get late replies."""
FAULTS = ("idle", "short pause", "long pause", "late replies", "cancellation", "crash")

_uploader: ContextVar[_Uploader] = ContextVar("the uploader of this task")


@dataclass
class _Plan:
    """One upload, and the fault that it has either after a few chunks or just before it writes its manifest."""

    route: str
    key: str
    value: bytes
    ttl_s: int
    fault: str = ""
    at_manifest: bool = False

    def __str__(self) -> str:
        moment = "manifest" if self.at_manifest else "chunks"
        return f"{self.route} upload of {self.key} ({self.fault or 'no fault'} at its {moment})"


class _CallContext:
    """What the service needs of gRPC's context of a PutStream call."""

    def __init__(self, messages: AsyncIterator[pb.PutStreamRequest], timeout_s: float) -> None:
        self._messages = messages
        self._until = asyncio.get_running_loop().time() + timeout_s

    async def read(self) -> object:
        return await anext(self._messages, aio.EOF)

    def time_remaining(self) -> float:
        return self._until - asyncio.get_running_loop().time()

    def invocation_metadata(self) -> tuple[()]:
        return ()

    async def abort(self, _status: object, message: str, metadata: tuple[tuple[str, bytes]]) -> NoReturn:
        raise from_wire(pb.ErrorDetail.FromString(metadata[0][1]).code, message)


class _Uploader:
    """Runs a plan in a new client process, or at a node.

    Attributes:
        outcome: resolves to None once the upload is acknowledged, and otherwise to its error.
    """

    def __init__(self, cluster: SimCluster, plan: _Plan, name: str) -> None:
        self.plan = plan
        self.outcome: asyncio.Future[DHTError | None] = cluster.sim.loop.create_future()
        self._cluster = cluster
        self._name = name
        self._rng = cluster.sim.stream(f"uploads/{name}")
        self._timeout_s = SHORT_TIMEOUT_S if plan.fault == "late replies" else TIMEOUT_S
        self._struck: asyncio.Future[None] = cluster.sim.loop.create_future()
        self._task: asyncio.Future[None]
        if plan.route == "client":
            self._task = in_new_process(cluster, name, self._upload)
            self._host = cluster.sim.hosts[name]
        else:
            self._host = cluster.sim.hosts[self._rng.choice(cluster.scenario.nodes)]
            self._task = self._host.spawn(self._upload(None))

    async def _upload(self, client: DHTClient | None) -> None:
        _uploader.set(self)
        try:
            await (self._put_stream() if client is None else self._write(client))
        except DHTError as error:
            self._end(error)
        else:
            self._end(None)

    def _end(self, error: DHTError | None) -> None:
        if not self.outcome.done():
            self.outcome.set_result(error)

    async def _write(self, client: DHTClient) -> None:
        plan = self.plan
        async with client.open_writer(plan.key, ttl_seconds=plan.ttl_s or None, timeout=self._timeout_s) as writer:
            async for piece in self._pieces():
                await writer.write(piece)

    async def _put_stream(self) -> None:
        async def messages() -> AsyncIterator[pb.PutStreamRequest]:
            yield pb.PutStreamRequest(put=pb.PutRequest(key=plan.key, ttl_ms=1000 * plan.ttl_s, **identity))
            async for piece in self._pieces():
                yield pb.PutStreamRequest(data=piece)
            yield pb.PutStreamRequest(size=len(plan.value))

        plan = self.plan
        identities: list[dict[str, Any]] = [
            {},
            {"idempotency_key": self._name},
            {"client_id": self._name, "sequence": 1},
        ]
        identity = self._rng.choice(identities)
        service = Service(self._cluster.running[self._host.name], lambda _: None)
        context: Any = _CallContext(messages(), self._timeout_s)
        await service.PutStream(None, context)

    async def _pieces(self) -> AsyncIterator[bytes]:
        value = self.plan.value
        for at in range(0, len(value), PIECE_BYTES):
            yield value[at : at + PIECE_BYTES]
            if at == 2 * PIECE_BYTES and not self.plan.at_manifest:
                await self.meet_fault()

    async def meet_fault(self) -> None:
        """Starts the plan's fault. The uploader's own task calls this."""
        if self.plan.fault == "idle":
            await asyncio.sleep(COLLECTED_S)
        elif self.plan.fault:
            self._struck.set_result(None)
            await asyncio.sleep(1e-6)

    async def inject_fault(self) -> None:
        """Waits until the upload reaches the moment of its fault, and returns once the fault is over."""
        cluster = self._cluster
        host = self._host
        fault = self.plan.fault
        events: list[asyncio.Future[Any]] = [self._struck, self.outcome]
        await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
        if self.outcome.done():
            return
        if fault.endswith("pause"):
            host.pause()
            await asyncio.sleep(COLLECTED_S if fault == "long pause" else LEASE_MS / 1000 + 0.1)
            host.resume()
            return

        await asyncio.sleep(10 ** self._rng.uniform(-3.7, -2.3))  # The manifest's write takes a few milliseconds.
        if fault == "late replies":
            for node in cluster.scenario.nodes:
                cluster.network.clog(node, host.name, 1.5 * SHORT_TIMEOUT_S)
            await asyncio.sleep(1.5 * SHORT_TIMEOUT_S)
            return
        self._end(OutcomeUnknown(fault))
        if fault == "cancellation":
            host.run(self._task.cancel)
        else:
            host.kill(power_loss=False)
            if self.plan.route == "gRPC":
                cluster.boot(host.name)


class _Run:
    def __init__(self, cluster: SimCluster, report: Report, client: DHTClient) -> None:
        self._cluster = cluster
        self._report = report
        self._client = client
        self._rng = cluster.sim.stream("uploads")
        self._acknowledged: dict[str, list[bytes | None]] = {key: [None] for key in KEYS}
        self._plans: dict[bytes | None, _Plan] = {}
        self._unknown: dict[str, list[bytes]] = {key: [] for key in KEYS}

    def _check(self, holds: object, check: str, text: str) -> None:
        if not holds:
            self._report.findings.append(Finding(check, f"at {self._cluster.sim.now:.3f}: {text}"))

    def _draw(self, route: str, *, has_fault: bool) -> _Plan:
        rng = self._rng
        plan = _Plan(route, rng.choice(KEYS), rng.randbytes(rng.randint(800, 1500)), rng.choice((0, 1000)))
        if has_fault:
            plan.fault = rng.choice(FAULTS)
            plan.at_manifest = plan.fault != "idle" and rng.random() < 0.8
        self._plans[plan.value] = plan
        return plan

    async def upload(self, number: int) -> list[_Plan]:
        """Runs one upload on each route, of which one has a fault. Returns their plans."""
        plans = [self._draw(route, has_fault=route == ROUTES[number % 2]) for route in ROUTES]
        uploaders = [_Uploader(self._cluster, plan, f"{plan.route}{number}") for plan in plans]
        faulty = uploaders[number % 2]
        await faulty.inject_fault()
        await asyncio.wait([each.outcome for each in uploaders], timeout=2 * TIMEOUT_S)

        acknowledged: dict[str, list[bytes | None]] = {}
        for uploader in uploaders:
            plan = uploader.plan
            error = uploader.outcome.result()
            self._check(error is None or faulty.plan.fault != "idle", "error", f"{plan}: {error!r}")
            if error is None:
                acknowledged.setdefault(plan.key, []).append(plan.value)
            elif isinstance(error, OutcomeUnknown):
                self._unknown[plan.key].append(plan.value)
            self._count(plan, error)
        self._acknowledged |= acknowledged
        return plans

    def _count(self, plan: _Plan, error: DHTError | None) -> None:
        counts = self._report.counts
        counts[f"{plan.route} uploads"] += error is None
        counts[f"{plan.route} uploads past their lease"] += not error and plan.at_manifest and "pause" in plan.fault
        counts[f"{plan.route} uploads collected"] += error is not None and "garbage-collected" in error.message

    async def check_values(self, after: str) -> set[str]:
        """Checks each key's value, and returns the keys of their chunks."""
        chunks = set[str]()
        for key in KEYS:
            try:
                value = await self._client.get(key, Consistency.LINEARIZABLE)
            except StorageCorrupt as error:
                self._check(False, "value", f"after {after}: {error}")
                continue
            is_allowed = value in self._acknowledged[key] or value in self._unknown[key]
            self._check(is_allowed, "value", f"after {after}: {key} has a value that is stale or was refused")
            manifest = await core_of(self._client).read_entry(key, Consistency.LINEARIZABLE, None)
            if manifest is not None and (head := head_of(manifest.value)) is not None:
                entries = await self._client.get_entries(list(ChunkNames(key, head)))
                first_ms = min((entry.expires_ms or math.inf) if entry else 0 for entry in entries.values())
                is_outlived = first_ms >= (manifest.expires_ms or math.inf)
                self._check(is_outlived, "expiry", f"the chunks of the {self._plans.get(value)} expire too early")
                chunks.update(entries)
        return chunks

    async def check_leaks(self) -> None:
        needed = await self.check_values("the last round")
        leaked = [name async for name in self._client.iterate_keys(CHUNK_PREFIX) if name not in needed]
        self._check(not leaked, "leak", f"no value needs {leaked}")


@contextlib.contextmanager
def _short_leases() -> Iterator[None]:
    """Shrinks the chunks and their lease, and lets an uploader meet its fault between `finish` and `commit`."""
    finish = ChunkUpload.finish

    async def finish_before_fault(self: ChunkUpload) -> bytes:
        manifest = await finish(self)
        if _uploader.get().plan.at_manifest:
            await _uploader.get().meet_fault()
        return manifest

    with (
        patch.object(ChunkUpload, "finish", finish_before_fault),
        patch.multiple(upload, ABANDONED_MS=ABANDONED_MS, UPLOAD_LEASE_MS=LEASE_MS, OUTLIVE_S=OUTLIVE_S),
        patch.multiple(chunk_gc, ABANDONED_MS=ABANDONED_MS, SWEEP_INTERVAL_S=1.0, GRACE_S=0.5),
        patch.multiple(large_values, CHUNK_BYTES=CHUNK_BYTES, GROUP=4),
        patch.multiple(streams, CHUNK_BYTES=CHUNK_BYTES, GROUP=4),
    ):
        yield


def run_uploads(seed: int, trace_path: Path | None = None) -> Report:
    report = Report(seed, f"seed {seed}, uploads", "")

    async def main(sim: Simulation) -> None:
        cluster = await healthy_cluster(sim, 3)
        judge = cluster.client_host("judge")
        judge.boot(asyncio.Event().wait)
        client = await judge.spawn(client_on(cluster, judge))
        run = _Run(cluster, report, client)
        for number in range(ROUNDS):
            plans = await run.upload(number)
            await asyncio.sleep(1.0)  # A node cleans up after it has replied.
            stuck = await cluster.wait_converged() or await cluster.wait_all_alive()
            assert stuck is None, stuck
            await judge.spawn(run.check_values(" and ".join(map(str, plans))))
        await asyncio.sleep(COLLECTED_S)
        await judge.spawn(run.check_leaks())
        await judge.spawn(client.close())
        report.findings += cluster.findings

    with _short_leases():
        return guarded(report, main, 900.0, trace_path)

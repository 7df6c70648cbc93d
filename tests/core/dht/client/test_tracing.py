"""A traced application's spans propagate to the nodes, and untraced calls create none."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster, ThreadedCluster
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ALWAYS_ON
from opentelemetry.trace import SpanKind, StatusCode
from waiting import blocking_until, until

from agi.core.dht import DHTClient
from agi.core.dht.errors import BatchError, DHTError, StorageCorrupt, Unavailable, VersionConflict, to_wire
from agi.core.dht.observability.tracing import Parent
from agi.core.dht.protocol.wire.messages import ReplicaRead
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.rocksdb.store import RocksStore


class Program:
    """An application with OpenTelemetry tracing."""

    def __init__(self, *, sampled: bool = True) -> None:
        self.provider = TracerProvider(sampler=ALWAYS_ON if sampled else ALWAYS_OFF)
        self.kept = InMemorySpanExporter()
        self.provider.add_span_processor(SimpleSpanProcessor(self.kept))
        self.tracer = self.provider.get_tracer("program")

    def spans(self) -> list[ReadableSpan]:
        return [span for span in self.kept.get_finished_spans() if span.kind is SpanKind.CLIENT]


@pytest.fixture
def program() -> Iterator[Program]:
    program = Program()
    yield program
    program.provider.shutdown()


def _ids(span: ReadableSpan) -> tuple[str, str]:
    assert span.context is not None
    return f"{span.context.trace_id:032x}", f"{span.context.span_id:016x}"


async def test_node_spans_are_children_of_the_calls_span(program: Program) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(tracing=program.provider)
        with program.tracer.start_as_current_span("work"):
            await asyncio.gather(client.put("k", b"v"), client.put("other", b"v"))
            await client.get("k", consistency="ALL")
        put, other, get = program.spans()
        assert [span.name for span in (put, other, get)] == ["put dht", "put dht", "get dht"]
        assert put.attributes is not None
        assert put.attributes["db.system.name"] == "agi-dht"
        assert "k" not in map(str, put.attributes.values())
        trace_id, put_id = _ids(put)
        await until(lambda: sum(len(node.spans.of(trace_id)) for node in cluster.living()) == 3 + 1 + 2)
        found = await client.spans(trace_id)
    assert [(span["name"], span["keys"]) for span in found if span["parent_id"] == put_id] == [("replica write", 2)] * 3
    (coordinated,) = [span for span in found if span["parent_id"] == _ids(get)[1]]
    assert coordinated["name"] == "coordinate get"
    below = [span for span in found if span["parent_id"] == coordinated["span_id"]]
    assert [span["name"] for span in below] == ["replica read"] * 2
    assert {span["trace_id"] for span in found} == {trace_id}


async def test_each_kind_of_call_has_one_span(program: Program) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(tracing=program.provider)
        with program.tracer.start_as_current_span("work"):
            await client.put("k", b"v" * 200_000, ttl_seconds=60)
            await client.get_entry("k")
            await client.delete("k")
            await client.incr("n")
            await client.put_many({"a": b"1", "b": b"2"})
            await client.scan("a")
            with pytest.raises(VersionConflict):
                await client.put("a", b"1", if_absent=True)
    names = [span.name.split()[0] for span in program.spans()]
    assert names == ["put", "get", "delete", "update", "put_many", "scan", "update"]
    assert all(span.status.status_code is StatusCode.UNSET for span in program.spans()), (
        "a conflict is not a span error"
    )


async def test_span_of_a_failed_call_records_the_error(program: Program) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(0, tracing=program.provider, timeout=0.3, retry_count=0)
        await cluster.down(1)
        await cluster.down(2)
        with program.tracer.start_as_current_span("work"):
            with pytest.raises(Unavailable):
                await client.get("k")
            with pytest.raises(BatchError):
                await client.get_many(["k", "l"])
    assert [span.name for span in program.spans()] == ["get dht", "get_many dht"]
    for span in program.spans():
        assert span.status.status_code is StatusCode.ERROR
        assert span.attributes is not None
        assert span.attributes["error.type"] == "Unavailable"
        assert span.attributes["db.response.status_code"] == str(Unavailable.code)


@pytest.mark.real_time
@pytest.mark.parametrize("within", [True, False])
async def test_calls_outside_a_recorded_span_are_not_traced(within: bool) -> None:
    program = Program(sampled=not within)
    async with Cluster(3) as cluster:
        client = await cluster.client(tracing=program.provider)
        if within:
            with program.tracer.start_as_current_span("work"):
                await client.put("k", b"v")
        else:
            await client.put("k", b"v")
        assert await client.get("k") == b"v"
        assert all(node.spans.of("") == [] for node in cluster.living())
    assert program.spans() == []
    program.provider.shutdown()


async def test_calls_that_share_a_message_are_linked_to_the_first(program: Program) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(tracing=program.provider)
        heard: list[str] = []

        def listen(src: str, dst: str, message: Any) -> None:
            if src == "client" and isinstance(message, ReplicaRead):
                heard.append(message.trace.partition(" ")[2])

        async def work(name: str) -> None:
            with program.tracer.start_as_current_span(name):
                await client.get(name)

        cluster.rule(listen)
        await asyncio.gather(client.get("untraced"), *map(work, "abc"))
    first, *others = sorted(program.spans(), key=lambda span: span.start_time or 0)
    assert heard == [str(Parent(*_ids(first)))] * 2, "one message to each of two replicas"
    assert not first.links
    assert [[link.context for link in span.links] for span in others] == [[first.context]] * 2
    assert len({span.parent.span_id for span in program.spans() if span.parent is not None}) == 3


async def test_renewals_of_a_lock_do_not_belong_to_the_call_that_took_it(program: Program) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(tracing=program.provider)
        with program.tracer.start_as_current_span("work"):
            lock = await client.try_lock("l", ttl=0.3)
        assert lock is not None
        taken = len(program.spans())
        async with lock:
            await asyncio.sleep(0.6)
            lock.check()  # It was renewed.
        assert taken
        assert len(program.spans()) == taken


async def test_updates_that_share_a_task_belong_to_their_own_callers(program: Program) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(tracing=program.provider)

        later: list[asyncio.Task[None]] = []

        def change(value: bytes | None) -> bytes:
            if not later:  # A second update arrives just before the first is written.
                later.append(asyncio.create_task(work("second")))
            return (value or b"") + b"x"

        async def work(name: str) -> None:
            with program.tracer.start_as_current_span(name):
                await client.update("n", change)

        await work("first")
        await later[0]
        assert await client.get("n") == b"xx"
    names = {_ids(span)[1]: span.name for span in program.kept.get_finished_spans()}
    parents = [names[f"{span.parent.span_id:016x}"] for span in program.spans() if span.parent is not None]
    assert set(parents) == {"first", "second"}


async def test_tracing_does_not_bypass_the_write_once_cache(program: Program) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(tracing=program.provider, once=("plan:",))
        await client.put("plan:1", b"v")
        with program.tracer.start_as_current_span("work"):
            assert [await client.get("plan:1") for _ in range(3)] == [b"v"] * 3
    assert [span.name for span in program.spans()] == ["get dht"]


async def test_no_key_reaches_a_collector(program: Program) -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client(tracing=program.provider)
        wrong = to_wire(StorageCorrupt("the record of key b'secret' fails its checksum"))
        cluster.node(0).replica.read_batch = lambda keys, done: done([], wrong)  # type: ignore[method-assign]
        with program.tracer.start_as_current_span("work"), pytest.raises(DHTError, match="secret"):
            await client.get("secret", timeout=0.3)
    (span,) = program.spans()
    assert span.status.status_code is StatusCode.ERROR
    assert "secret" not in span.to_json()


@pytest.mark.real_time
def test_blocking_calls_use_the_span_of_their_thread_as_parent(program: Program) -> None:
    cluster = ThreadedCluster()
    try:
        with cluster.client(tracing=program.provider) as client, program.tracer.start_as_current_span("work") as work:
            client.put("k", b"v")
            assert client.get("k") == b"v"
        assert [span.name for span in program.spans()] == ["put dht", "get dht"]
        assert all(
            span.parent is not None and span.parent.span_id == work.get_span_context().span_id
            for span in program.spans()
        )
    finally:
        cluster.stop()


@pytest.mark.real_time
def test_blocking_calls_use_the_fast_path_unless_traced(program: Program) -> None:
    cluster = ThreadedCluster()
    try:
        with cluster.client(tracing=program.provider) as client:

            def takes_fast_path() -> bool:
                client.get("k")
                return client._blocking is not None and client._blocking._calls.number > 0

            blocking_until(takes_fast_path, every_s=0)
            taken = client._blocking._calls.number
            with program.tracer.start_as_current_span("work"):
                client.get("k")
            assert client._blocking._calls.number == taken
            assert len(program.spans()) == 1
    finally:
        cluster.stop()


@pytest.mark.parametrize(
    ("trace", "found"),
    [
        ("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", True),
        ("c1:7 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-03", True),
        ("c1:7 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-02", False),
        ("c1:7 00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01", False),
        ("c1:700-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", False),
        ("x" * 100, False),
        ("", False),
    ],
)
def test_only_a_valid_sampled_parent_starts_a_trace(trace: str, found: bool) -> None:
    parent: Any = Parent.found_in(trace)
    assert (parent is not None) == found


@asynccontextmanager
async def _traced(
    cluster: Cluster, program: Program
) -> AsyncIterator[tuple[DHTClient, dict[str, list[dict[str, Any]]]]]:
    """Yields a client, and a dict that holds the nodes' spans by name after the block exits."""
    told: dict[str, list[dict[str, Any]]] = {}
    client = await cluster.client(tracing=program.provider, retry_count=0)
    with program.tracer.start_as_current_span("work") as work:
        yield client, told
    await asyncio.sleep(0.05)  # Wait for the last replicas to end their spans.
    for span in await client.spans(f"{work.get_span_context().trace_id:032x}"):
        told.setdefault(span["name"], []).append(span)


async def test_acceptor_spans_are_children_of_the_coordinators_span(program: Program) -> None:
    async with Cluster(3) as cluster:
        async with _traced(cluster, program) as (client, told):
            await client.incr("n")
            await client.put("k", b"v", consistency="LINEARIZABLE")
        assert len(told["coordinate update"]) == 2
        for coordinated in told["coordinate update"]:
            below = [
                span["name"] for spans in told.values() for span in spans if span["parent_id"] == coordinated["span_id"]
            ]
            assert sorted(below) == ["replica promise"] * 2 + ["replica vote"] * 2


@pytest.mark.real_time
async def test_a_write_span_records_its_disk_wait(program: Program, tmp_path: Path) -> None:
    cluster = Cluster(1, factor=1, store=lambda _: RocksStore(tmp_path, token_bytes("xxh3")))
    async with cluster, _traced(cluster, program) as (client, told):
        await client.put("k", b"v")
        await client.get("k")
    (write,) = told["replica write"]
    (read,) = told["replica read"]
    assert 0 < write["sync_us"] <= write["took_us"]
    assert read["sync_us"] == 0


async def test_a_failed_node_span_records_the_error(program: Program) -> None:
    async with Cluster(3) as cluster:
        await cluster.down(1)
        async with _traced(cluster, program) as (client, told):
            with pytest.raises(Unavailable):
                await client.put("k", b"v", consistency="ALL", timeout=0.3)
            await client.put("k", b"v", if_absent=True)
            with pytest.raises(VersionConflict):
                await client.put("k", b"v", if_absent=True)
        assert {span["error"] for span in told["coordinate put"]} == {"Unavailable"}
        assert {span["error"] for span in told["coordinate update"]} == {""}, "a conflict is not a span error"
        silent: dict[str, str] = {}
        await client.spans("0" * 32, silent=silent)
        assert silent == {"n1": "n1 is not connected"}

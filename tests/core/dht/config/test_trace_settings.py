"""Spans reach an OpenTelemetry collector."""

from __future__ import annotations

import asyncio
import socket
import sys
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from effects import effect_of
from grpc import aio, unary_unary_rpc_method_handler
from grpc import method_handlers_generic_handler as handlers
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import (
    ExportTraceServiceRequest,
    ExportTraceServiceResponse,
)
from waiting import HANG_S, NEVER_S, until

from agi.core.dht.agi_hpc.embedded import DHTServer, DHTServerConfig
from agi.core.dht.client import DHTClient
from agi.core.dht.errors import ConfigError
from agi.core.dht.local import LocalCluster
from agi.core.dht.observability.span_export import STOP_S, TIMEOUT_S, SpanExport
from agi.core.dht.observability.tracing import Parent, TraceSpan

pytestmark = pytest.mark.real_time
SPAN = TraceSpan("1" * 32, "2" * 16, "3" * 16, "replica read", "n0", 1_800_000_000_000_000, 250, 1)


class Collector:
    def __init__(self) -> None:
        self.spans: list[tuple[dict[str, str], Any]] = []
        self.came = asyncio.Event()
        self.address = ""

    async def export(self, request: ExportTraceServiceRequest, context: object) -> ExportTraceServiceResponse:
        for group in request.resource_spans:
            about = {each.key: each.value.string_value for each in group.resource.attributes}
            self.spans += [(about, span) for scope in group.scope_spans for span in scope.spans]
        self.came.set()
        return ExportTraceServiceResponse()


@pytest.fixture
async def collector(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Collector]:
    collector = Collector()
    server = aio.server()
    method = unary_unary_rpc_method_handler(
        collector.export,
        request_deserializer=ExportTraceServiceRequest.FromString,
        response_serializer=ExportTraceServiceResponse.SerializeToString,
    )
    name = "opentelemetry.proto.collector.trace.v1.TraceService"
    server.add_generic_rpc_handlers((handlers(name, {"Export": method}),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{port}")
    yield collector
    await server.stop(0)


@effect_of("observability.export_spans")
async def test_node_exports_its_spans_of_traced_requests(
    collector: Collector, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "deployment.environment=lab,service.namespace=physics")
    settings = {"observability.export_spans": "true"}
    async with LocalCluster(1, tmp_path, storage="memory", settings=settings) as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        parent = Parent.new()
        client._core.tracing = _Within(parent)
        await client.put("k", b"v")
    async with asyncio.timeout(HANG_S):
        await collector.came.wait()
    ((about, span),) = collector.spans
    assert about["service.name"] == "agi-dht"
    assert about["service.instance.id"] == "n0"
    assert (about["deployment.environment"], about["service.namespace"]) == ("lab", "physics")
    assert span.name == "replica write"
    assert (span.trace_id.hex(), span.parent_span_id.hex()) == (parent.trace_id, parent.span_id)
    assert 0 < span.end_time_unix_nano - span.start_time_unix_nano < 60e9


@pytest.mark.parametrize(("value", "sends"), [("true", False), ("", True)])
async def test_opentelemetry_can_be_switched_off_for_all_programs(
    silent: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, value: str, sends: bool
) -> None:
    monkeypatch.setenv("OTEL_SDK_DISABLED", value)
    settings = {"observability.export_spans": True, "storage.backend": "memory"}
    settings |= {"network.unix_socket": ""}
    server = DHTServer(DHTServerConfig("n0", "127.0.0.1", 0, str(tmp_path), settings=settings))
    await server.start()
    try:
        node = server._stop_requests.node
        assert node is not None
        assert (node.spans.export is not None) is sends
    finally:
        await server.stop()


class _Within:
    """Traces calls under a given span."""

    cluster = ""

    def __init__(self, parent: Parent) -> None:
        self.header = f" {parent}"

    def wanted(self) -> bool:
        return True

    def begin(self, operation: str, keys: int = 1) -> _Within:
        return self

    def joins(self, other: Any) -> None:
        """Unused by these tests."""

    def end(self, error: BaseException | None) -> None:
        """Unused by these tests."""


@pytest.fixture
def silent(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A collector that accepts connections and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{server.getsockname()[1]}")
        yield


async def _stop_s(export: SpanExport) -> float:
    began = time.monotonic()
    await export.stop()
    return time.monotonic() - began


async def test_stopping_node_waits_briefly_to_export_its_first_spans(
    silent: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", str(NEVER_S))
    export = SpanExport("n0", "dht")
    export(SPAN)
    with mock.patch.object(asyncio, "timeout", wraps=asyncio.timeout) as timeout:
        assert STOP_S * 0.9 < await _stop_s(export) < HANG_S
    timeout.assert_called_once_with(1.0)


async def test_shutdown_does_not_wait_for_an_unreachable_collector(
    silent: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "10")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", str(NEVER_S))
    export = SpanExport("n0", "dht")
    export(SPAN)
    await until(lambda: export._away)
    monkeypatch.setattr("agi.core.dht.observability.span_export.STOP_S", NEVER_S)
    assert await _stop_s(export) < HANG_S


@pytest.mark.parametrize(
    ("name", "value", "used"),
    [
        ("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "7", 7),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "8", 8),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "", TIMEOUT_S),  # The specification treats it as unset.
    ],
)
def test_collector_timeout_is_configurable(
    silent: None, monkeypatch: pytest.MonkeyPatch, name: str, value: str, used: float
) -> None:
    monkeypatch.setenv(name, value)
    exporter: Any = SpanExport("n0", "dht")._processor.span_exporter
    assert exporter._timeout == used


def test_variables_that_the_sdk_refuses_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_COMPRESSION", "zip")
    with pytest.raises(ConfigError, match="OTEL_EXPORTER_OTLP_COMPRESSION"):
        SpanExport("n0", "dht")


def test_missing_packages_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "opentelemetry.exporter.otlp.proto.grpc.trace_exporter", None)
    with pytest.raises(ConfigError, match="pip install"):
        SpanExport("n0", "dht")

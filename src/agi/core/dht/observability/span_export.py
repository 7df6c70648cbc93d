"""Exports a node's spans to a collector with OTLP over gRPC, configured by the OTEL_EXPORTER_OTLP_* variables.

The OpenTelemetry SDK encodes and sends spans in its own thread. That thread competes with the event loop for CPU, so
spans are rate-limited.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import Sequence

from agi.core.dht.errors import ConfigError
from agi.core.dht.observability.tracing import TraceSpan
from agi.core.dht.runtime.throttle import Throttle
from agi.core.dht.runtime.version import program_version
from agi.core.dht.runtime.working_directory import absolute

SPANS_PER_S = 500
TIMEOUT_S = 1
"""The timeout for sending one batch of tracing spans to the collector, unless an OTEL_EXPORTER_OTLP_* timeout variable
overrides it."""
TIMEOUTS = "OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "OTEL_EXPORTER_OTLP_TIMEOUT"
STOP_S = 1.0
"""How long a stopping node waits to flush its last spans, unless the collector is known to be down."""


def is_disabled() -> bool:
    """Returns whether OpenTelemetry is disabled globally with OTEL_SDK_DISABLED."""
    return os.environ.get("OTEL_SDK_DISABLED", "").strip().lower() == "true"


class SpanExport:
    """Exports one node's spans. Raises ConfigError if the SDK is missing or rejects its environment variables."""

    def __init__(self, node_id: str, cluster: str) -> None:
        try:
            from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
            from opentelemetry.sdk.resources import OTELResourceDetector, Resource
            from opentelemetry.sdk.trace import ReadableSpan
            from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExportResult
            from opentelemetry.sdk.util.instrumentation import InstrumentationScope
            from opentelemetry.trace import SpanContext, SpanKind, Status, StatusCode, TraceFlags
        except ImportError:
            raise ConfigError("observability.export_spans needs: pip install 'agi-hpc[tracing]'") from None
        for name, path in list(os.environ.items()):  # The node may have changed its working directory.
            if path and name.startswith("OTEL_EXPORTER_OTLP_") and name.endswith(("_CERTIFICATE", "_CLIENT_KEY")):
                os.environ[name] = str(absolute(path))
        about = {"service.name": "agi-dht", "service.namespace": cluster, "service.instance.id": node_id}
        # OTEL_SERVICE_NAME and OTEL_RESOURCE_ATTRIBUTES take precedence.
        resource = Resource.create({**about, "service.version": program_version()}).merge(
            OTELResourceDetector().detect()
        )
        timeout = None if any(os.environ.get(name, "").strip() for name in TIMEOUTS) else TIMEOUT_S
        self._away = False
        """Whether the collector may be down: the last attempt to send it spans failed or has not finished."""

        class Exporter(OTLPSpanExporter):
            def export(exporter, spans: Sequence[ReadableSpan]) -> SpanExportResult:  # noqa: N805  # `self` is taken
                self._away = True
                result = super().export(spans)
                self._away = result is not SpanExportResult.SUCCESS
                return result

        try:
            self._processor = processor = BatchSpanProcessor(Exporter(timeout=timeout))
        except Exception as error:  # noqa: BLE001  # The SDK raises a different type for each variable.
            raise ConfigError(f"observability.export_spans: invalid OpenTelemetry variables: {error}") from None
        self._throttle = Throttle(SPANS_PER_S)
        scope = InstrumentationScope("agi.core.dht", program_version())
        sampled = TraceFlags(TraceFlags.SAMPLED)

        def send(span: TraceSpan) -> None:
            trace_id = int(span.trace_id, 16)
            attributes: dict[str, str | int | float] = {"agi.dht.keys": span.keys}
            if span.sync_us:
                attributes["agi.dht.sync_ms"] = span.sync_us / 1000
            if span.error:
                attributes["error.type"] = span.error
            processor.on_end(
                ReadableSpan(
                    name=span.name,
                    context=SpanContext(trace_id, int(span.span_id, 16), is_remote=False, trace_flags=sampled),
                    parent=SpanContext(trace_id, int(span.parent_id, 16), is_remote=True, trace_flags=sampled),
                    resource=resource,
                    attributes=attributes,
                    status=Status(StatusCode.ERROR if span.error else StatusCode.UNSET),
                    kind=SpanKind.SERVER,
                    start_time=span.began_us * 1000,
                    end_time=(span.began_us + span.took_us) * 1000,
                    instrumentation_scope=scope,
                )
            )

        self._send = send

    def __call__(self, span: TraceSpan) -> None:
        if self._throttle.allows(span.began_us / 1e6):
            self._send(span)

    async def stop(self) -> None:
        """Flushes the remaining spans, with a short timeout. The SDK alone would wait for many seconds."""
        loop = asyncio.get_running_loop()
        sent = asyncio.Event()
        away = self._away

        def end() -> None:
            self._processor.shutdown()  # type: ignore[no-untyped-call]  # The SDK has no annotation here.
            with contextlib.suppress(RuntimeError):  # The event loop has already closed.
                loop.call_soon_threadsafe(sent.set)

        threading.Thread(target=end, name="last spans", daemon=True).start()
        if away:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STOP_S):
                await sent.wait()

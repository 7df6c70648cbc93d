"""Distributed tracing of client calls.

The application controls sampling: a call gets a span only if it is made inside a sampled span. Its messages then carry
the span id, so that the nodes' spans become its children (observability/tracing.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, TypeVar

from agi.core.dht.errors import DHTError, InvalidRequest, from_wire
from agi.core.dht.observability.metrics import ANSWERS
from agi.core.dht.observability.tracing import Parent
from agi.core.dht.protocol.wire.messages import OpResult
from agi.core.dht.runtime.version import program_version

if TYPE_CHECKING:
    from opentelemetry.trace import Span, TracerProvider

T = TypeVar("T")
Provider: TypeAlias = "TracerProvider | bool"
"""The type of the clients' `tracing` argument."""


class CallSpan(Protocol):
    """The span of an in-flight call. `header` is the trace context that its messages carry after the correlation id."""

    header: str

    def joins(self, other: Any) -> None:
        """Links this tracing span to the span of another call that is sent in the same message. A message carries only
        one trace context, so the nodes' spans become children of the other call's span."""

    def end(self, error: BaseException | None) -> None: ...


class Tracing(Protocol):
    cluster: str
    """The cluster's name, once it is known."""

    def wanted(self) -> bool:
        """Returns whether the current call should be traced, which is the case if it is made inside a sampled span."""

    def begin(self, operation: str, keys: int = 1) -> CallSpan:
        """Starts and returns the span of a call."""


def _no_error(result: object) -> None:
    """The default for `error_in`: no result carries an error."""


async def await_in_span(
    call: CallSpan, work: Awaitable[T], error_in: Callable[[T], BaseException | None] = _no_error
) -> T:
    """Awaits `work` and returns its result, then ends the call's tracing span, recording any error. `error_in` extracts
    an error that is returned in the result instead of being raised."""
    error: BaseException | None = None
    try:
        result = await work
        error = error_in(result)
        return result
    except BaseException as failure:
        error = failure
        raise
    finally:
        call.end(error)


class TracedFutures(list["asyncio.Future[Any]"]):
    """The futures of calls that share a message. The message carries the span of the first traced call, and the other
    spans link to that one.

    Sending each traced call in its own message would be the largest cost of tracing, because other batches would wait
    for it or be sent half full.

    Attributes:
        header: the trace context that the message carries; empty if no call is traced.
    """

    __slots__ = ("_first", "_operation", "_tracing", "header")

    def __init__(self, tracing: Tracing, operation: str) -> None:
        self._tracing = tracing
        self._operation = operation
        self._first: CallSpan | None = None
        self.header = ""

    def append(self, future: asyncio.Future[Any]) -> None:
        """Adds a call's future to the batch, and starts a tracing span for the call if the caller is being traced."""
        list.append(self, future)
        if not self._tracing.wanted():
            return
        call = self._tracing.begin(self._operation)
        future.add_done_callback(partial(_done, call))
        if self._first is None:
            self._first = call
            self.header = call.header
        else:
            call.joins(self._first)


def _done(call: CallSpan, future: asyncio.Future[Any]) -> None:
    error = asyncio.CancelledError() if future.cancelled() else future.exception()
    if error is None:
        result = future.result()
        if isinstance(result, OpResult) and result.error is not None:
            error = from_wire(*result.error)
    call.end(error)


class OpenTelemetry:
    """Creates spans through the OpenTelemetry API, following its semantic conventions for databases.

    Args:
        given: a tracer provider, or True for the global one.
    """

    def __init__(self, given: Provider) -> None:
        try:
            from opentelemetry import context, trace
        except ImportError:
            raise InvalidRequest("tracing needs OpenTelemetry: pip install 'agi-hpc[otel]'") from None
        provider = None if isinstance(given, bool) else given
        self._tracer = trace.get_tracer("agi.core.dht", program_version(), provider)
        self._context: Callable[[], Any] = context.get_current
        (self._key,) = trace.set_span_in_context(trace.INVALID_SPAN, context.Context())
        self._kind = trace.SpanKind.CLIENT
        self.cluster = ""

    def wanted(self) -> bool:
        # Creating an unsampled span through the SDK takes ten times as long as this, and `get_current_span` twice.
        span = self._context().get(self._key)
        return span is not None and bool(span.get_span_context().trace_flags & 1)

    def begin(self, operation: str, keys: int = 1) -> _OpenTelemetrySpan:
        about: dict[str, Any] = {"db.system.name": "agi-dht", "db.operation.name": operation}
        about["db.namespace"] = self.cluster
        if keys > 1:
            about["agi.dht.keys"] = keys
        span = self._tracer.start_span(f"{operation} {self.cluster}", kind=self._kind, attributes=about)
        return _OpenTelemetrySpan(span)


class _OpenTelemetrySpan:
    def __init__(self, span: Span) -> None:
        self._span = span
        context = span.get_span_context()
        self.header = f" {Parent(f'{context.trace_id:032x}', f'{context.span_id:016x}')}"

    def joins(self, other: _OpenTelemetrySpan) -> None:
        self._span.add_link(other._span.get_span_context())

    def end(self, error: BaseException | None) -> None:
        """Ends the span. Error messages are omitted because they may contain keys."""
        from opentelemetry.trace import StatusCode

        if error is not None and not isinstance(error, ANSWERS):
            self._span.set_attribute("error.type", type(error).__name__)
            if isinstance(error, DHTError):
                self._span.set_attribute("db.response.status_code", str(error.code))
            self._span.set_status(StatusCode.ERROR)
        self._span.end()

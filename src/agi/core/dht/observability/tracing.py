"""Distributed tracing: how long each step of a request took on each node.

The caller decides whether to trace a request, by appending a `traceparent` (W3C Trace Context) to its correlation id.
Nodes record a span for each such message, and keep the most recent spans for queries.
An untraced message costs only a length check on its correlation id.
"""

from __future__ import annotations

import re
import secrets
from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from agi.core.dht.observability.metrics import LATENCY_BUCKETS_S
from agi.core.dht.runtime.clock import Clock

SPANS_KEPT = 1000
TRACED_LEAST = 55
"""The length of a W3C `traceparent` value. A request whose correlation id is shorter cannot contain one, so it is not
traced."""
_PARENT = re.compile(r"(?:^| )00-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})$")
_LATER = re.compile(r"(?!00|ff)[0-9a-f]{2}(-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2})(?:-.*)?")
"""Matches a W3C `traceparent` header of a version after 00. Such headers start like version 00 and may append fields.
Version ff is invalid."""


class Parent(msgspec.Struct, frozen=True):
    """The trace context of a parent span.

    >>> parent = Parent.found_in("c1:7 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-03")
    >>> parent.trace_id, parent.span_id
    ('0af7651916cd43dd8448eb211c80319c', 'b7ad6b7169203331')
    >>> Parent.found_in("c1:7") is None
    True
    """

    trace_id: str
    span_id: str

    @classmethod
    def found_in(cls, trace: str) -> Parent | None:
        """Extracts the trace context from a correlation id. Returns None if it has none or is not sampled."""
        found = _PARENT.search(trace) if len(trace) >= TRACED_LEAST else None
        # The lowest bit of the flags is the `sampled` flag.
        return cls(found[1], found[2]) if found is not None and int(found[3], 16) & 1 else None

    @classmethod
    def from_header(cls, header: str) -> Parent | None:
        """Parses a caller's `traceparent` header of any version."""
        later = _LATER.fullmatch(header)
        return cls.found_in(f"00{later[1]}" if later is not None else header)

    @classmethod
    def new(cls, trace_id: str = "") -> Parent:
        """Returns a new span context in the given trace, or in a new trace."""
        return cls(trace_id or secrets.token_hex(16), secrets.token_hex(8))

    def __str__(self) -> str:
        return f"00-{self.trace_id}-{self.span_id}-01"


class TraceSpan(msgspec.Struct):
    """A tracing span: the timing of one step of a request on one node, such as a replica's write."""

    trace_id: str
    span_id: str
    parent_id: str
    name: str
    node_id: str
    began_us: int
    """The start time by the node's clock."""
    took_us: int
    keys: int
    sync_us: int = 0
    """How much of the duration a write spent waiting for the disk."""
    error: str = ""
    """The class name of the error, if the step failed."""


class Example(NamedTuple):
    """A traced request that serves as an example for one bucket of a latency histogram (an OpenMetrics exemplar)."""

    trace_id: str
    took_s: float
    at_s: float


class TraceSpans:
    """One node's most recent tracing spans, each the timing of one step of a request.

    Attributes:
        examples: the latest exemplar for each span name and bucket.
    """

    def __init__(self, node_id: str, clock: Clock) -> None:
        self._node_id = node_id
        self._clock = clock
        self._kept: deque[TraceSpan] = deque(maxlen=SPANS_KEPT)
        self.examples: dict[str, dict[int, Example]] = {}
        self.export: Callable[[TraceSpan], None] | None = None
        """An optional callback that receives every finished span, to send it to an OpenTelemetry collector
        (observability/span_export.py)."""

    def ended(
        self,
        parent: Parent,
        name: str,
        took_s: float,
        keys: int,
        span_id: str = "",
        *,
        sync_s: float = 0.0,
        error: str = "",
    ) -> None:
        """Records a tracing span for a step of a request that has just finished."""
        took_us = int(took_s * 1e6)
        began_us = self._clock.wall_ms() * 1000 - took_us
        span_id = span_id or secrets.token_hex(8)
        span = TraceSpan(parent.trace_id, span_id, parent.span_id, name, self._node_id, began_us, took_us, keys)
        span.sync_us = int(min(sync_s, took_s) * 1e6)
        span.error = error
        self._kept.append(span)
        example = Example(parent.trace_id, took_s, self._clock.wall_ms() / 1000)
        self.examples.setdefault(name, {})[bisect_left(LATENCY_BUCKETS_S, took_s)] = example
        if self.export is not None:
            self.export(span)

    def of(self, trace_id: str) -> list[TraceSpan]:
        """Returns this node's recent spans that belong to a trace, or all of them if `trace_id` is empty."""
        return [span for span in self._kept if trace_id in ("", span.trace_id)]

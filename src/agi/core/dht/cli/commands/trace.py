"""`agi-dht trace`: follows one request through the cluster."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import click

from agi.core.dht import system
from agi.core.dht.cli import output
from agi.core.dht.cli.connection import addresses, cluster_options, connection_options, find_timeout_s
from agi.core.dht.client.api.base import core_of
from agi.core.dht.errors import DHTError, InvalidRequest
from agi.core.dht.observability.tracing import Parent
from agi.core.dht.types import encode_key

LATE_S = 0.2
"""How long to wait after the traced request before fetching its tracing spans. A put returns once a quorum has it, so
the other replicas may still be working."""


class SingleTraceRecorder:
    """A tracer that records all of a client's calls in a single trace."""

    def __init__(self) -> None:
        self.cluster = ""
        self.first = Parent.new()
        self.spans: list[dict[str, Any]] = []
        self.silent: dict[str, str] = {}
        """Node id -> error, for nodes whose spans could not be fetched."""

    def wanted(self) -> bool:
        return True

    def begin(self, operation: str, keys: int = 1) -> _TracedCall:
        return _TracedCall(self, operation, keys)


class _TracedCall:
    def __init__(self, trace: SingleTraceRecorder, name: str, keys: int) -> None:
        own = Parent.new(trace.first.trace_id)
        self.header = f" {own}"
        self._began = time.perf_counter()
        self._span = {"span_id": own.span_id, "parent_id": "", "name": name, "node_id": "", "keys": keys}
        self._trace = trace

    def joins(self, other: Any) -> None:
        """Does nothing. The client calls this to link the tracing spans of requests that it batches together, but
        `agi-dht trace` makes only one request."""

    def end(self, error: BaseException | None) -> None:
        took_us = int((time.perf_counter() - self._began) * 1e6)
        timing = {"took_us": took_us, "sync_us": 0, "error": "" if error is None else str(error)}
        self._trace.spans.append({**self._span, **timing})


@click.command()
@click.argument("what", type=click.Choice(["get", "put", "delete"]))
@click.argument("key")
@click.argument("value", required=False)
@cluster_options(level=True)
def trace(what: str, key: str, value: str | None) -> None:
    """Make one request and show where its time went.

    The first line is the request as this client saw it. Below it is each participating node with its own share of the
    time. The remainder is network and queueing time. A put completes before the last replica has responded. `disk` is
    the time that a write waited for its fsync.

    --json prints {"trace_id", "spans": [{"span_id", "parent_id": empty for the request itself, "name", "node_id": empty
    for this client, "took_us", "sync_us", "keys", "error"}], "silent": {node: why its spans are missing}}.

    Examples:

        agi-dht trace get agent:42

        agi-dht trace put agent:42 hello --consistency ALL
    """
    if (what == "put") != (value is not None):
        raise InvalidRequest("put requires KEY and VALUE; get and delete take only KEY")
    recorder = SingleTraceRecorder()
    error = system.run(_run(recorder, what, key, value))
    spans = recorder.spans
    if output.as_json():
        output.document({"trace_id": recorder.first.trace_id, "spans": spans, "silent": recorder.silent})
    else:
        output.table(("request", "where", "took", "disk"), [_row(depth, span) for depth, span in _tree(spans, "")])
        for name, why in recorder.silent.items():
            output.note(f"no spans from {name}: {why}")
    if error is not None:
        raise error


async def _run(recorder: SingleTraceRecorder, what: str, key: str, value: str | None) -> DHTError | None:
    """Makes the request and collects the tracing spans that the nodes recorded for it. Returns the request's error, if
    any."""
    from agi.core.dht.client import DHTClient

    connect, timeout, consistency = connection_options()
    encode_key(key)  # Reject an invalid key before a store is created.
    known = addresses(connect, create=what == "put")
    client = DHTClient(timeout=timeout, read_consistency=consistency, write_consistency=consistency)
    core_of(client).tracing = recorder
    async with client:
        await client.connect(known, timeout=find_timeout_s(timeout, len(known)))
        error: DHTError | None = None
        try:
            if value is not None:
                await client.put(key, value.encode("utf-8", "surrogateescape"))
            else:
                await (client.get(key) if what == "get" else client.delete(key))
        except DHTError as failure:
            error = failure
        await asyncio.sleep(LATE_S)
        recorder.spans += map(dict, await client.spans(recorder.first.trace_id, silent=recorder.silent))
    return error


def _tree(spans: list[dict[str, Any]], parent: str, depth: int = 0) -> list[tuple[int, dict[str, Any]]]:
    rows = []
    for span in spans:
        if span["parent_id"] == parent:
            rows += [(depth, span), *_tree(spans, span["span_id"], depth + 1)]
    return rows


def _row(depth: int, span: dict[str, Any]) -> tuple[str, str, str, str]:
    failed = f": {span['error']}" if span["error"] else ""
    sync_us = span.get("sync_us")
    disk = f"{sync_us / 1000:.2f} ms" if sync_us else ""
    name = f"{'  ' * depth}{span['name']}{failed}"
    return name, span["node_id"] or "this client", f"{span['took_us'] / 1000:.2f} ms", disk

"""A node's `/metrics`, `/healthz` and `/readyz` endpoints."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

import msgspec
from prometheus_client.exposition import generate_latest
from prometheus_client.openmetrics import exposition as openmetrics

from agi.core.dht.node.http.console import Console
from agi.core.dht.node.http.console_source import NodeSource
from agi.core.dht.node.http.prometheus import NodeSamples
from agi.core.dht.node.http.server import Answer, HttpServer, PageRequest, Route
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.node.replication_status import under_replication_reasons
from agi.core.dht.security.identity import Identity
from agi.core.dht.transport.trust import plaintext_reason

_openmetrics: Callable[[NodeSamples], bytes] = openmetrics.generate_latest
OPEN_PAGES = ("/healthz", "/readyz")
"""Unauthenticated endpoints, because Kubernetes and load balancers present no certificate."""
METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"


def admin_server(node: ClusterNode) -> HttpServer:
    """Returns the node's HTTP server, not yet listening."""
    guard = node.guard
    console = Console(NodeSource(node), node.clock, node.address)

    async def pages(request: PageRequest) -> Answer | None:
        return await (_metrics(node, request) if request.path == "/metrics" else console(request))

    if guard is None:
        return HttpServer(_routes(node), pages=pages, actions=console.answer_post)
    return HttpServer(
        routes=_routes(node),
        identity=guard.identity,
        known=guard.knows,
        open_pages=OPEN_PAGES,
        pages=pages,
        admissions=guard.admissions,
        actions=console.answer_post,
        on_refused=lambda peer: node.refusals.add(
            "request_refused", plaintext_reason(guard.identity, "HTTP"), peer=peer
        ),
    )


def decommissioned_server(reason: str, identity: Identity | None = None) -> HttpServer:
    """Returns the HTTP server of a decommissioned node, whose health probes report it as alive but not ready. It uses
    TLS if given an identity."""

    async def healthz() -> Answer:
        return _json({"status": "ok"}, 200)

    async def readyz() -> Answer:
        return _json({"ready": False, "reason": reason, "node_id": "", "replication": []}, 503)

    routes = {"/healthz": healthz, "/readyz": readyz}
    return HttpServer(routes, identity, known=lambda who: who is not None, open_pages=OPEN_PAGES)


def _routes(node: ClusterNode) -> dict[str, Route]:
    async def healthz() -> Answer:
        """The liveness probe. A supervisor restarts the process if it fails."""
        if node.fatal is None:
            return _json({"status": "ok"}, 200)
        return _json({"status": "failed", "reason": str(node.fatal)}, 503)

    async def readyz() -> Answer:
        """The readiness probe. A load balancer sends no requests while it fails.

        The body says why the node is not ready, and also lists any known under-replication, which does not affect the
        status code.
        """
        reason = node.waiting_for
        body = {
            "ready": not reason,
            "reason": reason,
            "node_id": node.node_id,
            "replication": under_replication_reasons(node),
        }
        if node.auditor is not None:
            body["audit_trouble"] = node.auditor.trouble
        return _json(body, 503 if reason else 200)

    return {"/healthz": healthz, "/readyz": readyz}


async def _metrics(node: ClusterNode, request: PageRequest) -> Answer:
    """Returns the node's metrics, as OpenMetrics if the scraper accepts it. Only that format has trace exemplars."""
    reads = None if request.who is None else partial(NodeSource(node).reads, request.who)
    samples = NodeSamples(node, await node.store_stats(), reads)
    if "application/openmetrics-text" in request.headers.get("accept", ""):
        return Answer(_openmetrics(samples), openmetrics.CONTENT_TYPE_LATEST)
    return Answer(generate_latest(samples), METRICS_TYPE)


def _json(body: Mapping[str, object], status: int) -> Answer:
    """Returns a probe's response."""
    brief = {name: body[name] for name in ("status", "ready") if name in body}
    return Answer(msgspec.json.encode(body) + b"\n", status=status, brief=msgspec.json.encode(brief) + b"\n")

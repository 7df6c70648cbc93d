"""Audited clusters, and the exchange of their chain heads."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from pathlib import Path

from cluster import CLOCK

from agi.core.dht.node.auth.audit import Auditor
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.observability.audit import CHAIN_FIELD, AuditLog


def audited(folder: Path) -> Callable[[int], Auditor]:
    return lambda i: Auditor(AuditLog(folder / f"n{i}", 1 << 30), "writes", CLOCK)


async def tell(node: ClusterNode | None) -> int:
    """Sends the node's chain head to its witnesses now."""
    assert node is not None
    assert node.auditor is not None
    assert node.audit_witnesses is not None
    node.auditor.log.sync(node.auditor.log.head)
    return await node.audit_witnesses.tell(node.audit_witnesses.signed_head())


def made_again(path: Path, first: int) -> None:
    """Rewrites the log from this line on, with a valid hash chain."""
    lines = path.read_bytes().splitlines()
    chain = lines[first - 1][-66:-2]
    for at in range(first, len(lines)):
        body = lines[at].rpartition(CHAIN_FIELD)[0].replace(b"secret", b"nothing")
        chain = hashlib.sha256(chain + body).hexdigest().encode()
        lines[at] = body + CHAIN_FIELD + chain + b'"}'
    path.write_bytes(b"\n".join(lines) + b"\n")

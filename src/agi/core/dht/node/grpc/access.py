"""Authenticates, authorizes and audits gRPC calls."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from agi.core.dht.errors import DHTError, IdentityRefused, to_wire
from agi.core.dht.node.auth.audit import Auditor
from agi.core.dht.node.auth.guard import Guard
from agi.core.dht.node.grpc.messages import Context, ServiceCall, Stage
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.protocol.access import Permissions, Principal
from agi.core.dht.protocol.catalog import refused
from agi.core.dht.protocol.wire import messages
from agi.core.dht.security.admissions import Admission
from agi.core.dht.transport.grpc import caller_of
from agi.core.dht.transport.grpc_proxy import caller_address, connection_of
from agi.core.dht.transport.sessions import author_of


def identify(node: ClusterNode, context: Context) -> None:
    """Records a connection's user on a health check, which may be its only kind of call, so that the connection is
    closed when the user loses access."""
    if node.guard is None:
        return
    if (admission := connection_of(context.peer()).admission) is not None:
        admission.who = caller_of(context)


def authenticate(node: ClusterNode, guard: Guard, who: Principal | None, peer: str) -> None:
    """Authenticates a call over TLS. Raises IdentityRefused.

    gRPC performs the TLS handshake, so a connection's user is known only from its calls.
    """
    connection = connection_of(peer)
    admission = connection.admission
    try:
        guard.check(who)
        if admission is not None:
            admission.who = who
            guard.identity.recheck(who, admission.ca_removals)
    except IdentityRefused as error:
        node.refusals.add("call_refused", str(error), peer=connection.address, name=author_of(who, "gRPC"))
        if admission is not None:
            admission.end(error)
        raise


def audit_login(auditor: Auditor, who: Principal | None, peer: str) -> None:
    """Logs a connection's first call as its login."""
    connection = connection_of(peer)
    if not connection.has_called:
        connection.has_called = True
        auditor.greeted(author_of(who, "gRPC"), connection.address)


def audit(node: ClusterNode, call: ServiceCall, level: int, event: str, keys: Callable[[], Iterable[str]]) -> None:
    """Audits a call if the audit level requires it. Raises StorageError, in which case the call must not run."""
    auditor = node.auditor
    if auditor is not None and level <= auditor.level:
        who = author_of(call.who, getattr(call.request, "client_id", "") or "gRPC")
        auditor.write(event, who, caller_address(call.context.peer()), list(keys()), call.trace)


def authorize(node: ClusterNode, message: messages.Message, call: ServiceCall) -> None:
    """Checks the caller's permissions for a message. Raises AccessDenied, unless only some keys of a batch are
    denied: those keys then fail individually."""
    if call.permissions is None:
        return
    if denials := refused(call.permissions, message):
        node.deny(caller_address(call.context.peer()), call.who, message)
        assert node.guard is not None
        denial = node.guard.denial(call.who, call.permissions)
        batch = getattr(call, "batch", None)
        if batch is None or isinstance(denials, bool) or len(denials) == len(batch.keys):
            raise denial
        batch.refuse(denials, to_wire(denial))


async def run_while_allowed(
    node: ClusterNode, guard: Guard, message: messages.Message, call: ServiceCall, run: Callable[[], Awaitable[Any]]
) -> Any:
    """Runs a call, and interrupts it if its caller loses the permission (W13)."""
    scope = asyncio.timeout(None)
    reasons = list[DHTError]()

    def end(error: DHTError) -> None:
        reasons.append(error)
        scope.reschedule(0)

    def permit(permissions: Permissions | None) -> None:
        call.permissions = permissions
        if permissions is not None and refused(permissions, message):
            node.deny(caller_address(call.context.peer()), call.who, message)
            raise guard.denial(call.who, permissions)

    admission = Admission(end, call.who, apply_permissions=permit)
    guard.admissions.add(admission)
    try:
        async with scope:
            return await run()
    except TimeoutError:
        if not reasons:
            raise
        if call.stage is Stage.WRITING:
            call.stage = Stage.WRITTEN
        raise reasons.pop() from None
    finally:
        guard.admissions.discard(admission)

"""Supervises the sidecar process that serves the Redis protocol (redis/port.py).

It is a separate process because it uses as much CPU as the node and must not delay the node's replies. It inherits the
bound sockets, so no connection is refused while it restarts. Its stdin carries certificate updates and pub/sub messages
from other nodes, and closes when the node exits.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Sequence

import msgspec
import structlog

from agi.core.dht.node.handlers.pubsub import PortFeed
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.runtime import working_directory

_log = structlog.get_logger("agi.core.dht.node.lifecycle.redis_sidecar")

MODULE = "agi.core.dht.redis.port"
PAUSE_S, PAUSE_S_MAX = 0.2, 10.0
"""The initial and maximum restart backoff, which doubles after each exit."""
STEADY_S = 60.0
"""If the Redis sidecar process ran this long before it exited, the delay before its restart returns to the minimum."""
POLL_S = 1.0
"""How often to check whether the sidecar needs the node's renewed certificate."""
STOP_S = 3.0
BACKLOG = 1024


class SidecarMessage(msgspec.Struct):
    """A message from a node to its Redis sidecar process, sent as a JSON line on stdin. The first has the settings, and
    later ones only `identity` or `heard`.

    Attributes:
        address: the node's address.
        unix_path: the node's Unix socket, over which the sidecar acts on behalf of its users.
        sockets: the file descriptors to listen on.
        identity: the node's key, certificate and CA certificates as PEM. Empty without TLS.
        heard: a pub/sub message from another node (protocol/access.py, PUBLISH).
        plain: whether a port with TLS also accepts plaintext connections.
    """

    identity: str = ""
    node_id: str = ""
    address: str = ""
    unix_path: str = ""
    sockets: list[int] = []
    flush: bool = False
    log_level: str = "info"
    log_format: str = "auto"
    heard: bytes = b""
    plain: bool = False


def _line_of(heard: bytes) -> bytes:
    return msgspec.json.encode(SidecarMessage(heard=heard)) + b"\n"


async def supervise_redis_sidecar(node: ClusterNode, sockets: Sequence[socket.socket]) -> None:
    """Runs the sidecar until cancelled, restarting it whenever it exits."""
    loop = asyncio.get_running_loop()
    for sock in sockets:
        sock.listen(BACKLOG)  # Connections queue up while the sidecar starts.
    pause_s = PAUSE_S
    while True:
        began = loop.time()
        code: int | None = None
        try:
            code = await _run(node, sockets)
        except OSError as error:  # The process could not be spawned, or its stdin broke.
            _log.warning("redis_port_not_started", reason=str(error))
        if loop.time() - began > STEADY_S:
            pause_s = PAUSE_S
        _log.error("redis_port_ended", exit_code=code, starts_again_s=pause_s)
        await asyncio.sleep(pause_s)
        pause_s = min(PAUSE_S_MAX, 2 * pause_s)


async def _run(node: ClusterNode, sockets: Sequence[socket.socket]) -> int:
    """Runs the sidecar once and returns its exit code."""
    settings = node.config.observability
    descriptors = [sock.fileno() for sock in sockets]
    # The sidecar must not inherit the identity of the user who started the node.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("AGI_DHT_")}
    process = await asyncio.create_subprocess_exec(
        *working_directory.module_command(MODULE),
        stdin=asyncio.subprocess.PIPE,
        pass_fds=descriptors,
        env=environment,
        cwd=working_directory.for_children(),
    )
    assert process.stdin is not None
    order = SidecarMessage(
        _identity(node), node.node_id, node.address, node.unix_path, descriptors, node.config.redis.flush,
        settings.log_level, settings.log_format, plain=node.guard is not None and node.guard.identity.plain,
    )  # fmt: skip
    ended = asyncio.get_running_loop().create_task(process.wait(), name="redis port ends")
    try:
        process.stdin.write(msgspec.json.encode(order) + b"\n")
        node.on_pubsub = PortFeed(process.stdin, _line_of)
        while not ended.done():
            await asyncio.wait((ended,), timeout=POLL_S)
            if (now := _identity(node)) != order.identity:
                order.identity = now
                process.stdin.write(msgspec.json.encode(SidecarMessage(now)) + b"\n")
        return ended.result()
    finally:
        node.on_pubsub = None
        process.stdin.close()
        try:
            await asyncio.wait((ended,), timeout=STOP_S)
        finally:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()


def _identity(node: ClusterNode) -> str:
    identity = None if node.guard is None else node.guard.identity
    return "" if identity is None else b"".join(identity.parts).decode()

"""Watches over gRPC. The node subscribes on the caller's behalf, and streams the events."""

from __future__ import annotations

from agi.core.dht.node.grpc.gateway import Gateway
from agi.core.dht.node.grpc.messages import RESPONSE_BYTES_MAX, ServiceCall
from agi.core.dht.node.grpc.parts import parts_reader
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.wire import messages
from agi.core.dht.watch.inbox import Events
from agi.core.dht.watch.reassembly import OmittedValue, Reassembler

WATCHED_BYTES_MAX = RESPONSE_BYTES_MAX - 2048
"""The default size limit for a value in a watch event. A larger value is omitted, because it would exceed gRPC's
default message limit of 4 MiB and break the stream each time it is reopened. The 2 KiB to spare are for the key."""


async def watch(gateway: Gateway, native: messages.Follow, call: ServiceCall) -> None:
    """Streams changes until the caller cancels. Watches have their own limit and do not count towards CALLS_MAX."""
    gateway.node.ready_coordinator()
    events = Events()
    watches = gateway.node.relayed_watches
    listener = Reassembler(watches.watch_manager, events, parts_reader(gateway.node, call), call.budget_s, limited=True)
    value_bytes_max = call.request.value_bytes_max or WATCHED_BYTES_MAX

    gateway.in_flight -= 1
    try:
        watches.open(native.start, native.end, listener, call.budget_s)
        while True:
            await events.wait(lambda: len(events) > 0, None)
            event = events.take()
            if events.clear_full_if_drained():
                listener.resume()

            message = pb.WatchEvent(key=event.key, version=event.version, complete=event.complete)
            if isinstance(event.value, OmittedValue) or len(event.value or b"") > value_bytes_max:
                message = pb.WatchEvent(left_out=event.key, version=event.version)
            elif event.value is not None:
                message.value = event.value
            else:
                message.gone = not event.complete
            await call.context.write(message)
    finally:
        gateway.in_flight += 1
        listener.close()

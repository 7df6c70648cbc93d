"""The calls of the mix for event streams."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Iterator

from agi.core.dht import Stream, StreamEvent, Transaction, errors
from lab.swarm.caller import NOT_WRITTEN, Caller
from lab.swarm.stream_model import StreamModel

KEPT = "kept"
BRIEF = "brief"
"""This stream is closed and deleted, and expires."""
MAX_LENGTH = 9
MAX_BYTES = 700
NAMES = KEPT, "length", "bytes", BRIEF
FOLLOW_S = 0.3


@contextlib.contextmanager
def _stream(caller: Caller, name: str = "") -> Iterator[tuple[Stream[bytes], StreamModel]]:
    """Chooses a stream, and suppresses the errors that its limits and other clients explain."""
    world = caller.world
    name = name or caller.rng.choice((KEPT, *NAMES))
    stream = caller.client.stream(
        name,
        ttl_seconds=1.0 if name == BRIEF else None,
        max_length=MAX_LENGTH if name == "length" else None,
        max_bytes=MAX_BYTES if name == "bytes" else None,
    )
    if name not in world.streams:
        world.streams[name] = StreamModel(lambda text: world.find("model", f"{name}: {text}"), keeps_all=name == KEPT)
    explained = {KEPT: (), BRIEF: (errors.EventsDropped, errors.StreamClosed)}.get(name, (errors.EventsDropped,))
    with contextlib.suppress(*explained):
        yield stream, world.streams[name]


async def append(caller: Caller) -> None:
    with _stream(caller) as (stream, model):
        sender = model.new_sender()
        values = [model.send(sender, caller.value()) for _ in range(caller.rng.choice((1, 1, 2, 12)))]

        def send(timeout: float | None, tx: Transaction | None = None) -> Awaitable[int]:
            if len(values) == 1:
                return stream.append(values[0], timeout=timeout, tx=tx)
            return stream.append_many(values, timeout=timeout, tx=tx)

        try:
            if caller.rng.random() < 0.25 and len(values) < 12:
                offset = await caller.client.transact(lambda tx: send(None, tx), timeout=caller.timeout)
            else:
                offset = await send(caller.timeout)
        except (*NOT_WRITTEN, errors.StreamClosed):
            model.refuse(sender)
            raise
        model.acknowledge(values, caller.world.now(), offset)


async def write_events(caller: Caller) -> None:
    """Writes under one of few names, so that writers fence each other."""
    rng = caller.rng
    with _stream(caller) as (stream, model):
        sender = model.new_sender()
        values = []
        async with stream.writer(rng.choice("abc"), timeout=3 * caller.timeout) as writer:
            for _ in range(rng.randint(1, 8)):
                values.append(model.send(sender, caller.value()))
                await writer.write(values[-1])
                await asyncio.sleep(rng.choice((0.0, 0.0, 0.03)))
                if rng.random() < 0.3:
                    await writer.flush()
                    model.acknowledge(values, caller.world.now())
        model.acknowledge(values, caller.world.now())


async def read_events(caller: Caller, name: str = "") -> None:
    with _stream(caller, name) as (stream, model):
        after = 0 if name or caller.rng.getrandbits(1) else model.some_offset(caller.rng.random())
        began = caller.world.now()
        events: list[StreamEvent[bytes]] = []
        try:
            async for event in stream.read(after):
                events.append(event)
        finally:
            model.check_read(events, after)
        model.check_read(events, after, began)
        size = sum(len(event.value or b"") for event in events[:-1])
        if (stream.name == "length" and len(events) > MAX_LENGTH) or (stream.name == "bytes" and size > MAX_BYTES):
            caller.world.find("model", f"{stream.name} has {len(events)} events of over {size} bytes")


async def follow_events(caller: Caller) -> None:
    with _stream(caller) as (stream, model):
        after = model.some_offset(caller.rng.random())
        events: list[StreamEvent[bytes]] = []
        try:
            async with asyncio.timeout(FOLLOW_S) as limit, contextlib.aclosing(stream.follow(after)) as followed:
                async for event in followed:
                    events.append(event)
        except TimeoutError:
            if not limit.expired():
                raise
        finally:
            model.check_read(events, after)


async def end_stream(caller: Caller) -> None:
    with _stream(caller, BRIEF) as (stream, _), contextlib.suppress(errors.TimedOut):  # A clock may have stepped back.
        if caller.rng.random() < 0.3:
            await stream.close(timeout=caller.timeout)
        await stream.delete(timeout=caller.timeout)


async def read_all_streams(caller: Caller) -> None:
    for name in list(caller.world.streams):
        await read_events(caller, name)

"""The calls of the mix that try unusual arguments: invalid ones, counters at their limits, and typed metadata."""

from __future__ import annotations

import contextlib
import math
import random
from collections.abc import Awaitable, Callable
from datetime import UTC, date, datetime
from functools import partial
from typing import Any

import msgspec
import numpy as np

from agi.core.dht import errors
from agi.core.dht.client import NewItem
from agi.core.dht.client.api.base import core_of
from agi.core.dht.client.core.operations import new_op
from agi.core.dht.protocol.formats import metadata
from agi.core.dht.protocol.registers.consensus import ADD, COUNTER_MAX, IF_VERSION, PUT, WRITE_INTENT
from lab.swarm.caller import Caller

SCALARS = (None, True, False, 0, -7, 1 << 63, 2.5, "", "tea", "thé", date(2026, 3, 1), datetime(2026, 3, 1, tzinfo=UTC))
BAD_FIELDS: tuple[Any, ...] = (
    ["n"],
    {1: 1},
    {metadata.NESTED: ""},
    {"n": "\ud800"},
    {"n": 1 << 64},
    {"n": math.nan},
    {"n": b"bytes"},
    {"n": {"\ud800": 1}},
    {"n": np.ones((1,) * (metadata.DEPTH_MAX + 1))},
)
BAD_VECTORS: tuple[Any, ...] = (
    [1, 2],
    [1, 2, math.inf],
    [1, 2, "3"],
    {0: 1, 1: 1, 2: 1},
    np.ones((1, 1, 3)),
    np.ones((0, 3)),
    np.ones(3, complex),
    7,
)
BAD_OPERATIONS: tuple[dict[str, Any], ...] = (
    {"name": b"short"},
    {"key": b"k" * 2000},
    {"kind": 100},
    {"kind": WRITE_INTENT},
    {"kind": ADD, "delta": 1 << 63},
    {"condition": IF_VERSION},
    {"ttl_ms": -1},
    {"expires_ms": -1},
    {"fence": (b"", 1)},
    {"turn": bytes(17)},
)


async def invalid(caller: Caller) -> None:
    """Makes calls that must be refused. The model has no record of their values, so reading one is a finding."""
    client = caller.client
    rng = caller.rng
    timeout = caller.timeout
    key = caller.key(writes=True)
    value = caller.value()
    queue = client.queue("jobs")
    wrong: Any = rng.choice((-1, "1", math.nan))
    items = await client.collection("v:", dims=3, timeout=timeout)

    async def call(make: Callable[[], object]) -> None:
        make()

    calls: dict[str, Callable[[], Awaitable[object]]] = {
        "an empty key": lambda: client.put_many({key: value, "": value}),
        "a long key": lambda: client.put("k" * 2000, value),
        "a TTL": lambda: client.put(key, value, ttl_seconds=wrong),
        "a consistency level": lambda: client.put(key, value, consistency="most"),
        "a lease": lambda: client.try_lock("lock 0", ttl=wrong),
        "a queue's name": lambda: call(lambda: client.queue(rng.choice(("", "\ud800")))),
        "a job": lambda: queue.add_many([value, wrong]),
        "a delay": lambda: queue.add(value, delay=wrong),
        "dims": lambda: client.collection("fresh:invalid:", dims=wrong),
        "a metric": lambda: client.collection("fresh:invalid:", dims=1, metric=wrong),
        "a model": lambda: client.collection("fresh:invalid:", dims=1, model=[wrong]),  # type: ignore[arg-type]  # on purpose
    }
    for fields in BAD_FIELDS:
        calls[ascii(fields)] = partial(items.put, "item 0", [1, 1, 1], value, fields=fields)
    for vector in BAD_VECTORS:
        calls[ascii(vector)] = partial(items.put, "item 0", vector, value)
    for name in rng.sample(list(calls), 12):
        try:
            await calls[name]()
        except errors.InvalidRequest:
            continue
        caller.world.find("model", f"an invalid call succeeded: {name}, {wrong!r}")


async def malformed(caller: Caller) -> None:
    """Sends operations that only a faulty client would. Nodes must refuse them, and write nothing."""
    valid = msgspec.structs.replace(new_op(caller.key(writes=True), PUT, None), value=caller.value())
    caller.may_be_denied()
    async with await caller.new_client() as client:  # A refusal fails the whole batch, with other callers' operations.
        for change in caller.rng.sample(BAD_OPERATIONS, 6):
            with contextlib.suppress(errors.InvalidRequest):
                await core_of(client).execute(msgspec.structs.replace(valid, **change), caller.timeout)
                caller.world.find("model", f"an operation with {change} succeeded")


async def count_privately(caller: Caller) -> None:
    """Takes a private key through the limits of a counter. A refused increment must change nothing."""
    client = caller.client
    rng = caller.rng
    timeout = caller.timeout
    key = caller.fresh()
    start = rng.choice((b"-5", b"%d" % (COUNTER_MAX - 1), b"007", b"text"))
    number = int(start) if start[:1] in b"-9" else None
    await client.put(key, start, ttl_seconds=86_400, timeout=timeout)
    expires = True
    for _ in range(3):
        ttl = rng.choice((None, 0, 86_400))
        expected = None if number in (None, COUNTER_MAX) else (number or 0) + 1
        try:
            got = number = await client.incr(key, ttl_seconds=ttl, timeout=timeout)
            expires = expires if ttl is None else bool(ttl)
        except errors.NotACounter:
            got = None
        if got != expected:
            caller.world.find("model", f"incr after {start!r} must return {expected}; got {got}")
    entry = await client.get_entry(key, timeout=timeout)
    value = start if number is None else b"%d" % number
    if entry is None or (entry.value, entry.expires_ms is not None) != (value, expires):
        caller.world.find("model", f"a counter must be {value!r}, {expires=}; got {entry}")


def _field(rng: random.Random, depth: int = 2) -> Any:
    if not depth or rng.random() < 0.6:
        return rng.choice(SCALARS)
    values = [_field(rng, depth - 1) for _ in range(rng.randrange(3))]
    return values if rng.getrandbits(1) else dict(zip("ab", values, strict=False))


async def typed_fields(caller: Caller) -> None:
    """Stores metadata of all types in a private collection, reads it back, and finds it with filters."""
    rng = caller.rng
    timeout = caller.timeout
    items = await caller.client.collection(caller.fresh(), dims=2, timeout=timeout)
    stored = {str(number): {"f": _field(rng), "n": number} for number in range(4)}
    forms: tuple[Callable[[dict[str, Any]], dict[str, Any]], ...] = (
        dict,
        lambda fields: metadata.from_json(metadata.to_json(fields)),  # As gRPC and the shell pass it.
        lambda fields: fields | {"n": np.int64(fields["n"])},
    )
    vectors: tuple[Any, ...] = ([1, 2], np.ones(2), np.ones((2, 2)), [[1, 0], [0, 1]], {"x": 1, "y": 2}.values())
    new = {key: NewItem(rng.choice(vectors), fields=rng.choice(forms)(fields)) for key, fields in stored.items()}
    await items.put_many(new, timeout=timeout)
    found = {key: item and dict(sorted(item.fields.items())) for key, item in (await items.get_many(new)).items()}
    if repr(found) != repr(stored):  # Unlike ==, it tells False from 0.
        caller.world.find("model", f"the fields {stored} were read as {found}")
    wanted = rng.choice([fields["f"] for fields in stored.values() if fields["f"] in SCALARS] or SCALARS)
    values = {key: each["f"] if isinstance(each["f"], list) else [each["f"]] for key, each in stored.items()}
    expected = [key for key in stored if repr(wanted) in map(repr, values[key])]
    listed = [item.key for item in await items.list_items(where={"f": wanted}, timeout=timeout)]
    if listed != expected:
        caller.world.find("model", f"a filter for {wanted!r} in {stored} must find {expected}; got {listed}")

"""The calls of the mix that read and write the shared keys."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Iterable

import msgspec

from agi.core.dht import errors, types
from agi.core.dht.client import Transaction
from agi.core.dht.parts import redis_lists
from agi.core.dht.protocol.formats.chunked_list import PIECE, Segment, encode_chunk
from agi.core.dht.replica import acceptor
from lab.swarm.caller import Caller
from lab.swarm.model import TRANSIENT

STALE_S = 0.3

# --- plain reads and writes


async def get(caller: Caller) -> None:
    key = caller.key()
    began = caller.world.now()
    level = caller.rng.choice((None, None, "all", "linearizable"))
    value = await caller.client.get(key, level, timeout=None if level is None else caller.timeout)
    caller.world.check_read(f"get {level}", {key: value}, [key], began)


async def get_many(caller: Caller) -> None:
    keys = caller.keys()
    began = caller.world.now()
    caller.world.check_read("get_many", await caller.client.get_many(keys, timeout=caller.timeout), keys, began)


async def get_entries(caller: Caller) -> None:
    world = caller.world
    keys = caller.keys()
    began = caller.world.now()
    entries = await caller.client.get_entries(keys, timeout=caller.timeout)
    world.check_read("get_entries", {key: entry.value for key, entry in entries.items() if entry}, keys, began)
    exists = await caller.client.exists(keys[0], timeout=caller.timeout)
    world.check_exists("exists", keys[:exists], keys[:1], began)


async def put(caller: Caller, key: str = "") -> None:
    key = key or caller.key(writes=True)
    value = caller.value()
    level = caller.rng.choice((None,) * 8 + ("all", "linearizable"))
    with caller.writing({key: value}, "put", atomic=True):
        await caller.client.put(key, value, consistency=level)


async def put_burst(caller: Caller) -> None:
    """Concurrent puts, which the client batches."""
    puts = (put(caller, key) for key in caller.keys(writes=True))
    for result in await asyncio.gather(*puts, return_exceptions=True):
        if result is not None:
            raise result


async def put_many(caller: Caller, ttl: float | None = None) -> None:
    items = {key: caller.value() for key in caller.keys(writes=True)}
    with caller.writing(items, "put_many", expires=bool(ttl)):
        await caller.client.put_many(items, ttl_seconds=ttl, timeout=caller.timeout)


async def fill(caller: Caller) -> None:
    """Writes half of the shared keys. A seed has too few calls to fill the store otherwise."""
    items = {key: caller.world.value() for key in caller.world.keys if caller.rng.getrandbits(1)}
    with caller.writing(items, "put_many"):
        await caller.client.put_many(items, timeout=caller.timeout)


async def put_expiring(caller: Caller) -> None:
    await put_many(caller, caller.rng.choice((0.05, 0.5, 2.0)))


async def delete(caller: Caller) -> None:
    key = caller.key(writes=True)
    with caller.writing({key: None}, "delete", atomic=True):
        await caller.client.delete(key, timeout=caller.timeout)


async def delete_many(caller: Caller) -> None:
    keys = caller.keys(writes=True)
    with caller.writing(dict.fromkeys(keys), "delete_many"):
        await caller.client.delete_many(keys, timeout=caller.timeout)


async def delete_prefix(caller: Caller) -> None:
    prefix = caller.prefix()
    with caller.writing(dict.fromkeys(caller.world.under(prefix)), "delete_prefix"):
        await caller.client.delete_prefix(prefix, timeout=caller.timeout)


async def put_redis_list(caller: Caller) -> None:
    """Stores long lists as the Redis port does: chunks, then a manifest, and then it deletes the replaced chunks. Every
    read of the key must return a list whole."""
    if caller.restricted:  # Only the port itself may write chunks.
        return
    client = caller.client
    timeout = caller.timeout
    key = caller.key(writes=True)
    replaced: dict[str, bytes] = {}
    for _ in range(3):
        members = [caller.value() for _ in range(3)]
        runs = [Segment(1, PIECE, b"\x10" + caller.rng.randbytes(8)) for _ in members]
        names = [redis_lists.chunk_prefix(key) + run.id.hex() for run in runs]
        chunks = {name: encode_chunk([member]) for name, member in zip(names, members, strict=True)}
        await client.put_many(chunks, timeout=timeout)
        manifest = redis_lists.MARK + redis_lists.LONG_LIST + msgspec.msgpack.encode(redis_lists.SequenceHead(runs))
        with caller.writing({key: redis_lists.MARK + b"l" + encode_chunk(members)}, "put of a list", atomic=True):
            await client.put(key, manifest, consistency="linearizable", timeout=timeout)
        await client.delete_many(replaced, timeout=timeout)
        replaced = chunks


async def reconnect(caller: Caller) -> None:
    """A short-lived client, which knows nothing about the cluster yet."""
    key = caller.key(writes=True)
    value = caller.value()
    async with await caller.new_client() as client:
        with caller.writing({key: value}, "put by a new client", atomic=True):
            await client.put(key, value, timeout=caller.timeout)


# --- scans


async def scan(caller: Caller, prefix: str = "") -> None:
    world = caller.world
    prefix = prefix or caller.prefix()
    began = caller.world.now()
    limit = caller.rng.choice((1, 3, 10, 50))
    reverse = caller.rng.random() < 0.4
    by = f"scan {prefix} {limit=} {reverse=}"
    pairs = await caller.client.scan(prefix, limit, reverse=reverse, timeout=5 * caller.timeout)
    covered = world.check_listing(by, [pair.key for pair in pairs], prefix, limit, reverse=reverse)
    world.check_read(by, {pair.key: pair.value for pair in pairs}, covered, began)


async def iterate(caller: Caller, prefix: str = "") -> None:
    world = caller.world
    client = caller.client
    prefix = prefix or caller.prefix()
    began = caller.world.now()
    size = min(caller.rng.choice((world.span // 4 + 1, 1000)), types.SCAN_LIMIT_MAX)
    reverse = caller.rng.random() < 0.4
    by = f"iterate {prefix} {size=} {reverse=}"
    if caller.rng.random() < 0.3:
        keys = [key async for key in client.iterate_keys(prefix, page_size=size, reverse=reverse)]
        world.check_exists(by, keys, world.check_listing(by, keys, prefix, math.inf, reverse=reverse), began)
        return
    method = client.iterate if caller.rng.getrandbits(1) else client.iterate_entries
    pages = method(prefix, page_size=size, reverse=reverse, timeout=caller.timeout)
    found = [(each.key, each.value) async for each in pages]
    covered = world.check_listing(by, [key for key, _ in found], prefix, math.inf, reverse=reverse)
    world.check_read(by, dict(found), covered, began)


async def count(caller: Caller, prefix: str = "") -> None:
    prefix = prefix or caller.prefix()
    began = caller.world.now()
    level = caller.rng.choice((None, None, "all"))
    found = await caller.client.count_keys(prefix, consistency=level, timeout=5 * caller.timeout)
    caller.world.check_count(f"count_keys {prefix} {level}", found, prefix, began)


async def come_and_go(caller: Caller) -> None:
    """Creates random keys in one of four ways, deletes most of the earlier ones, and lists what is left (N3, N4)."""
    world = caller.world
    rng = caller.rng
    client = caller.client
    new = [world.add_transient(rng.randbytes(8).hex()) for _ in range(rng.choice((1, 4, 16)))]
    keys = list(dict.fromkeys([*new, rng.choice(world.transient)]))  # A dead key may return.
    items = {key: world.value() for key in keys}
    ttl = rng.choice((None, None, 0.05))
    level = rng.choice((None, "linearizable"))
    if not ttl:
        world.lingering += keys
    with caller.writing(items, "put_many", expires=bool(ttl)):
        await client.put_many(items, ttl_seconds=ttl, consistency=level, timeout=caller.timeout)

    rng.shuffle(world.lingering)
    spared = rng.choice((2, 8))
    doomed = dict.fromkeys(world.lingering[spared:])
    del world.lingering[spared:]
    if doomed:
        with caller.writing(doomed, "delete_many"):
            await client.delete_many(doomed, timeout=caller.timeout)
    await rng.choice((scan, scan, iterate, count))(caller, TRANSIENT + rng.choice(("", "", "", "7")))


# --- consensus


async def write_conditionally(caller: Caller) -> None:
    client = caller.client
    timeout = caller.timeout
    key = caller.key(writes=True)
    value = caller.value() if caller.rng.random() < 0.7 else None
    entry = await client.get_entry(key, timeout=timeout)
    with caller.writing({key: value}, "conditional write", atomic=True):
        if entry is None and value is not None:
            await client.put(key, value, if_absent=True, timeout=timeout)
        elif entry is None or caller.rng.getrandbits(1):
            await client.compare_and_set(key, None if entry is None else entry.value, value, timeout=timeout)
        elif value is None:
            await client.delete(key, if_version=entry.version, timeout=timeout)
        else:
            await client.put(key, value, if_version=entry.version, timeout=timeout)


async def update(caller: Caller) -> None:
    key = caller.key(writes=True)
    value = caller.value()
    ttl = caller.rng.choice((None, None, 0.3))
    with caller.writing({key: value}, "update", expires=bool(ttl), atomic=True):
        await caller.client.update(key, lambda _: value, ttl_seconds=ttl, timeout=caller.timeout)


async def touch(caller: Caller) -> None:
    key = caller.key(writes=True)
    caller.may_be_denied([key])
    await caller.client.touch(key, caller.rng.choice((86_400, None)), timeout=caller.timeout)


def _changes(caller: Caller, keys: Iterable[str]) -> dict[str, bytes | None]:
    """Returns puts and deletes, so that transactions create, replace and remove keys."""
    return {key: caller.value() if caller.rng.random() < 0.6 else None for key in keys}


def _apply(tx: Transaction, items: dict[str, bytes | None], ttl: float | None = None) -> None:
    for key, value in items.items():
        if value is None:
            tx.delete(key)
        else:
            tx.put(key, value, ttl)


async def transact(caller: Caller) -> None:
    world = caller.world
    rng = caller.rng
    began = caller.world.now()
    reads = caller.keys()[: rng.choice((0, 1, 3))]
    items = _changes(caller, caller.keys(writes=True)[:5])
    ttl = rng.choice((None, None, None, 0.3))
    expected = next(iter(items))
    entry = await caller.client.get_entry(expected, timeout=caller.timeout) if rng.random() < 0.1 else None

    async def change(tx: Transaction) -> dict[str, bytes | None]:
        found = await tx.get_many(reads)
        if entry is not None:
            await tx.expect(expected, entry.version)
        _apply(tx, items, ttl)
        return found

    with caller.writing(items, "transact", expires=bool(ttl), atomic=True):
        found = await caller.client.transact(change, timeout=caller.timeout)
    world.check_read("transact", found, reads, began)


async def transact_wide(caller: Caller) -> None:
    """Reads up to 128 shared keys in one transaction, and writes a few of them."""
    world = caller.world
    began = caller.world.now()
    # Its prepares must fit the acceptors' promise tables, which some seeds shrink.
    count = min(len(world.keys), caller.rng.choice((20, 128)), acceptor.PROMISES_MAX // 8)
    reads = caller.rng.sample(world.keys, count)
    items = _changes(caller, filter(caller.may_write, reads[: caller.rng.choice((0, 3, 3))]))

    async def change(tx: Transaction) -> dict[str, bytes | None]:
        found = await tx.get_many(reads)
        _apply(tx, items)
        return found

    with caller.writing(items, "transact", atomic=True):
        found = await caller.client.transact(change, timeout=caller.timeout)
    world.check_read("transact", found, reads, began)


async def transact_slowly(caller: Caller) -> None:
    """Takes longer than nodes wait for a silent transaction, and reads its own keys from outside meanwhile."""
    world = caller.world
    began = caller.world.now()
    items = _changes(caller, caller.keys(writes=True)[:2])

    async def change(tx: Transaction) -> dict[str, bytes | None]:
        found = await tx.get_many(items)
        await asyncio.sleep(0.15)
        await caller.client.get_many(items, timeout=caller.timeout)
        _apply(tx, items)
        return found

    with caller.writing(items, "transact", atomic=True):
        found = await caller.client.transact(change, timeout=caller.timeout)
    world.check_read("transact", found, list(items), began)


# --- watches and caches


async def watch(caller: Caller) -> None:
    world = caller.world
    prefix = caller.prefix()
    began = caller.world.now()
    key = caller.key() if caller.rng.random() < 0.2 else None
    versions: dict[str, int] = {}
    async with caller.patience(), caller.client.watch(key, prefix=None if key else prefix) as events:
        await asyncio.sleep(caller.rng.choice((0.0, 0.3)))
        with contextlib.suppress(errors.TimedOut):
            for _ in range(caller.rng.randint(1, 3 * world.span)):
                event = await events.next(0.1)
                if event.complete:
                    world.check_exists("watch", versions, [key] if key else world.under(prefix), began)
                    continue
                if event.version < versions.get(event.key, 0):
                    world.find("model", f"a watch of {event.key} went back to version {event.version}")
                versions[event.key] = event.version
                world.check_read("watch", {event.key: event.value}, [event.key], began)


async def copy(caller: Caller) -> None:
    world = caller.world
    prefix = caller.prefix()
    began = caller.world.now()
    async with caller.patience(), caller.client.copy(prefix) as live:
        for number in range(3):
            for copied in (dict(live.items()), dict(live)):  # A blocking client's copy may change in between.
                world.check_read(f"copy {number}", copied, world.under(prefix), began)
            assert None not in live.values()
            with contextlib.suppress(errors.TimedOut):
                await live.changed(caller.rng.choice((0.01, 0.3)))
            began = world.now()
            await live.catch_up(5 * caller.timeout)


async def cache(caller: Caller) -> None:
    world = caller.world
    keys = caller.keys()
    size = caller.rng.choice((4096, 1 << 26))
    async with caller.client.cache("k:", max_stale=STALE_S, cache_bytes=size) as cached:
        for _ in range(6):
            began = world.now() - 1.1 * STALE_S  # The margin covers clock drift.
            world.check_read("cache", await cached.get_many(keys, timeout=caller.timeout), keys, began)
            world.check_read("cache", {keys[0]: await cached.get(keys[0], timeout=caller.timeout)}, keys[:1], began)
            await asyncio.sleep(caller.rng.choice((0.01, 0.2)))

"""The workloads, and how each is measured.

a, b and c are the YCSB workloads with uniform keys, as in `agi-dht bench`: 50%, 95% and 100% reads. `put` is
write-only. A batch is one call for 1,000 keys, and a scan is one call for the 1,000 keys under a prefix; both count
each key as an operation. `cas` is a successful compare-and-set, with each caller on its own key. `lock` acquires and
releases an uncontended lock. A caller is a sequential loop of such calls.

Every response is checked. A value of the wrong length, or an incomplete scan, counts as an error of the peer.
"""

from __future__ import annotations

import asyncio
import gc
import os
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable

from bench.peers.base import Calls, Facts, PeerFailed
from bench.peers.cells import Cell, Plan, Sample
from bench.peers.processes import cost
from bench.usage import rss_bytes

from agi.core.dht.cli.loadgen import WORKLOADS as READ_SHARES
from agi.core.dht.protocol.latency import quantile

BATCH_KEYS = 1000
SMALL = 100
MEDIUM = 1024
LARGE = 65_536
"""Bytes of a value."""
FILL_CALL_BYTES_MAX = 256 << 10
"""Maximum size of one call that preloads data. It is below every peer's message size limit."""
FILL_TIMEOUT_S = 150.0
CELL_GRACE_S = 30.0
"""Timeout for a cell's last calls. A batch may take seconds if each write is synced separately."""
ERRORS_MAX = 20
"""A caller gives up after this many errors."""
ERROR_SHARE_MAX = 0.01
"""Maximum fraction of failed calls. Above it, a result would only show how fast the peer fails."""
SHARES = {**READ_SHARES, "put": 0.0}


class WrongAnswer(Exception):
    """A peer returned something else than was stored."""


FULL = tuple(
    [Cell("a", size, callers) for size in (SMALL, MEDIUM, LARGE) for callers in (1, 32, 256)]
    + [Cell(load, SMALL, callers) for load in ("b", "c", "put", "cas", "lock") for callers in (1, 32, 256)]
    + [Cell(load, SMALL, 1) for load in ("batch_put", "batch_get", "scan")]
)
QUICK = tuple(
    [Cell("a", SMALL, callers) for callers in (1, 32, 256)]
    + [Cell("b", SMALL, 32), Cell("c", SMALL, 32), Cell("a", MEDIUM, 32), Cell("a", LARGE, 32)]
    + [Cell(load, SMALL, callers) for load in ("put", "cas") for callers in (1, 32)]
    + [Cell("lock", SMALL, 1)]
    + [Cell(load, SMALL, 1) for load in ("batch_put", "batch_get", "scan")]
)


def refusal(facts: Facts, calls: Calls, cell: Cell) -> str:
    """Returns why a peer cannot run a cell, or an empty string."""
    if cell.workload in facts.lacks:
        return facts.lacks[cell.workload]
    if cell.value_bytes > facts.value_bytes_max:
        return f"values of at most {facts.value_bytes_max:,} bytes"
    needs: dict[str, tuple[object, ...]] = {
        "c": (calls.get,),
        "put": (calls.put,),
        "batch_put": (calls.put_many,),
        "batch_get": (calls.get_many,),
        "cas": (calls.swap_begin, calls.swap),
        "lock": (calls.lock,),
        "scan": (calls.scan,),
    }
    return "not offered" if None in needs.get(cell.workload, (calls.get, calls.put)) else ""


async def fill(calls: Calls, facts: Facts, plan: Plan) -> None:
    """Stores every key that the cells read. Raises PeerFailed if it takes too long."""
    store = calls.put_many
    try:
        async with asyncio.timeout(FILL_TIMEOUT_S):
            for size in sorted({cell.value_bytes for cell in plan.cells}):
                if size > facts.value_bytes_max:
                    continue
                names = plan.names(size)
                value = _value(size)
                if size == SMALL and any(cell.workload == "scan" for cell in plan.cells) and calls.scan is not None:
                    names = [*names, *(f"scan.{number:06d}" for number in range(BATCH_KEYS))]
                step = max(1, min(BATCH_KEYS, FILL_CALL_BYTES_MAX // size))
                for first in range(0, len(names), step):
                    part = names[first : first + step]
                    if store is not None:
                        await store(dict.fromkeys(part, value))
                    elif calls.put is not None:
                        await asyncio.gather(*(calls.put(name, value) for name in part))
    except TimeoutError:
        raise PeerFailed(f"storing the keys took more than {FILL_TIMEOUT_S:g} s") from None


async def measure(calls: Calls, pids: tuple[int, ...], plan: Plan, cell: Cell, seed: int) -> Sample:
    """Runs one measurement. Raises PeerFailed if calls do not end or too many fail. Errors of the preparation pass
    through."""
    latencies: list[float] = []
    errors: Counter[str] = Counter()
    texts: dict[str, str] = {}
    caller = _caller(calls, plan, cell)
    pairs = [caller(number, random.Random(f"{seed}.{cell.name}.{number}")) for number in range(cell.callers)]
    counts = [0] * cell.callers

    async def call(number: int, step: Step, until: float) -> None:
        clock = time.perf_counter
        add = latencies.append
        failures = 0
        began = clock()
        while failures < ERRORS_MAX:  # At least one call runs, on slow machines too.
            try:
                counts[number] += await step()
            except Exception as error:  # noqa: BLE001  # Clients may raise anything. It is counted by its name.
                failures += 1
                errors[type(error).__name__] += 1
                texts.setdefault(type(error).__name__, str(error)[:200])
            ended = clock()
            add(ended - began)
            if ended >= until:
                return
            began = ended

    try:
        async with asyncio.timeout(plan.seconds + CELL_GRACE_S):
            await asyncio.gather(*(prepare() for prepare, _ in pairs))
            gc.collect()  # A peer must not pay for the garbage of the one before it.
            before = cost(pids)
            cpu_before = time.process_time()
            start = time.perf_counter()
            async with asyncio.TaskGroup() as group:
                for number, (_, step) in enumerate(pairs):
                    group.create_task(call(number, step, start + plan.seconds))
    except TimeoutError:
        raise PeerFailed(f"{cell.name}: calls did not end within {CELL_GRACE_S:g} s more") from None
    elapsed = time.perf_counter() - start
    cpu_after = time.process_time()
    after = cost(pids)
    operations = sum(counts)
    if not operations or errors.total() > ERROR_SHARE_MAX * len(latencies):
        raise PeerFailed(f"{cell.name}: {errors.total():,} of {len(latencies):,} calls failed: {texts}")
    latencies.sort()
    return Sample(
        ops_per_s=round(operations / elapsed, 1),
        operations=operations,
        p50_ms=round(quantile(latencies, 0.5) * 1000, 4),
        p99_ms=round(quantile(latencies, 0.99) * 1000, 4),
        server_cpu_us=round((after.cpu_s - before.cpu_s) * 1e6 / operations, 2),
        client_cpu_us=round((cpu_after - cpu_before) * 1e6 / operations, 2),
        server_rss_mib=round(after.rss_bytes / (1 << 20), 1),
        client_rss_mib=round(rss_bytes(os.getpid()) / (1 << 20), 1),
        errors=dict(errors),
    )


Step = Callable[[], Awaitable[int]]
"""Makes one call and returns its number of operations."""
Caller = Callable[[int, random.Random], tuple[Callable[[], Awaitable[None]], Step]]


def _caller(calls: Calls, plan: Plan, cell: Cell) -> Caller:
    names = plan.names(cell.value_bytes)
    size = cell.value_bytes
    value = _value(size)
    make = {"cas": _swaps, "lock": _locks, "scan": _scans, "batch_put": _batch_puts, "batch_get": _batch_gets}
    if cell.workload in make:
        return make[cell.workload](calls, cell, names, value)
    get = calls.get
    put = calls.put
    share = SHARES[cell.workload]

    def single(_: int, rng: random.Random) -> tuple[Callable[[], Awaitable[None]], Step]:
        draw = rng.random
        randrange = rng.randrange
        count = len(names)

        async def step() -> int:
            name = names[randrange(count)]
            if draw() < share:
                found = await get(name)
                if found is None or len(found) != size:
                    raise WrongAnswer(f"{name} holds {found if found is None else len(found)}")
            else:
                await put(name, value)  # type: ignore[misc]  # `refusal` has checked it.
            return 1

        return _nothing, step

    return single


async def _nothing() -> None:
    return None


def _swaps(calls: Calls, cell: Cell, names: list[str], value: bytes) -> Caller:
    begin = calls.swap_begin
    swap = calls.swap
    assert begin is not None
    assert swap is not None

    def make(number: int, _: random.Random) -> tuple[Callable[[], Awaitable[None]], Step]:
        name = f"cas.{cell.callers}-{number}"
        expected: object = None

        async def prepare() -> None:
            nonlocal expected
            expected = await begin(name, value)

        async def step() -> int:
            nonlocal expected
            expected = await swap(name, expected, value)
            return 1

        return prepare, step

    return make


def _locks(calls: Calls, cell: Cell, names: list[str], value: bytes) -> Caller:
    lock = calls.lock
    assert lock is not None

    def make(number: int, _: random.Random) -> tuple[Callable[[], Awaitable[None]], Step]:
        name = f"lock.{cell.callers}-{number}"

        async def step() -> int:
            await lock(name)
            return 1

        return _nothing, step

    return make


def _scans(calls: Calls, cell: Cell, names: list[str], value: bytes) -> Caller:
    scan = calls.scan
    assert scan is not None

    def make(_: int, __: random.Random) -> tuple[Callable[[], Awaitable[None]], Step]:
        async def step() -> int:
            _check(await scan("scan."), len(value))
            return BATCH_KEYS

        return _nothing, step

    return make


def _batch_puts(calls: Calls, cell: Cell, names: list[str], value: bytes) -> Caller:
    put_many = calls.put_many
    assert put_many is not None

    def make(_: int, rng: random.Random) -> tuple[Callable[[], Awaitable[None]], Step]:
        async def step() -> int:
            first = rng.randrange(len(names) - BATCH_KEYS + 1)
            await put_many(dict.fromkeys(names[first : first + BATCH_KEYS], value))
            return BATCH_KEYS

        return _nothing, step

    return make


def _batch_gets(calls: Calls, cell: Cell, names: list[str], value: bytes) -> Caller:
    get_many = calls.get_many
    assert get_many is not None

    def make(_: int, rng: random.Random) -> tuple[Callable[[], Awaitable[None]], Step]:
        async def step() -> int:
            first = rng.randrange(len(names) - BATCH_KEYS + 1)
            _check(await get_many(names[first : first + BATCH_KEYS]), len(value))
            return BATCH_KEYS

        return _nothing, step

    return make


def _check(found: list[bytes] | list[bytes | None], size: int) -> None:
    right = sum(1 for each in found if each is not None and len(each) == size)
    if right != BATCH_KEYS or len(found) != BATCH_KEYS:
        raise WrongAnswer(f"{right} right values of {len(found)}")


def _value(size: int) -> bytes:
    return random.Random(size).randbytes(size)

"""Counts how the cost of each call, and of forming, idling and joining, grows with the number of nodes.

    python -m lab growth [SIZE ...]

Whole nodes run with the default settings in virtual time. A call's counts are totals over the cluster, without the
background traffic. Rows marked "per node" have the bytes of the busiest node, and otherwise means. Keepalives are not
counted. A row's name lists the public methods that it stands for, and those without a class are the client's.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import io
import math
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from typing import Any, NamedTuple
from unittest.mock import patch

from agi.core.dht.client import Collection, DHTClient, Job, NewItem, Queue, Transaction
from agi.core.dht.client.queue_api.calls import manager_of
from agi.core.dht.protocol.wire.messages import Message, Scan
from agi.core.dht.ring import Ring
from agi.core.dht.testing import quiet_logs, run_simulation
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.simulation import Simulation
from agi.core.dht.transport.base import IDLE_TIMEOUT_S, PING_INTERVAL_S
from agi.core.dht.transport.codec import encode
from lab.chunked import delete_chunked, put_chunked
from lab.healthy import client_on, healthy_scenario
from lab.scale.costs import OPERATIONS

SIZES = (9, 18, 36)
CONSTANT = 0
LINEAR = 1
ORDERS = ("constant", "linear", "quadratic")
REPEATS = 3
PAUSE_S = 0.02
GAP_S = 0.5
"""Separates the repeats of a call that scans, so that one periodic scan of a node does not fall into all of them."""
IDLE_S = 5.0
BACKGROUND = ("Ping", "Pong", "Tree", "Probe", "Gossip", "Hello", "Topology", "State")
"""The prefixes of the names of the messages that no call causes."""
KEYS = [f"many/{number}" for number in range(1000)]
LARGE = bytes(1 << 20 | 1)
DETECT_S = 15.0


class Cost(NamedTuple):
    messages: float
    bytes: float
    nodes: float
    ranges: float
    scans: float
    """The most scans that the client has sent in any call, including the first."""


NOISE = Cost(messages=4, bytes=400, nodes=12, ranges=450, scans=10)
"""Added to the counts before they are compared, because a call's keys share more replicas in a small cluster."""


class Objects(NamedTuple):
    """What a row works with. Its queue is new."""

    client: DHTClient
    items: Collection
    queue: Queue


Call = Callable[[Objects], Awaitable[object]]


async def _enter(block: AbstractAsyncContextManager[Any]) -> None:
    async with block:
        await asyncio.sleep(PAUSE_S)


async def _drain(items: AsyncIterator[object]) -> None:
    async for _ in items:
        pass


def _in_turn(*calls: Call) -> Call:
    async def run(o: Objects) -> None:
        for call in calls:
            await call(o)

    return run


async def _transact(o: Objects) -> None:
    async def change(tx: Transaction) -> None:
        await tx.get("ada")
        await tx.expect("key", version)
        tx.delete("bob")

    version = await o.client.put("key", b"value")
    await o.client.transact(change)


async def _release(attempt: Awaitable[Any]) -> None:
    await (await attempt).release()


async def _write(o: Objects, *, commits: bool) -> None:
    writer = o.client.open_writer("file")
    await writer.write(LARGE)
    await writer.write_from(io.BytesIO(b"end"))
    await (writer.commit() if commits else writer.abort())


async def _read(o: Objects) -> None:
    reader = await o.client.open_reader("large")
    assert reader is not None
    await reader.read(offset=0, size=1)
    await reader.read_into(bytearray(1), len(LARGE) - 1)
    await reader.write_to(io.BytesIO())


async def _watch(o: Objects) -> None:
    async with o.client.watch("key") as watch:
        await watch.next()
        await watch.close()


async def _copy(o: Objects) -> None:
    async with o.client.copy("copied/") as copy:
        await asyncio.gather(copy.changed(), o.client.incr("copied/key"))
        await copy.catch_up()
        await copy.close()


async def _cache(o: Objects) -> None:
    cache = o.client.cache("cached/")
    await cache.get("cached/a")
    await cache.get_many(["cached/a", "cached/b"])
    await asyncio.sleep(1)  # It subscribes in the background.
    await cache.close()


async def _take(o: Objects) -> Job:
    job = await o.queue.take(timeout=IDLE_S)
    assert job is not None
    return job


async def _finish(o: Objects) -> None:
    await (await _take(o)).done()


async def _result(o: Objects) -> None:
    handle = await o.queue.submit(b"job")
    job = await _take(o)
    await job.report(1)
    await handle.status()
    await asyncio.gather(handle.result(), job.done())


async def _as_completed(o: Objects) -> None:
    await asyncio.gather(_drain(o.queue.as_completed(await o.queue.submit_many([b"job"]))), _finish(o))


async def _retry(o: Objects, *, fails: bool) -> None:
    handle = await o.queue.submit(b"job")
    await ((await _take(o)).fail() if fails else handle.cancel())
    assert await handle.retry()
    await _finish(o)


async def _postpone(o: Objects) -> None:
    await _add(o)
    await (await _take(o)).postpone(PAUSE_S)
    await _finish(o)


async def _join(o: Objects) -> None:
    join = await o.queue.submit(b"join", after=[await o.queue.submit(b"part")])
    assert await join.waits_for()
    await _finish(o)
    job = await _take(o)
    assert await job.dependencies()
    await job.done()


async def _cancel_many(o: Objects) -> None:
    assert await o.queue.cancel_many([await o.queue.submit(b"job")])


async def _resolve(o: Objects) -> None:
    assert await (await o.queue.submit(b"job")).resolve(b"result")


async def _prune(o: Objects) -> None:
    await o.queue.submit(b"job", key="stale")
    assert await o.queue.prune([o.queue.handle(key="kept")])


async def _work(o: Objects, idle: float | None = None) -> None:
    async def run(_: bytes) -> None:
        if idle is None:
            queue.stop()

    queue = o.client.queue(o.queue.name)
    await queue.add(b"job")
    assert await queue.work(run, idle=idle)


async def _stream(o: Objects) -> None:
    stream = o.client.stream(o.queue.name)
    await stream.append(b"event")
    await stream.append_many([bytes(3000)])
    async with stream.writer("writer") as writer:
        await writer.write(b"event")
        await writer.flush()
    await _drain(stream.read())
    await asyncio.gather(_drain(stream.follow()), stream.close())
    await stream.delete()


async def _rate_limit(o: Objects) -> None:
    limit = o.client.rate_limit("limit", per_second=1000)
    await limit.pause(PAUSE_S)
    await limit.reserve()


async def _run(o: Objects, *, waits: bool) -> None:
    async def run(body: bytes) -> None:
        job = queue.current_job()
        if body == b"child":
            return
        await job.step("step", asyncio.sleep, 0, bytes(3000))
        await handle.steps()
        if waits:
            await job.gather("children", [b"child"])
            await job.ask("question")
        queue.stop()

    async def answer() -> None:
        while waits and not (await handle.status()).questions:  # noqa: ASYNC110  # The time is virtual.
            await asyncio.sleep(1)
        for question in (await handle.status()).questions:
            await handle.answer(question.id, True)

    queue = o.client.queue(o.queue.name)
    handle = await queue.submit(b"run")
    await asyncio.gather(queue.work(run), answer())


async def _add(o: Objects) -> None:
    await o.queue.add(b"job")


CONSTANT_CALLS: dict[str, Call] = {
    "get": lambda o: o.client.get("key"),
    "put": lambda o: o.client.put("key", b"value"),
    "get_entry": lambda o: o.client.get_entry("key"),
    "exists": lambda o: o.client.exists("key"),
    "touch": lambda o: o.client.touch("key", 600),
    "delete": lambda o: o.client.delete("deleted"),
    "incr": lambda o: o.client.incr("counter"),
    "update": lambda o: o.client.update("updated", lambda old: (old or b"") + b"x"),
    "compare_and_set": lambda o: o.client.compare_and_set("key", b"value", b"value"),
    "locate": lambda o: o.client.locate("key"),
    "history": lambda o: o.client.history(),
    "transact Transaction.get_many Transaction.put": lambda o: OPERATIONS["transfer"](o.client),
    "Transaction.get Transaction.expect Transaction.delete": _transact,
    "put, in chunks": lambda o: put_chunked(o.client, "large", LARGE),
    "get, in chunks": lambda o: o.client.get("large", consistency="linearizable"),
    "delete, with the chunks": _in_turn(
        lambda o: put_chunked(o.client, "gone", LARGE), lambda o: delete_chunked(o.client, "gone")
    ),
    "open_writer ValueWriter.write ValueWriter.write_from ValueWriter.commit": lambda o: _write(o, commits=True),
    "ValueWriter.abort": lambda o: _write(o, commits=False),
    "open_reader ValueReader.read ValueReader.read_into ValueReader.write_to": _read,
    "lock": lambda o: _enter(o.client.lock("lock")),
    "lock, with a waiter": lambda o: asyncio.gather(*(_enter(o.client.lock("lock")) for _ in range(2))),
    "try_lock Lock.release": lambda o: _release(o.client.try_lock("lock")),
    "lock_status": lambda o: o.client.lock_status("lock"),
    "Semaphore.acquire Permit.release": lambda o: _release(o.client.semaphore("free", 2).acquire()),
    "Semaphore.try_acquire": lambda o: _release(o.client.semaphore("tried", 2).try_acquire()),
    "semaphore, with a waiter": lambda o: asyncio.gather(*(_enter(o.client.semaphore("busy", 1)) for _ in range(2))),
    "watch Watch.next Watch.close": _watch,
    "Stream.append Stream.append_many StreamWriter.write StreamWriter.flush Stream.read Stream.follow Stream.close "
    "Stream.delete": _stream,
    "RateLimit.reserve RateLimit.pause": _rate_limit,
    "Collection.put": lambda o: o.items.put("item", [1.0, 0.0]),
    "Collection.put_many": lambda o: o.items.put_many({"item": NewItem([1.0, 0.0])}),
    "Collection.get": lambda o: o.items.get("item"),
    "Collection.get_many": lambda o: o.items.get_many(["item"]),
    "Collection.update_fields": lambda o: o.items.update_fields("item", {"seen": True}),
    "Collection.delete": lambda o: o.items.delete("item"),
    "Collection.delete_many": lambda o: o.items.delete_many(["item"]),
    "Queue.add Queue.take Job.done": _in_turn(_add, _finish),
    "Queue.add, with a key and a delay": lambda o: o.queue.add(b"job", key="key", delay=3600),
    "Queue.add, in a transaction": lambda o: o.client.transact(lambda _: _add(o)),
    "Queue.add_many": lambda o: o.queue.add_many([b"job"] * 100),
    "Queue.work": _work,
    "Queue.submit Job.report JobHandle.status JobHandle.result": _result,
    "Queue.submit_many Queue.as_completed": _as_completed,
    "Queue.map": lambda o: asyncio.gather(_drain(o.queue.map([b"job"])), _finish(o)),
    "Job.fail JobHandle.retry": lambda o: _retry(o, fails=True),
    "JobHandle.cancel JobHandle.retry": lambda o: _retry(o, fails=False),
    "Queue.cancel_many": _cancel_many,
    "JobHandle.resolve": _resolve,
    "Job.step JobHandle.steps": lambda o: _run(o, waits=False),
    "Queue.pause Queue.resume": _in_turn(_add, lambda o: o.queue.pause(), lambda o: o.queue.resume(), _finish),
    "Queue.is_paused": lambda o: o.queue.is_paused(),
    "Queue.set_limits": _in_turn(_add, lambda o: o.queue.set_limits(running=2), _finish),
    "Queue.limits": lambda o: o.queue.limits(),
    "Queue.schedule Queue.unschedule": _in_turn(
        lambda o: o.queue.schedule("hourly", every=3600), lambda o: o.queue.unschedule("hourly")
    ),
}
LINEAR_CALLS: dict[str, Call] = {
    "put_many, 1,000 keys": lambda o: o.client.put_many(dict.fromkeys(KEYS, b"value")),
    "get_many, 1,000 keys": lambda o: o.client.get_many(KEYS),
    "get_entries, 1,000 keys": lambda o: o.client.get_entries(KEYS),
    "scan": lambda o: o.client.scan("many/", 10),
    "iterate": lambda o: _drain(o.client.iterate("many/")),
    "iterate_keys": lambda o: _drain(o.client.iterate_keys("many/1")),
    "count_keys": lambda o: o.client.count_keys("many/1"),
    "iterate_entries": lambda o: _drain(o.client.iterate_entries("many/1")),
    "iterate_whole": lambda o: _drain(o.client.iterate_whole("many/1")),
    "delete_many, 1,000 keys": lambda o: o.client.delete_many(KEYS),
    "delete_prefix": lambda o: o.client.delete_prefix("none/"),
    "delete, with the chunks of an absent key": lambda o: delete_chunked(o.client, "gone"),
    "watch, of a prefix": lambda o: _enter(o.client.watch(prefix="none/")),
    "copy LiveCopy.changed LiveCopy.catch_up LiveCopy.close": _copy,
    "cache Cache.get Cache.get_many Cache.close": _cache,
    "collection": lambda o: o.client.collection("items/"),
    "drop_collection": _in_turn(
        lambda o: o.client.collection("new/", dims=2), lambda o: o.client.drop_collection("new/")
    ),
    "Collection.search": lambda o: o.items.search([1.0, 0.0], 3),
    "Collection.count": lambda o: o.items.count(),
    "Collection.list_items": lambda o: o.items.list_items(3),
    "Collection.delete_where": lambda o: o.items.delete_where({"seen": True}),
    "Collection.index_texts": lambda o: o.items.index_texts(),
    "Queue.take, of a delayed job": _in_turn(lambda o: o.queue.add(b"job", delay=PAUSE_S), _finish),
    "Job.postpone": _postpone,
    "Job.dependencies JobHandle.waits_for, of a job that has waited": _join,
    "Job.gather Job.ask JobHandle.answer, in a new queue": lambda o: _run(o, waits=True),
    "Queue.questions": lambda o: _drain(o.queue.questions()),
    "queues": lambda o: o.client.queues("no such queue"),
    "Queue.work, until idle": lambda o: _work(o, idle=0),
    "Queue.status": lambda o: o.queue.status(),
    "Queue.join": lambda o: o.queue.join(),
    "Queue.jobs": lambda o: _drain(o.queue.jobs()),
    "Queue.schedules": lambda o: o.queue.schedules(),
    "Queue.dead": lambda o: _drain(o.queue.dead()),
    "Queue.retry_dead": lambda o: o.queue.retry_dead(),
    "Queue.prune": _prune,
    "Queue.drop_dead": lambda o: o.queue.drop_dead(),
    "Queue.repair": _in_turn(_add, lambda o: o.queue.repair()),
    "Queue.delete": _in_turn(_add, lambda o: o.queue.delete()),
    "topology": lambda o: o.client.topology(),
    "stats": lambda o: o.client.stats(),
    "spans": lambda o: o.client.spans("1" * 32),
    "status, per node": lambda o: o.client.status(),
    "plan": lambda o: o.client.plan("leave", "n1"),
    "snapshot, per node": lambda o: o.client.snapshot(),
}
CALLS = CONSTANT_CALLS | LINEAR_CALLS
PHASES = ("forming", "idling", "collecting tombstones", "joining", "repair", "remove")
DECLARED = dict.fromkeys(CONSTANT_CALLS, CONSTANT) | dict.fromkeys(
    [*LINEAR_CALLS, "connect close", *(f"{phase}, per node" for phase in PHASES)], LINEAR
)
"""The highest order with which any count of a row may grow."""
WITHOUT_ROW = {
    "local only": "queue on_member_status Queue.handle Queue.current_job Queue.stop Lock.check Permit.check "
    "Collection.packed LiveCopy.items LiveCopy.keys LiveCopy.values stream Stream.writer rate_limit",
    "wraps connect": "open",
    "wraps get, put and watch on named keys; lab/barriers.py varies the ranks": "barrier all_gather wait_for",
    "polls topology and status": "wait_healthy wait_replaced",
    "wraps the request and the polling of remove, with another order": "leave set_weight spread recover cancel_change",
    "wraps the calls on keys and prefixes": "map MappingView.clear MappingView.items MappingView.keys MappingView.pop "
    "MappingView.popitem MappingView.setdefault MappingView.update MappingView.values",
}
"""The other public methods, by the reason why they need no row."""


class Meter:
    """Counts the work of a cluster of `size` nodes, row by row."""

    def __init__(self, cluster: SimCluster, size: int) -> None:
        self._cluster = cluster
        self._size = size
        self.costs: dict[str, Cost] = {}

    @contextlib.contextmanager
    def row(self, name: str) -> Iterator[None]:
        """Measures a block. Of several with one name, the lowest counts are kept, which omit any periodic work."""
        network = self._cluster.network
        sizes = list[int]()
        contacted = set[str]()
        ranges = [0]
        usual = network.policy
        ignored = BACKGROUND if name in CALLS else ()
        scans = list[Scan]()
        traffic = Counter[str]()
        assert usual is not None

        def count(source: str, target: str, message: Message) -> Sequence[float]:
            if not type(message).__name__.startswith(ignored):
                sizes.append(len(encode(message)))
                contacted.add(target)
                traffic.update({source: sizes[-1], target: sizes[-1]})
            if isinstance(message, Scan):
                scans.append(message)
            return usual(source, target, message)

        def visiting(method: Callable[[Ring, Any], Any], weigh: Callable[[Any], int]) -> Callable[[Ring, Any], Any]:
            def counted(ring: Ring, argument: Any) -> Any:
                found = method(ring, argument)
                ranges[0] += weigh(found)
                return found

            return counted

        with (
            patch.object(network, "policy", count),
            patch.object(Ring, "_list", visiting(Ring._list, lambda _: 1)),
            patch.object(Ring, "sets_of", visiting(Ring.sets_of, len)),
            patch.object(Ring, "partitions_of", visiting(Ring.partitions_of, len)),
        ):
            yield
        per = self._size if name.endswith("per node") else 1
        nodes = len(contacted & self._cluster.disks.keys())
        size = sum(sizes) if per == 1 else max(traffic[node] for node in self._cluster.disks)
        cost = Cost(len(sizes) / per, size, nodes, ranges[0] / per, len(scans))
        before = self.costs.get(name, cost)
        self.costs[name] = Cost(*map(min, cost, before))._replace(scans=max(cost.scans, before.scans))


async def create_items(client: DHTClient) -> None:
    items = await client.collection("items/", dims=2, language="simple")
    await items.put_many({f"{number}": NewItem([1.0, number], text="text") for number in range(100)})


async def make_calls(client: DHTClient, calls: dict[str, Call], meter: Meter) -> None:
    """Measures these rows. Call `create_items` first."""
    items = await client.collection("items/")
    for name, call in calls.items():
        objects = Objects(client, items, client.queue(name, tries=1))
        for number in range(REPEATS):
            if name.endswith("in a new queue"):
                objects = objects._replace(queue=client.queue(f"{name} {number}", tries=1))
            with meter.row(name):
                await call(objects)
                await asyncio.sleep(PAUSE_S)
            if name in LINEAR_CALLS:
                await asyncio.sleep(GAP_S)
        for worker in list(manager_of(client).workers.values()):  # Its periodic work would count for later rows.
            await worker.close()


async def _measure(sim: Simulation, size: int) -> dict[str, Cost]:
    scenario = healthy_scenario(sim.seed, size + 1, {})
    joiner = scenario.nodes[-1]
    founders = scenario.peers["n1"][:-1]
    cluster = SimCluster(sim, replace(scenario, joiners=(joiner,), peers=dict.fromkeys(scenario.nodes, founders)))
    cluster.ping_interval_s = PING_INTERVAL_S
    cluster.idle_timeout_s = IDLE_TIMEOUT_S
    meter = Meter(cluster, size)
    host = cluster.client_host("caller")

    async def call() -> None:
        with meter.row("connect close"):
            await (await client_on(cluster, host)).close()
        async with await client_on(cluster, host) as client:
            await create_items(client)
            await make_calls(client, CALLS, meter)
            await client.delete_prefix("queue:")  # The nodes' polls and the chunks would hide the later rows' growth.
            for key in ("large", "file"):
                await delete_chunked(client, key)

    async def operate() -> None:
        async with await client_on(cluster, host) as client:
            for _ in range(2):  # A periodic scan may fall into one of them.
                with meter.row("repair, per node"):
                    await client.repair()
            sim.hosts[joiner].kill(power_loss=True)
            await asyncio.sleep(DETECT_S)
            with meter.row("remove, per node"):
                await client.remove(joiner)

    with meter.row("forming, per node"):
        stuck = await cluster.wait_converged()
        assert stuck is None, stuck
    await asyncio.sleep(IDLE_S)
    with meter.row("idling, per node"):
        await asyncio.sleep(IDLE_S)
    host.boot(call)
    await host.wait_end()
    with meter.row("collecting tombstones, per node"):
        for name, node in cluster.running.items():
            sim.hosts[name].run(node.chores.wake, "rounds")
        await asyncio.sleep(IDLE_S)
    with meter.row("joining, per node"):
        cluster.come_back(joiner)
        stuck = await cluster.wait_converged()
        assert stuck is None, stuck
    host.boot(operate)
    await host.wait_end()
    return meter.costs


def measure(sizes: Sequence[int] = SIZES) -> dict[int, dict[str, Cost]]:
    """Returns the cost of each row, by the size of the cluster."""

    def at(size: int) -> dict[str, Cost]:
        return run_simulation(lambda sim: _measure(sim, size), seed=1).value

    with quiet_logs():
        return {size: at(size) for size in sizes}


def exponent(costs: dict[int, dict[str, Cost]], name: str) -> float:
    """Returns the highest power of the cluster's size with which any count of a row grows beyond the smallest size."""
    counts = zip(NOISE, *(costs[size][name] for size in sorted(costs)), strict=True)
    growth = max((max(later) + noise) / (first + noise) for noise, first, *later in counts)
    return math.log(growth, max(costs) / min(costs))


def table(costs: dict[int, dict[str, Cost]]) -> str:
    lines = [f"| {' / '.join(map(str, costs))} nodes | declared | exponent | {' | '.join(Cost._fields)} |"]
    lines.append("|---" * (3 + len(Cost._fields)) + "|")
    for name, order in DECLARED.items():
        columns = zip(*(each[name] for each in costs.values()), strict=True)
        cells = " | ".join(" / ".join(f"{count:,.0f}" for count in column) for column in columns)
        lines.append(f"| {name} | {ORDERS[order]} | {exponent(costs, name):.2f} | {cells} |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sizes", nargs="*", type=int, default=SIZES, help="numbers of nodes")
    sys.stdout.write(table(measure(parser.parse_args().sizes)))

"""Every layout of a multi-key value keeps the contract of `Parts` in dumps, loads, expiry and orphan collection."""

from __future__ import annotations

import asyncio
import json
import random
from base64 import b64decode
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import cluster as in_memory
import pytest
from redis_callers import Caller, empty_cache, pairs, quiet

from agi.core.dht import DHTClient, Parts
from agi.core.dht.cognitive import MemoryIndex, Sessions
from agi.core.dht.integrations import journal
from agi.core.dht.jobs import backup
from agi.core.dht.jobs.records import job_id_of, new_entry_id
from agi.core.dht.node.garbage.orphan_gc import OrphanCollector
from agi.core.dht.parts import OWN, declared, journals, large, memories, redis_lists, redis_trees, sessions, streams
from agi.core.dht.runs import history_parts
from lab.chunked import put_chunked

Step = Callable[[DHTClient, str], Awaitable[Any]]


@dataclass(frozen=True)
class Case:
    """`write` stores a value of this layout under a name, and `read` reads it through the feature's own API. `selects`
    is the key prefix that dumps it, and `key` is its manifest's."""

    layout: Parts
    write: Step
    read: Step
    selects: str = "{}"
    key: str = "{}"


def redis(command: str) -> Step:
    async def run(client: DHTClient, name: str) -> Any:
        empty_cache()
        ask = Caller(client)
        reply = await ask(command.format(name))
        await quiet(ask)
        return reply

    return run


async def write_journal(client: DHTClient, name: str) -> None:
    log = journal.Journal(client, name, small_bytes=10)
    for number in range(20):
        await log.append([bytes([number]) * (5, 80, 250)[number % 3]])


async def write_session(client: DHTClient, name: str) -> None:
    store = Sessions(client)
    await store.create(name)
    for first in range(0, 200, 20):
        await store.append(name, [{"turn_id": f"t{number}", "text": "hi"} for number in range(first, first + 20)])


async def read_queue(client: DHTClient, name: str) -> list[Any]:
    """Takes all jobs, so it comes last."""
    queue = client.queue(name)
    found = []
    for _ in range((await queue.status()).waiting):
        job = await queue.take(timeout=60)
        assert job is not None
        found.append(job.body)
        await job.done()
    return found


async def write_stream(client: DHTClient, name: str) -> None:
    for number in range(3):
        await client.stream(name).append(bytes([number]) * 3000)


async def read_stream(client: DHTClient, name: str) -> list[Any]:
    return [event async for event in client.stream(name).read()]


async def write_run(client: DHTClient, name: str) -> None:
    queue = client.queue(name)

    async def run(body: bytes) -> None:
        for number in range(3):
            await queue.current_job().step(f"{number}", asyncio.sleep, 0, bytes(600))
        await queue.handle(key="k").cancel()

    await queue.submit(b"", key="k")
    await queue.work(run, idle=0)


RUN_KEY = "queue:{}:~state:" + job_id_of(new_entry_id("k", b""))
JOBS = [bytes([number]) * 20 for number in range(24)]
CASES = {
    "large": Case(large.CHUNKS, lambda client, name: put_chunked(client, name, bytes(range(250)) * 10), DHTClient.get),
    "session": Case(
        sessions.CHUNKS, write_session, lambda client, name: Sessions(client).turns(name, 300), *["session:{}"] * 2
    ),
    "memory": Case(
        memories.ENTRIES,
        lambda client, name: MemoryIndex(client).put({"memory_type": name, "key": "k", "tags": ["t"]}),
        lambda client, name: MemoryIndex(client).newest(name, tag="t"),
        "mem:{}:",
        "mem:{}:k",
    ),
    "journal": Case(journals.CHUNKS, write_journal, lambda client, name: journal.Journal(client, name).newest()),
    "list": Case(redis_lists.CHUNKS, redis(f"RPUSH {{}} {pairs(range(1500))}"), redis("LRANGE {} 0 -1")),
    "tree": Case(redis_trees.NODES, redis(f"HSET {{}} {pairs(range(3000))}"), redis("HGETALL {}")),
    "stream": Case(streams.CHUNKS, write_stream, read_stream, *["stream:{}"] * 2),
    "run": Case(
        history_parts.CHUNKS, write_run, lambda client, name: client.queue(name).handle(key="k").steps(), *[RUN_KEY] * 2
    ),
    "queue": Case(
        backup.CHUNKS, lambda client, name: client.queue(name).add_many(JOBS), read_queue, "queue:{}:", "queue:{}:head"
    ),
}


def cases(applies: Callable[[Parts], object] = bool) -> Any:
    return pytest.mark.parametrize("kind", [kind for kind, case in CASES.items() if applies(case.layout)])


@pytest.fixture(autouse=True)
def _small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {
        "integrations.journal.CHUNK_BYTES": 100,
        "integrations.journal.LARGE_BYTES": 200,
        "integrations.journal.UNINDEXED_SEGMENTS_MAX": 3,
        "client.api.large_values.CHUNK_BYTES": 1000,
        "queues.additions.CHUNK_JOBS": 2,
        "queues.additions.INLINE_JOB_BYTES": 16,
    }.items():
        monkeypatch.setattr(f"agi.core.dht.{name}", value)


class Dumped:
    """A value that has been written to the shared cluster, and the rows of its dump."""

    def __init__(self, kind: str, dht: Any, connect: str, directory: Path) -> None:
        self.case = CASES[kind]
        self.name = f"contract-{directory.name}-key"
        self.key = self.case.key.format(self.name)
        self._dht = dht
        self._connect = connect
        self._file = directory / "dump.jsonl"
        self.run(self.case.write)
        self.content = JOBS if kind == "queue" else self.run(self.case.read)
        dump = dht("dump", self.case.selects.format(self.name))
        assert dump.code == 0, dump.err
        self.rows: list[dict[str, Any]] = dump.lines
        assert self.content
        assert self.rows[-1]["key"] == self.key
        self.parts = [row["key"] for row in self.rows[:-1]]

    def run(self, step: Step, prefix: str = "") -> Any:
        async def connected() -> Any:
            async with DHTClient() as client:
                await client.connect(self._connect.split(","))
                return await step(client, prefix + self.name)

        return asyncio.run(connected())

    def load(self, rows: list[dict[str, Any]], *options: str) -> int:
        self._file.write_text(json.dumps(rows))
        return int(self._dht("load", *options, str(self._file)).code)

    def delete(self, keys: list[str]) -> None:
        self.run(lambda client, _: client.delete_many(keys))


@pytest.fixture
def value(kind: str, dht: Any, cluster: Any, tmp_path: Path) -> Dumped:
    return Dumped(kind, dht, cluster.connect, tmp_path)


def test_every_layout_has_a_case() -> None:
    assert {case.layout for case in CASES.values()} == {*declared()[: len(OWN)], backup.CHUNKS} - {large.WORK}


@cases()
def test_a_dump_has_the_parts_that_the_layout_names_and_restores_the_value(value: Dumped) -> None:
    layout = value.case.layout
    stored = {
        row["key"]: b64decode(row["value_base64"]) if "value_base64" in row else row["value"].encode()
        for row in value.rows
    }
    named = layout.references(value.key, stored[value.key])
    for part in named:  # The list grows.
        assert layout.has_part(part, stored[part])
        assert layout.head(part) == value.key
        named += layout.references(part, stored[part]) if layout.is_inner and layout.is_inner(part) else []
    assert set(named) == set(value.parts)
    assert bool(named) == (layout is not large.CHUNKS)  # That is dumped whole.
    value.delete(list(stored))
    assert value.load(value.rows) == 0
    assert value.run(value.case.read) == value.content


@cases(lambda layout: layout.with_new_ids)
def test_a_loaded_value_survives_the_deletion_of_the_parts_that_were_live(value: Dumped) -> None:
    value.delete([value.key])
    assert value.load(value.rows) == 0
    value.delete(value.parts)
    assert value.run(value.case.read) == value.content


@cases()
def test_a_prefix_moves_the_parts_of_a_movable_layout_and_makes_the_others_plain_keys(value: Dumped) -> None:
    value.delete([value.key, *value.parts])
    if value.case.layout in (streams.CHUNKS, history_parts.CHUNKS):  # These would be of no use as plain keys.
        assert value.load(value.rows, "--prefix", "50%:") == 26
        return
    assert value.load(value.rows, "--prefix", "50%:") == 0
    plain = value.run(lambda client, _: client.get_many([f"50%:{part}" for part in value.parts]))
    assert all((found is None) == value.case.layout.is_movable for found in plain.values())
    if value.case.layout.is_movable or not value.parts:
        assert value.run(value.case.read, "50%:") == value.content


@cases(lambda layout: layout not in (large.CHUNKS, backup.CHUNKS))
def test_a_manifest_without_its_parts_is_loaded_only_if_they_may_have_expired(value: Dumped) -> None:
    value.delete([value.key, *value.parts])
    assert value.load(value.rows[-1:]) == 26
    assert value.load([value.rows[-1] | {"ttl_seconds": 3600}]) == (26 if value.case.layout.outlive_manifest else 0)


@cases()
async def test_parts_are_collected_once_their_manifest_has_expired(kind: str) -> None:
    case = CASES[kind]
    async with in_memory.Cluster(1, factor=1) as nodes:
        client = await nodes.client()
        collector = OrphanCollector(nodes.node(0), random.Random(1), 0)

        async def parts_after_sweeps() -> list[str]:
            for _ in range(2):
                await collector.sweep()
            return [key async for key in client.iterate_keys(case.layout.prefix) if case.layout.head(key)]

        await case.write(client, "k")
        key = case.key.format("k")
        parts = await parts_after_sweeps()
        assert parts
        assert not any([whole.lacks async for whole in client.iterate_whole()])
        assert await client.touch(key, 3600)
        nodes.clocks[0].ahead_ms += 3_601_000
        left = await parts_after_sweeps()
        assert {*parts} <= {*left} if case.layout is backup.CHUNKS else not left  # A queue deletes its own chunks.

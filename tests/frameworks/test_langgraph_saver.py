"""LangGraph's own checkpointer suite, run against both the async and the sync methods."""

from __future__ import annotations

import asyncio
import itertools
import operator
import random
import threading
import tracemalloc
from types import SimpleNamespace
from typing import Annotated, TypedDict

import pytest
from cluster import Cluster
from langgraph.channels import DeltaChannel
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.checkpoint.conformance.capabilities import Capability
from langgraph.checkpoint.conformance.test_utils import generate_checkpoint, generate_metadata
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.types import ERROR
from langgraph.graph import END, START, StateGraph
from langgraph.types import Command, interrupt

from agi.core.dht import InvalidValue, StorageCorrupt
from agi.core.dht.integrations.langgraph import DHTSaver, DHTStore, checkpoints, writes


class Threads(DHTSaver):
    """Implements the async methods by calling the sync ones."""

    async def aget_tuple(self, *args):
        return await asyncio.to_thread(self.get_tuple, *args)

    async def alist(self, *args, **named):
        for each in await asyncio.to_thread(lambda: [*self.list(*args, **named)]):
            yield each

    async def aput(self, *args):
        return await asyncio.to_thread(self.put, *args)

    async def aput_writes(self, *args, **named):
        return await asyncio.to_thread(self.put_writes, *args, **named)

    async def adelete_thread(self, *args):
        return await asyncio.to_thread(self.delete_thread, *args)

    async def adelete_for_runs(self, *args):
        return await asyncio.to_thread(self.delete_for_runs, *args)

    async def acopy_thread(self, *args):
        return await asyncio.to_thread(self.copy_thread, *args)

    async def aprune(self, *args, **named):
        return await asyncio.to_thread(self.prune, *args, **named)


@pytest.mark.parametrize("kind", [DHTSaver, Threads])
async def test_langgraph_conformance_suite_passes(kind, client, prefix) -> None:
    @checkpointer_test(name=kind.__name__)
    async def saver():
        yield kind(client, prefix=prefix)

    report = await validate(saver)
    assert [failure for result in report.results.values() for failure in result.failures] == []
    assert {name for name, result in report.results.items() if result.passed} == {each.value for each in Capability}


class Counted:
    """A client that records its calls."""

    def __init__(self, client) -> None:
        self._client = client
        self._core = SimpleNamespace(strong_level=client._core.strong_level)  # It sends no request.
        self.calls: list[str] = []

    def __getattr__(self, name):
        self.calls.append(name)
        return getattr(self._client, name)


class State(TypedDict):
    messages: Annotated[list, DeltaChannel(lambda held, new: [*held, *itertools.chain(*new)], snapshot_frequency=3)]
    total: Annotated[int, operator.add]


def graph(saver):
    """Two parallel tasks, followed by one that asks for human input."""
    builder = StateGraph(State)
    builder.add_node("a", lambda state: {"messages": ["a"], "total": 1})
    builder.add_node("b", lambda state: {"messages": ["b"], "total": 10})
    builder.add_node("ask", lambda state: {"messages": [interrupt("well?")]})
    builder.add_edge(START, "a")
    builder.add_edge(START, "b")
    builder.add_edge(["a", "b"], "ask")
    builder.add_edge("ask", END)
    return builder.compile(checkpointer=saver)


def test_a_thread_behaves_as_with_the_in_memory_saver(client, prefix) -> None:
    """Delta channels, forks and histories."""
    ours = DHTSaver(client, prefix=prefix)
    theirs = InMemorySaver()
    seen = []
    for saver in (ours, theirs):
        program = graph(saver)
        thread = {"configurable": {"thread_id": 7}}
        for turn in range(4):
            program.invoke({"messages": [f"turn {turn}"], "total": 100}, thread)
            program.invoke(Command(resume=f"answer {turn}"), thread)
        old = [each for each in program.get_state_history(thread) if each.next == ("ask",)][2]
        forked = program.invoke(Command(resume="another"), old.config)
        history = [(each.values, each.next, each.metadata["step"]) for each in program.get_state_history(thread)]
        seen.append((forked, history, len([*saver.list(None)]), program.get_state(thread).values))
    assert seen[0] == seen[1]

    ours.prune([7])
    assert graph(ours).get_state({"configurable": {"thread_id": 7}}).values == seen[1][-1]
    assert len([*ours.list(None)]) < 6
    ours.delete_thread(7)
    assert [*client.iterate_keys(prefix)] == []


def test_a_retried_task_keeps_its_writes_but_not_its_errors(client, prefix) -> None:
    thread = {"configurable": {"thread_id": "1", "checkpoint_ns": ""}}
    written = []
    for saver in (DHTSaver(client, prefix=prefix), InMemorySaver()):
        place = saver.put(thread, generate_checkpoint(checkpoint_id="1"), generate_metadata(), {})
        for turn in range(2):
            for task in "ba":
                saver.put_writes(place, [("x", f"{task}{turn}"), (ERROR, f"{task}{turn}")], task, task_path=f"~{task}")
        written.append(saver.get_tuple(place).pending_writes)
    assert (
        written[0]
        == written[1]
        == [
            *(("a", ERROR, "a1"), ("a", "x", "a0")),
            *(("b", ERROR, "b1"), ("b", "x", "b0")),
        ]
    )


def test_step_makes_a_fixed_number_of_calls(client, prefix) -> None:
    counted = Counted(client._inner)
    saver = DHTSaver(client, prefix=prefix)
    assert saver.get_tuple({"configurable": {"thread_id": "1"}}) is None  # The first call resolves the prefix.
    saver._keys._client = lambda: counted
    channels = {f"channel-{number}": number for number in range(10)}
    thread = {"configurable": {"thread_id": "1", "checkpoint_ns": ""}}
    for number in range(2):
        counted.calls.clear()
        versions = {name: saver.get_next_version(number or None, None) for name in channels}
        checkpoint = generate_checkpoint(channel_values=channels, channel_versions=versions)
        thread = saver.put(thread, checkpoint, generate_metadata(), versions)
        assert counted.calls == ["put_many", "update"]
    counted.calls.clear()
    newest = saver.get_tuple({"configurable": {"thread_id": "1"}})
    assert newest.checkpoint["channel_values"] == channels
    assert counted.calls == ["get", "get_many", "get_many"]


def test_large_values_round_trip(client, prefix) -> None:
    saver = DHTSaver(client, prefix=prefix)
    large = bytes(9 << 20)
    thread = {"configurable": {"thread_id": "1", "checkpoint_ns": ""}}
    checkpoint = generate_checkpoint(channel_values={"a": large}, channel_versions={"a": "1"})
    thread = saver.put(thread, checkpoint, generate_metadata(), {"a": "1"})
    for task in "ab":
        saver.put_writes(thread, [("a", large), ("b", task)], task)
    found = saver.get_tuple(thread)
    assert found.checkpoint["channel_values"] == {"a": large}
    assert found.pending_writes == [("a", "a", large), ("a", "b", "a"), ("b", "a", large), ("b", "b", "b")]


def test_a_crashed_writer_leaves_no_partial_checkpoint(client, prefix, monkeypatch) -> None:
    """Its step is stored without one of the values, or without the head."""
    saver = DHTSaver(client, prefix=prefix)
    program = graph(saver)
    thread = {"configurable": {"thread_id": "1"}}
    program.invoke({"messages": [], "total": 0}, thread)
    before = program.get_state(thread)
    versions = {"total": saver.get_next_version(99, None)}
    checkpoint = generate_checkpoint(channel_values={"total": 5}, channel_versions=versions)
    with monkeypatch.context() as patch:
        patch.setattr(saver._steps, "_advance", None)
        with pytest.raises(TypeError):
            saver.put({"configurable": {**thread["configurable"], "checkpoint_ns": ""}}, checkpoint, {}, versions)
    assert program.get_state(thread) == before
    [value] = [key for key in client.iterate_keys(prefix) if versions["total"] in key]
    client.delete(value)
    assert next(saver.list(thread)).config == before.config
    with pytest.raises(StorageCorrupt, match="delete the thread"):
        saver.get_tuple({"configurable": {"thread_id": "1", "checkpoint_id": checkpoint["id"]}})


class Cipher:
    """A stand-in for a real cipher."""

    def encrypt(self, text: bytes) -> tuple[str, bytes]:
        return "backwards", text[::-1]

    def decrypt(self, name: str, text: bytes) -> bytes:
        return text[::-1]


def test_undeserializable_value_raises_invalid_value(client, prefix) -> None:
    thread = {"configurable": {"thread_id": "1"}}
    graph(DHTSaver(client, prefix=prefix, serde=EncryptedSerializer(Cipher()))).invoke(
        {"messages": [], "total": 0}, thread
    )
    with pytest.raises(InvalidValue, match=r"thread '1', cannot be restored: .*another `serde`"):
        graph(DHTSaver(client, prefix=prefix)).get_state(thread)
    with pytest.raises(TypeError):
        graph(DHTSaver(client, prefix=prefix)).invoke(
            {"messages": [threading.Lock()]}, {"configurable": {"thread_id": "2"}}
        )
    assert [*DHTSaver(client, prefix=prefix).list({"configurable": {"thread_id": "2"}})] == []


def test_a_thread_deleted_during_a_run_continues(client, prefix) -> None:
    """As with the in-memory saver, later writes are kept and everything earlier is deleted."""
    said = []
    for saver in (DHTSaver(client, prefix=prefix), InMemorySaver()):
        cleared = []

        def think(state, saver=saver, cleared=cleared):
            if state["total"] == 2 and not cleared:
                saver.delete_thread("1")
                cleared.append(True)
            return {"messages": [["answer"]]}

        builder = StateGraph(State)
        builder.add_node("think", think)
        builder.add_node("log", lambda state: {"messages": [["logged"]]})
        builder.add_edge(START, "think")
        builder.add_edge("think", "log")
        program = builder.compile(checkpointer=saver)
        thread = {"configurable": {"thread_id": "1"}}
        for text in ("hello", "more", "again"):
            program.invoke({"messages": [[text]], "total": 1}, thread, durability="sync")
        said.append(program.get_state(thread).values)
    assert said[0] == said[1]


def test_thread_restarts_if_its_newest_step_was_deleted_too(client, prefix) -> None:
    """That step's writer advanced the head after the deletion had passed it."""
    saver = DHTSaver(client, prefix=prefix)
    thread = {"configurable": {"thread_id": "1"}}
    graph(saver).invoke({"messages": [], "total": 0}, thread)
    client.delete_many([key for key in client.iterate_keys(prefix) if ":h:" not in key])
    assert saver.get_tuple(thread) is None
    graph(saver).invoke({"messages": [], "total": 7}, thread)
    assert saver.get_tuple(thread).checkpoint["channel_values"]["total"] == 18


async def test_writes_of_many_tasks_in_one_step_are_batched(client, prefix) -> None:
    """Their writes are batched into a few values, none of which is large."""
    saver = DHTSaver(client, prefix=prefix)
    thread = {"configurable": {"thread_id": "1", "checkpoint_ns": ""}}
    place = await saver.aput(thread, generate_checkpoint(checkpoint_id="1"), generate_metadata(), {})
    tasks = [f"{number:03}" for number in range(100)]
    sizes = {task: 10 if int(task) % 3 else 10_000 for task in tasks}
    await asyncio.gather(*(saver.aput_writes(place, [("a", task * sizes[task])], task) for task in tasks))
    await saver.aput_writes(place, [("a", "once more")], "007")
    found = await saver.aget_tuple(place)
    assert found.pending_writes == [(task, "a", task * sizes[task]) for task in tasks]
    [shared] = [entry for entry in client.iterate(f"{prefix}1:w:") if entry.key.endswith(":1")]
    assert len(shared.value) < 40_000


@pytest.mark.parametrize("name", ["", "half \ud800", "x" * 2000, "a:b%3A"])
def test_unusual_thread_ids_work(client, prefix, name) -> None:
    saver = DHTSaver(client, prefix=prefix)
    thread = {"configurable": {"thread_id": name}}
    graph(saver).invoke({"messages": [], "total": 0}, thread)
    assert saver.get_tuple(thread).config["configurable"]["thread_id"] == name
    saver.delete_thread(name)
    assert [*client.iterate_keys(prefix)] == []


@pytest.mark.parametrize("at_once", [1, 25_000])
async def test_a_step_costs_the_same_for_each_task(at_once: int, monkeypatch) -> None:
    """25,000 such results do not fit in one value."""
    count = max(at_once, 400)
    if at_once == 1:
        monkeypatch.setattr(writes, "FIRST_PAGE_WRITES", 100)
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client(timeout=60)
        savers = (DHTSaver(client), DHTSaver(client))
        thread = {"configurable": {"thread_id": "1", "checkpoint_ns": ""}}
        place = await savers[0].aput(thread, generate_checkpoint(checkpoint_id="1"), generate_metadata(), {})
        update = client.update
        sizes = []

        async def measured(*arguments, **named):
            value = await update(*arguments, **named)
            sizes.append(len(value))
            return value

        monkeypatch.setattr(client, "update", measured)
        results = {f"{number:036}": f"{number:0250}" for number in range(count)}
        tasks = [*results]
        results[tasks[7]] *= 1000
        await savers[0].aput_writes(place, [(ERROR, "replaced")], tasks[0])
        for first in range(0, count, at_once):
            some = tasks[first : first + at_once]
            await asyncio.gather(
                *(savers[int(task) % 2].aput_writes(place, [("a", results[task])], task) for task in some)
            )
        await savers[0].aput_writes(place, [("a", "ignored"), (ERROR, "kept")], tasks[0])
        expected = [(task, "a", value) for task, value in results.items()]
        assert (await savers[1].aget_tuple(place)).pending_writes == [(tasks[0], ERROR, "kept"), *expected]
        assert max(sizes[len(sizes) // 2 :]) < 350 * (writes.PAGE_WRITES + 4 * min(at_once, 1000))
        child = await savers[0].aput(place, generate_checkpoint(checkpoint_id="2"), generate_metadata(), {})
        assert await savers[0].aget_delta_channel_history(config=child, channels=["a"]) == {"a": {"writes": expected}}
        monkeypatch.undo()
        await savers[0].aprune(["1"])
        assert [key async for key in client.iterate_keys("langgraph:")] == ["langgraph:1:h:", "langgraph:1:s::2"]


async def test_the_history_of_delta_channels_is_that_of_the_default_walk(monkeypatch) -> None:
    """The thread has forks, ids out of order, snapshots, and writes of all sizes."""
    monkeypatch.setattr(checkpoints, "FIRST_SCAN_ANCESTORS", 2)
    rng = random.Random(3)
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client(timeout=60)
        saver = DHTSaver(client)
        places = [{"configurable": {"thread_id": "1", "checkpoint_ns": ""}}]
        for number in range(60):
            values = {name: number for name in "ab" if rng.random() < 0.06}
            versions = dict.fromkeys(values, number)
            id = f"{number if rng.random() < 0.9 else 200 - number:03}"
            checkpoint = generate_checkpoint(checkpoint_id=id, channel_values=values, channel_versions=versions)
            parent = places[-1] if rng.random() < 0.9 else rng.choice(places)
            places.append(await saver.aput(parent, checkpoint, generate_metadata(), versions))
            for task in rng.sample("xyz", rng.randrange(4)):
                new = [(rng.choice("abc"), rng.randbytes(rng.choice((1, 1, 70_000)))) for _ in range(2)]
                await saver.aput_writes(places[-1], new, task)
        absent = {"configurable": {"thread_id": "1", "checkpoint_id": "absent"}}
        for place in (*places[::6], absent):
            expected = await BaseCheckpointSaver.aget_delta_channel_history(saver, config=place, channels="abcd")
            assert await saver.aget_delta_channel_history(config=place, channels="abcd") == expected
        calls = []
        monkeypatch.setattr(saver._keys, "call_with_retries", lambda call: calls.append(call) or call(client, None))
        found = await saver.aget_delta_channel_history(config=places[-1], channels="c")
        assert len(calls) < len(found["c"]["writes"]) / 2


def test_pruning_takes_bounded_memory(client, prefix) -> None:
    saver = DHTSaver(client, prefix=prefix)
    place = {"configurable": {"thread_id": "1", "checkpoint_ns": ""}}
    for number in range(60):
        checkpoint = generate_checkpoint(channel_values={"a": bytes(1 << 20)}, channel_versions={"a": number})
        place = saver.put(place, checkpoint, generate_metadata(), {"a": number})
    tracemalloc.start()
    try:
        saver.prune(["1"])
        assert tracemalloc.get_traced_memory()[1] < 40 << 20
    finally:
        tracemalloc.stop()
    assert len([*client.iterate_keys(prefix)]) == 3
    saver.delete_thread("1")


@pytest.mark.parametrize(
    ("delete", "left"),
    [(lambda saver: saver.prune(["1"]), [1]), (lambda saver: saver.delete_for_runs(["run 1"]), [0])],
)
def test_a_partly_saved_checkpoint_never_becomes_the_head(client, prefix, delete, left) -> None:
    saver = DHTSaver(client, prefix=prefix)
    thread = {"configurable": {"thread_id": "1", "checkpoint_ns": ""}}
    places = [thread]
    for number in range(3):
        checkpoint = generate_checkpoint(channel_values={"a": number}, channel_versions={"a": number})
        places.append(saver.put(places[-1], checkpoint, {"run_id": f"run {number}"}, {"a": number}))
    # The last writer died after it had stored only the step.
    assert client.delete(f"{prefix}1:v::a:2")
    client.put(f"{prefix}1:h:", places[2]["configurable"]["checkpoint_id"].encode())
    delete(saver)
    assert [each.checkpoint["channel_values"]["a"] for each in saver.list(thread)] == left
    assert saver.get_tuple(thread).checkpoint["channel_values"] == {"a": left[0]}


def test_a_program_for_the_postgres_saver_needs_only_other_classes(nodes, prefix: str) -> None:
    uri = nodes
    config = {"configurable": {"thread_id": "1"}}
    builder = StateGraph(Annotated[list, operator.add]).add_node("step", lambda _: ["step"]).add_edge(START, "step")

    with DHTSaver.from_conn_string(uri, prefix=prefix) as saver, DHTStore.from_conn_string(uri) as store:
        saver.setup()
        store.setup()
        asyncio.run(saver.setup())
        assert builder.compile(checkpointer=saver, store=store).invoke(["a"], config) == ["a", "step"]

    async def resume() -> list[str]:
        async with DHTSaver.from_conn_string(uri, prefix=prefix) as saver, DHTStore.from_conn_string(uri) as store:
            await saver.setup()
            await store.setup()
            return await builder.compile(checkpointer=saver, store=store).ainvoke(["b"], config)

    assert asyncio.run(resume()) == ["a", "step", "b", "step"]


def test_a_program_for_the_postgres_store_may_tune_it_and_run_its_sweeper(nodes, prefix: str) -> None:
    index = {"dims": 1, "embed": lambda texts: [[len(text)] for text in texts], "fields": "text", "distance_type": "l2"}
    options = {"pool_config": {"max_size": 4}, "index": index | {"ann_index_config": {"kind": "hnsw"}}}
    with DHTStore.from_conn_string(nodes, prefix=prefix, ttl={"sweep_interval_minutes": 1}, **options) as store:
        store.put(("notes",), "a", {"text": "four"})
        assert [item.score for item in store.search(("notes",), query="five")] == [0]
        assert store.start_ttl_sweeper().result() is None
        assert store.sweep_ttl() == 0
        assert store.stop_ttl_sweeper()

        async def sweep() -> None:
            await (await store.start_ttl_sweeper(sweep_interval_minutes=5))
            assert await store.sweep_ttl() == 0
            assert await store.stop_ttl_sweeper(timeout=1)

        asyncio.run(sweep())


@pytest.mark.parametrize("level", ["ONE", "QUORUM"])
@pytest.mark.parametrize("stale", range(3))
async def test_pruning_keeps_the_values_of_a_fork_that_a_replica_missed(stale: int, level: str) -> None:
    async with Cluster(3) as cluster:
        saver = DHTSaver(await cluster.client())
        pruner = DHTSaver(await cluster.client(read_consistency=level))
        thread = {"configurable": {"thread_id": "1", "checkpoint_ns": ""}}

        async def save(parent, version: int, changed: dict):
            checkpoint = generate_checkpoint(channel_values={"a": version}, channel_versions={"a": version})
            return await saver.aput(parent, checkpoint, generate_metadata(), changed)

        first = await save(thread, 1, {"a": 1})
        await save(first, 2, {"a": 2})
        with cluster.missing_writes(stale):
            await save(first, 1, {})
        await pruner.aprune(["1"])
        assert (await saver.aget_tuple(thread)).checkpoint["channel_values"] == {"a": 1}


@pytest.mark.parametrize("update", [{"total": 1, "messages": ["a"]}, {"total": 1}])
def test_pruning_keeps_only_what_written_delta_channels_need(client, prefix, update) -> None:
    saver = DHTSaver(client, prefix=prefix)
    thread = {"configurable": {"thread_id": "1"}}
    program = StateGraph(State).add_node("a", lambda _: update).add_edge(START, "a").compile(checkpointer=saver)
    for _ in range(3):
        program.invoke({"total": 1}, thread)
    before = program.get_state(thread).values
    saver.prune(["1"])
    assert len([*saver.list(thread)]) == 1
    assert program.get_state(thread).values == before
    assert program.invoke({"messages": ["b"]}, thread)["messages"].count("b") == 1
    assert program.get_state(thread).values["messages"].count("b") == 1


@pytest.mark.parametrize("checkpoint_id", [None, ""])
def test_an_empty_checkpoint_id_means_the_newest(client, prefix, checkpoint_id) -> None:
    thread = {"configurable": {"thread_id": "1", "checkpoint_id": checkpoint_id}}
    seen = []
    for saver in (DHTSaver(client, prefix=prefix), InMemorySaver()):
        program = StateGraph(State).add_node("a", lambda _: {}).add_edge(START, "a").compile(checkpointer=saver)
        results = [program.invoke({"total": 1, "messages": ["a"]}, thread) for _ in range(2)]
        seen.append((results, [each.parent_config is None for each in saver.list(thread, before=thread)]))
    assert seen[0] == seen[1]


@pytest.mark.parametrize("deletes", range(3))
def test_a_repeated_prune_finishes_an_interrupted_one(client, prefix, monkeypatch, deletes) -> None:
    saver = DHTSaver(client, prefix=prefix)
    place = {"configurable": {"thread_id": "1", "checkpoint_ns": ""}}
    for number in range(3):
        checkpoint = generate_checkpoint(channel_values={"a": bytes(100_000)}, channel_versions={"a": number})
        place = saver.put(place, checkpoint, generate_metadata(), {"a": number})
        saver.put_writes(place, [("a", number)] * (number < 2), "task")
    delete = type(saver._keys).delete_prefix
    left = iter(range(deletes))

    async def interrupted(*arguments, **options):
        if next(left, None) is None:
            raise InterruptedError
        return await delete(*arguments, **options)

    with monkeypatch.context() as patch, pytest.raises(InterruptedError):
        patch.setattr(type(saver._keys), "delete_prefix", interrupted)
        saver.prune(["1"])
    assert next(saver.list({"configurable": {"thread_id": "1"}})).config == place
    assert all(each.checkpoint["channel_values"] for each in saver.list({"configurable": {"thread_id": "1"}}))
    saver.prune(["1"])
    assert len([*client.iterate_keys(prefix)]) == 3
    saver.delete_thread("1")

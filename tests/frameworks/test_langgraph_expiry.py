"""A thread with a TTL is whole or gone at every instant. The nodes run in process, so tests can move their clocks."""

from __future__ import annotations

import asyncio
import itertools
import operator
import subprocess
import sys
from typing import Annotated, TypedDict

import pytest
from cluster import Cluster
from langgraph.channels import DeltaChannel
from langgraph.graph import START, StateGraph
from waiting import until

from agi.core.dht import AccessDenied, InvalidRequest
from agi.core.dht.client.api.base import core_of
from agi.core.dht.integrations import keyspace
from agi.core.dht.integrations.langgraph import DHTSaver, checkpoints, leases, migrate

TTL_S = 100_000
THREAD = {"configurable": {"thread_id": "ada"}}


class Plain(TypedDict, total=False):
    allergy: str
    said: Annotated[list, operator.add]


class Delta(TypedDict, total=False):
    allergy: str
    said: Annotated[list, DeltaChannel(lambda held, new: [*held, *itertools.chain(*new)])]


class Chat:
    """A graph with a subgraph, on a cluster whose time a test controls."""

    def __init__(self, cluster: Cluster, client) -> None:
        self.cluster = cluster
        self.client = client
        self.saver = DHTSaver(client, ttl_seconds=TTL_S)
        self.build(Plain)

    def build(self, state: type) -> None:
        async def answer(_):
            return {"said": ["answer"]}

        async def note(_):
            return {"allergy": "none"}

        inner = StateGraph(Plain).add_node(note).add_edge(START, "note").compile()

        async def consult(_):
            await inner.ainvoke({})

        builder = StateGraph(state).add_node(consult).add_node(answer)
        self.graph = builder.add_edge(START, "consult").add_edge("consult", "answer").compile(checkpointer=self.saver)

    async def say(self, text: str, durability: str = "sync", **more: str) -> dict:
        return await self.graph.ainvoke({"said": [text], **more}, THREAD, durability=durability)

    async def renewed(self) -> None:
        await asyncio.gather(*core_of(self.client).upkeep)

    async def wait(self, ttls: float) -> None:
        await self.renewed()
        self.cluster.pass_time(int(ttls * TTL_S * 1000))
        core = core_of(self.client)
        now_ms = self.cluster.clocks[0].wall_ms()
        core.live().cluster.outdated.set()  # The topology's reply tells the client the nodes' time.
        await until(lambda: core.time.expiry_ms() > now_ms - 1000)

    async def seen(self) -> tuple[dict, list]:
        """Returns the state, and all checkpoints with their pending writes."""
        return (await self.graph.aget_state(THREAD)).values, [each async for each in self.saver.alist(THREAD)]

    async def keys(self) -> list[str]:
        return [key async for key in self.client.iterate_keys("langgraph:")]


@pytest.fixture
async def chat():
    async with Cluster(1, factor=1) as cluster:
        yield Chat(cluster, await cluster.client(timeout=60))


@pytest.mark.parametrize("state", [Plain, Delta])
@pytest.mark.parametrize(("pause", "durability"), [(0.25, "sync"), (0.4, "async"), (0.99, "exit")])
async def test_thread_stays_complete_until_it_expires(chat: Chat, state: type, pause: float, durability: str) -> None:
    chat.build(state)
    await chat.say("first", durability, allergy="peanuts")
    for _ in range(3):
        await chat.wait(pause)
        await chat.say("more", durability)
    whole = await chat.seen()
    copies = {"configurable": {"thread_id": "copy"}}
    assert whole[0] == {"allergy": "peanuts", "said": ["first", "answer", *["more", "answer"] * 3]}
    await chat.wait(0.99)
    assert await chat.seen() == whole
    for number in range(1, 12):
        await chat.wait(0.05)
        found = await chat.seen()
        assert found == ({}, []) or (found == whole and number < 8)
        assert await chat.saver.aget_tuple(whole[1][0].config) == (found[1] or [None])[0]
        await chat.saver.acopy_thread("ada", "copy")
        assert (await chat.graph.aget_state(copies)).values == found[0]
        await chat.saver.adelete_thread("copy")
    assert await chat.keys() == []


@pytest.mark.parametrize("durability", ["sync", "exit"])
@pytest.mark.parametrize("age", [1.36, 1.45, 1.6])
async def test_the_id_of_an_expired_thread_starts_clean(chat: Chat, age: float, durability: str) -> None:
    await chat.say("old", allergy="peanuts")
    await chat.wait(0.25)
    await chat.say("old")
    await chat.wait(age - 0.25)
    for count in (1, 2):
        assert await chat.say("new", durability) == {"said": ["new", "answer"] * count}
        assert "old" not in repr(await chat.seen())
        await chat.wait(0.31 if count == 1 else 1)
    assert not [entry async for entry in chat.client.iterate_entries("langgraph:") if b"old" in entry.value]


@pytest.mark.parametrize("state", [Plain, Delta])
@pytest.mark.parametrize("thinks", [0.05, 0.12, 3])
async def test_thread_that_expires_during_a_run_raises(chat: Chat, state: type, thinks: float) -> None:
    chat.build(state)
    await chat.say("first", allergy="peanuts")
    await chat.wait(1.34)
    builder = StateGraph(state)

    async def answer(_):
        await chat.wait(thinks)
        return {"said": ["answer"]}

    chat.graph = builder.add_node(answer).add_edge(START, "answer").compile(checkpointer=chat.saver)
    if state is Delta and thinks > 0.05:
        with pytest.raises(InvalidRequest, match="expired or was deleted during the run"):
            await chat.say("last", "exit")
        assert await chat.seen() == ({}, [])
    else:
        await chat.say("last", "exit")
        await chat.wait(0.99)
        assert (await chat.seen())[0] == {"allergy": "peanuts", "said": ["first", "answer", "last", "answer"]}


@pytest.mark.parametrize("is_continued", [False, True])
async def test_thread_of_an_older_version_expires_as_a_whole(chat: Chat, is_continued: bool) -> None:
    """It has no lease, and each of its keys expires 1.5 TTLs after it was written."""
    chat.saver = DHTSaver(chat.client)
    chat.build(Delta)
    for more in ({"allergy": "peanuts"}, {}):
        await chat.wait(0.45)
        before = {key for key in await chat.keys() if ":h:" not in key}
        await chat.say("old", **more)
        await asyncio.gather(*(chat.client.touch(key, 1.5 * TTL_S) for key in {*await chat.keys()} - before))
    chat.saver = DHTSaver(chat.client, ttl_seconds=TTL_S)
    chat.build(Delta)
    await chat.wait(0.99)
    assert (await chat.seen())[0] == {"allergy": "peanuts", "said": ["old", "answer"] * 2}
    if not is_continued:
        await chat.wait(0.1)
        assert await chat.seen() == ({}, [])
    await chat.say("new")
    whole = await chat.seen()
    assert whole[0]["said"] == ["old", "answer"] * 2 * is_continued + ["new", "answer"]
    assert ("old" in repr(whole)) is is_continued
    await chat.wait(1.3)
    assert await chat.seen() == whole
    await chat.wait(0.1)
    assert await chat.seen() == ({}, [])


@pytest.mark.parametrize("remembered", [checkpoints.EXPIRING_THREADS_MAX, 0])
async def test_a_thread_follows_the_ttl_of_the_saver_that_continues_it(chat: Chat, remembered, monkeypatch) -> None:
    monkeypatch.setattr(checkpoints, "EXPIRING_THREADS_MAX", remembered)
    said = []
    for ttl_seconds, pause in ((TTL_S, 0.9), (None, 5), (TTL_S, 0.9), (None, 5), (TTL_S, 1.3)):
        chat.saver = DHTSaver(chat.client, ttl_seconds=ttl_seconds)
        chat.build(Delta)
        await chat.say("more", **({} if said else {"allergy": "peanuts"}))
        said += ["more", "answer"]
        whole = await chat.seen()
        await chat.wait(pause)
        assert await chat.seen() == whole
        assert whole[0] == {"allergy": "peanuts", "said": said}
    await chat.wait(0.1)
    assert await chat.seen() == ({}, [])


class Touches:
    """Counts a client's touches, and lets a test hold them back or fail them."""

    def __init__(self, client, monkeypatch) -> None:
        self._touch = client.touch
        self.allowed = asyncio.Event()
        self.keys: list[str] = []
        self.running = self.most = 0
        self.limit = sys.maxsize
        monkeypatch.setattr(client, "touch", self)
        monkeypatch.setitem(keyspace.OwnKeys.iterate_stored.__kwdefaults__, "page_size", 8)

    async def __call__(self, key, *more, **named):
        await self.allowed.wait()
        if len(self.keys) >= self.limit:
            raise AccessDenied("not now")
        self.running += 1
        self.most = max(self.most, self.running)
        try:
            return await self._touch(key, *more, **named)
        finally:
            self.running -= 1
            self.keys.append(key)


async def test_a_renewal_neither_stalls_nor_fails_a_turn(chat: Chat, monkeypatch, caplog) -> None:
    for _ in range(3):
        await chat.say("first")
    touches = Touches(chat.client, monkeypatch)
    count = len(await chat.keys())
    await chat.wait(0.5)
    await chat.say("while the renewal hangs")
    touches.limit = 24
    touches.allowed.set()
    await chat.renewed()
    assert "failed to renew" in caplog.text
    assert 24 <= len(touches.keys) < count / 2
    await chat.wait(0.001)
    touches.limit = sys.maxsize
    await chat.say("continues the renewal")
    whole = await chat.seen()
    await chat.wait(1.3)
    assert await chat.seen() == whole
    assert len(touches.keys) == len({*touches.keys})
    assert touches.most <= 8


async def test_a_thread_whose_renewals_fail_expires_whole(chat: Chat, monkeypatch) -> None:
    await chat.say("first", allergy="peanuts")
    touches = Touches(chat.client, monkeypatch)
    touches.limit = 8
    touches.allowed.set()
    await chat.wait(1)
    await chat.say("more")
    await chat.wait(0.55)
    assert await chat.seen() == ({}, [])
    assert await chat.keys()


async def test_a_turn_finishes_a_renewal_that_is_always_interrupted(chat: Chat, monkeypatch) -> None:
    await chat.say("first")
    touches = Touches(chat.client, monkeypatch)
    for _ in range(leases.UNFINISHED_RENEWALS_MAX):
        await chat.wait(0.31)
        await chat.say("and is killed")
        [task] = core_of(chat.client).upkeep
        task.cancel()
        await asyncio.wait([task])
    await chat.wait(0.31)
    touches.allowed.set()
    seen = []
    put_many = chat.client.put_many

    async def watched(items, **named):
        seen.extend(len(core_of(chat.client).upkeep) for key in items if ":s:" in key)
        return await put_many(items, **named)

    monkeypatch.setattr(chat.client, "put_many", watched)
    await chat.say("waits")
    assert touches.keys
    assert set(seen) == {0}


SCRIPT = """
import asyncio, sys
from agi.core.dht import DHTClient, SyncDHTClient
from agi.core.dht.integrations.langgraph import DHTSaver
from langgraph.checkpoint.base import empty_checkpoint

touch = DHTClient.touch
async def slow(*more, **named):
    await asyncio.sleep(0.3)
    return await touch(*more, **named)
DHTClient.touch = slow

client = SyncDHTClient()
client.connect(sys.argv[1])
savers = [DHTSaver(client, prefix=sys.argv[2], ttl_seconds=1e5)]
savers += [DHTSaver.connect(sys.argv[1], prefix=sys.argv[2], ttl_seconds=1e5) for _ in range(2)]
for name, saver, close in zip("abc", savers, (client.close, savers[1].close, lambda: None)):
    place = {"configurable": {"thread_id": name, "checkpoint_ns": ""}}
    place = DHTSaver(saver._shared_client, prefix=sys.argv[2]).put(place, empty_checkpoint(), {}, {})
    saver.put(place, empty_checkpoint(), {}, {})
    close()
"""


def test_a_script_finishes_its_renewals(nodes, client, prefix) -> None:
    """It closes its own client, closes a saver, or just exits. Its threads get a TTL with their second checkpoint."""
    subprocess.run([sys.executable, "-c", SCRIPT, nodes, prefix], check=True, timeout=110)
    steps = [entry for entry in client.iterate_entries(prefix) if ":s:" in entry.key]
    assert len(steps) == 6
    assert all(entry.expires_ms for entry in steps)


@pytest.mark.parametrize("age", [1.36, 1.45])
async def test_an_older_thread_is_copied_onto_an_expired_one(chat: Chat, age: float) -> None:
    lasting = chat.graph.builder.compile(checkpointer=DHTSaver(chat.client))
    template = await lasting.ainvoke({"said": ["template"]}, {"configurable": {"thread_id": "template"}})
    await chat.say("old")
    await chat.wait(age)
    await chat.saver.acopy_thread("template", "ada")
    assert (await chat.seen())[0] == template
    await chat.wait(0.4)
    assert (await chat.say("new"))["said"] == [*template["said"], "new", "answer"]


async def test_a_thread_that_is_imported_again_stays_whole(chat: Chat) -> None:
    """The `moving` command has no TTL."""
    source = DHTSaver(chat.client, prefix="source:")
    await chat.graph.builder.compile(checkpointer=source).ainvoke({"said": ["old"]}, THREAD)
    await asyncio.to_thread(migrate.copy_threads, source, DHTSaver(chat.client))
    state = await chat.say("new")
    await chat.renewed()
    await asyncio.to_thread(migrate.copy_threads, source, DHTSaver(chat.client))
    await chat.wait(1.6)
    assert (await chat.seen())[0] == state
    await chat.say("expires again")
    await chat.wait(1.6)
    assert await chat.keys() == []


@pytest.mark.parametrize("factor", [1.2, 10, 0.5, 0.01])
async def test_a_thread_adopts_a_new_ttl_at_its_next_checkpoint(chat: Chat, factor: float) -> None:
    await chat.say("first", allergy="peanuts")
    await chat.wait(0.2)
    chat.saver = DHTSaver(chat.client, ttl_seconds=factor * TTL_S)
    chat.build(Plain)
    for _ in range(3):
        await chat.say("more")
        whole = await chat.seen()
        await chat.wait(0.99 * factor)
        assert await chat.seen() == whole
    assert whole[0] == {"allergy": "peanuts", "said": ["first", "answer", *["more", "answer"] * 3]}
    await chat.wait(0.4 * factor)
    assert await chat.seen() == ({}, [])

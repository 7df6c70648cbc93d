"""Combined updates of one key: each caller gets its own result, whatever happens to the others."""

from __future__ import annotations

import asyncio
import contextvars
import re

import pytest
from cluster import LOST, WAIT_S, Cluster
from waiting import until

from agi.core.dht import DHTClient, InvalidTTL, InvalidValue, OutcomeUnknown, Unavailable
from agi.core.dht.client.core import read_modify_write, record_reads
from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.protocol.registers.consensus import PUT
from agi.core.dht.protocol.wire.messages import Get, Message, ReplicaRead, Update, UpdateReply


def append(client: DHTClient, item: int, **how: float) -> asyncio.Task[bytes | None]:
    return asyncio.create_task(client.update("log", lambda value: (value or b"") + b"%d." % item, **how))


def items(value: bytes | None) -> list[int]:
    return [int(item) for item in re.findall(rb"(\d+)\.", value or b"")]


def writes(message: Message) -> bool:
    return isinstance(message, Update) and any(op.kind == PUT for op in message.ops)


async def test_simultaneous_updates_share_writes_and_each_gets_its_own_result() -> None:
    async with Cluster(3) as cluster:
        clients = [await cluster.client(), await cluster.client(host="other")]
        sent: list[Message] = []
        cluster.rule(lambda src, dst, message: sent.append(message) if writes(message) else None)
        results = await asyncio.gather(*(append(clients[i % 2], i) for i in range(320)))
        order = items(await clients[0].get("log"))
        assert sorted(order) == list(range(320))
        for i, result in enumerate(results):
            assert items(result) == order[: order.index(i) + 1]
        assert len(sent) < 32


async def test_a_distant_client_is_not_starved_on_a_contended_key() -> None:
    async with Cluster(3) as cluster:
        near = [await cluster.client(host=f"near{i}") for i in range(2)]
        far = await cluster.client(host="far")
        cluster.rule(lambda src, dst, message: (0.03,) if "far" in (src, dst) else None)

        async def keep_busy(client: DHTClient) -> None:
            while True:
                await client.update("log", lambda value: b"%d." % (len(value or b"") % 7))

        others = [asyncio.create_task(keep_busy(client)) for client in near]
        for i in range(4):
            await append(far, i, timeout=2.0)
        for other in others:
            other.cancel()


async def test_a_failing_function_fails_only_its_own_call() -> None:
    def fail(value: bytes | None) -> bytes:
        raise KeyError(value)

    def leave(value: bytes | None) -> bytes:
        raise SystemExit(3)

    def stop(value: bytes | None) -> bytes:
        raise StopIteration

    async with Cluster(3) as cluster:
        client = await cluster.client()
        for before in range(2):  # The failing functions come first, and again after a change that they depend on.
            good = [append(client, i) for i in range(before)]
            bad = [client.update("log", change) for change in (fail, stop, lambda value: "text")]  # type: ignore[arg-type, return-value]
            bad.append(client.update("log", lambda value: b"", ttl_seconds=-1))
            ended = asyncio.gather(*bad, return_exceptions=True)
            with pytest.raises(SystemExit):
                await client.update("log", leave)
            good += [append(client, i) for i in range(before, 5)]
            assert [type(error) for error in await ended] == [KeyError, RuntimeError, InvalidValue, InvalidTTL]
            assert items((await asyncio.gather(*good))[-1]) == list(range(5))
            await client.delete("log")


async def test_combined_updates_handle_a_deletion_and_keep_the_last_ttl() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        changes = [append(client, 1), asyncio.create_task(client.update("log", lambda value: None))]
        changes += [append(client, 2), append(client, 3, ttl_seconds=60)]
        assert await asyncio.gather(*changes) == [b"1.", None, b"2.", b"2.3."]
        entry = await client.get_entry("log")
        assert entry is not None
        assert entry.value == b"2.3."
        assert entry.expires_ms is not None
        assert await asyncio.gather(*(client.update("log", lambda value: None) for _ in range(3))) == [None] * 3
        assert await client.get_entry("log") is None


async def test_a_function_runs_in_the_context_of_its_caller() -> None:
    name = contextvars.ContextVar("name", default=b"")

    async def call(client: DHTClient, own: bytes) -> bytes | None:
        name.set(own)
        return await client.update("log", lambda value: name.get())

    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        assert await asyncio.gather(*(call(client, own) for own in (b"a", b"b", b"c"))) == [b"a", b"b", b"c"]


async def test_cancelling_one_update_does_not_affect_the_others() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        cluster.rule(lambda src, dst, message: (0.2,) if isinstance(message, Update) else None)
        first = append(client, 1)
        await asyncio.sleep(0.05)
        short = append(client, 2, timeout=0.1)
        cancelled = append(client, 3)
        patient = append(client, 4)
        await asyncio.sleep(0)
        cancelled.cancel()
        with pytest.raises(Unavailable, match="other updates"):
            await short
        assert await first == b"1.4." or items(await first) == [1]
        assert items(await patient) == [1, 4]
        assert items(await client.get("log")) == [1, 4]


async def test_an_unknown_outcome_is_raised_in_the_updates_that_wrote() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(retry_count=0)

        def refuse(value: bytes | None) -> bytes:
            raise ValueError(value)

        await append(client, 0)
        lost = cluster.rule(
            lambda src, dst, m: LOST if dst == "client" and isinstance(m, UpdateReply) and cut else None
        )
        cut = False

        def change(value: bytes | None) -> bytes:
            nonlocal cut
            cut = True  # The read was answered. The write will not be.
            return (value or b"") + b"1."

        writer = asyncio.create_task(client.update("log", change, timeout=0.4))
        reader = asyncio.create_task(client.update("log", refuse, timeout=WAIT_S))
        with pytest.raises(OutcomeUnknown):
            await writer
        cut = False
        with pytest.raises(ValueError, match=r"0\.1\."):
            await reader
        lost()


async def test_functions_run_again_after_the_write_of_another_client() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client(host="other")
        cluster.rule(lambda src, dst, message: (0.1,) if src == "client" and writes(message) else None)
        seen: list[bytes | None] = []

        def refuse(value: bytes | None) -> bytes:
            seen.append(value)
            raise KeyError(value)

        writer = append(client, 1)
        refused = asyncio.create_task(client.update("log", refuse))
        await until(lambda: seen)
        await append(other, 2)
        with pytest.raises(KeyError, match=r"2\.1\."):
            await refused
        assert await writer == b"2.1."
        assert seen == [b"1.", b"2.1."]


async def test_an_update_never_relies_on_a_read_that_began_before_it(monkeypatch: pytest.MonkeyPatch) -> None:
    read = record_reads.read_for_update
    has_read = asyncio.Event()
    go_on = asyncio.Event()

    async def read_slowly(self: ClientCore, key: str, timeout: float) -> bytes | None:
        record = await read(self, key, timeout)
        has_read.set()
        await go_on.wait()
        return record

    def refuse(value: bytes | None) -> bytes:
        raise KeyError(value)

    monkeypatch.setattr(record_reads, "read_for_update", read_slowly)
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("log", b"old")
        early = asyncio.create_task(client.update("log", refuse))
        await has_read.wait()
        await client.put("log", b"new")
        late = asyncio.create_task(client.update("log", refuse))
        await asyncio.sleep(0)
        go_on.set()
        with pytest.raises(KeyError, match="old"):
            await early
        with pytest.raises(KeyError, match="new"):
            await late


async def test_32_writers_lose_and_duplicate_no_update_while_a_node_dies() -> None:
    async with Cluster(3, hasty=True) as cluster:
        clients = [await cluster.client(), await cluster.client(host="other")]
        made: list[int] = []

        async def write(mine: int) -> None:
            for i in range(20):
                item = mine * 100 + i
                await append(clients[mine % 2], item)
                made.append(item)

        writers = asyncio.gather(*map(write, range(32)))
        while len(made) < 100:  # noqa: ASYNC110  # there is no event to wait on
            await asyncio.sleep(0.001)
        await cluster.down(0)
        await writers
        assert sorted(items(await clients[0].get("log"))) == sorted(made)


async def test_updates_start_from_the_cached_value_and_detect_other_writers() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client(host="other")
        reads: list[Message] = []

        def rule(src: str, dst: str, message: Message) -> None:
            if src == "client" and isinstance(message, Get | ReplicaRead):
                reads.append(message)

        cluster.rule(rule)
        for i in range(12):
            await append(client, i)
        assert items(await append(other, 100))[-1] == 100
        assert items(await append(client, 12)) == [*range(12), 100, 12]
        assert len(reads) == 2  # One read asks two replicas.

        def refuse(value: bytes | None) -> bytes:
            raise KeyError(value)

        for i in range(3):
            await append(client, i)
        await other.put("log", b"new")
        with pytest.raises(KeyError, match="new"):
            await client.update("log", refuse)
        for _ in range(3):
            assert await client.update("log", lambda value: b"short-lived", ttl_seconds=0.05)
        await asyncio.sleep(0.1)
        assert await client.update("log", lambda value: value and value + b"!") is None


async def test_the_cache_of_recent_values_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_modify_write, "REMEMBERED_BYTES", 10 * (100 + read_modify_write.ENTRY_BYTES))
    memory = read_modify_write.RecentValues()
    for i in range(100):
        memory.add(b"%02d" % i, read_modify_write._KnownValue(i, bytes(98)))
    assert [i for i in range(100) if memory.take(b"%02d" % i)] == list(range(90, 100))


async def test_many_results_of_a_large_value_do_not_fill_the_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_modify_write, "RESULTS_BYTES_MAX", 1000)
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        sent: list[Message] = []
        cluster.rule(lambda src, dst, message: sent.append(message) if writes(message) else None)
        await client.put("log", bytes(400))
        await asyncio.gather(*(append(client, i) for i in range(9)))
        assert len(sent) == 3

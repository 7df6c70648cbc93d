"""A journal returns its records in order, regardless of compaction."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from unittest import mock

import msgspec
import pytest
from cluster import Cluster

from agi.core.dht import AccessDenied, OutcomeUnknown, StorageCorrupt, Unavailable
from agi.core.dht.integrations import journal
from agi.core.dht.integrations.journal import Journal
from agi.core.dht.integrations.keyspace import OwnKeys
from agi.core.dht.parts import declared, parts_below, parts_of
from agi.core.dht.parts.journals import CHUNKS, MARK, JournalHead, RecordRun, chunk_key, opened, packed
from agi.core.dht.parts.reserved import is_internal


@pytest.fixture
def tiny(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lowers the limits so that compaction runs constantly."""
    for name, value in {
        "SMALL_BYTES": 20,
        "HEAD_BYTES": 60,
        "HEAD_SEGMENTS": 6,
        "KEPT_SEGMENTS": 2,
        "UNINDEXED_SEGMENTS_MAX": 3,
        "CHUNK_BYTES": 100,
        "LARGE_BYTES": 150,
    }.items():
        monkeypatch.setattr(journal, name, value)


async def test_random_calls_match_a_list_model(tiny: None) -> None:
    rng = random.Random(7)
    async with Cluster(3) as cluster:
        client = await cluster.client()
        held = Journal(client, "team:a%b", small_bytes=20)
        model = list[bytes]()
        assert await held.newest() is None
        for _ in range(80):
            what = rng.random()
            if what < 0.7:
                new = [rng.randbytes(rng.choice((0, 3, 30, 70, 330))) for _ in range(rng.randint(1, 4))]
                model += new
                assert await held.append(new) == len(model)
            elif what < 0.9:
                assert await held.pop() == (model.pop() if model else None)
            elif what < 0.91:
                await held.clear()
                model.clear()
            count = rng.choice((None, 0, 1, 5, 1000))
            expected = model[-count:] if count else [] if count == 0 else model
            assert (await held.newest(count) or []) == expected
            number = rng.randint(0, len(model) + 2)
            assert await held.since(number) == model[number:]
            pieces = {key async for key in client.iterate_keys("journal:")}
            value = await client.get("team:a%b")
            referenced = parts_of("team:a%b", value) if value else []
            for part in referenced:
                referenced += parts_below(part, await client.get(part))
            assert pieces == set(referenced)
            assert {CHUNKS.head(each) for each in pieces} <= {"team:a%b"}
        assert CHUNKS in declared()


async def test_concurrent_writers_lose_nothing(tiny: None) -> None:
    async with Cluster(3) as cluster:
        writers = [Journal(await cluster.client(), "j", small_bytes=20) for _ in range(3)]

        async def write(name: int) -> None:
            for number in range(20):
                await writers[name].append([b"%d:%d" % (name, number), bytes(30 * (number % 2))])

        await asyncio.gather(*map(write, range(3)))
        records = [each for each in await writers[0].newest() or [] if b":" in each]
        for name in range(3):
            assert [each for each in records if each.startswith(b"%d:" % name)] == [
                b"%d:%d" % (name, n) for n in range(20)
            ]


async def test_a_retry_after_an_unknown_outcome_applies_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        held = Journal(client, "j")
        update = client.update
        failures = [1, 1]

        async def answer_lost(*arguments, **named):
            result = await update(*arguments, **named)
            if failures:
                failures.pop()
                raise OutcomeUnknown("the answer was lost")
            return result

        monkeypatch.setattr(client, "update", answer_lost)
        await held.append([b"a", b"b"])
        assert (await held.newest(), failures) == ([b"a", b"b"], [])
        failures.append(1)
        assert await held.pop() == b"b"
        assert await held.newest() == [b"a"]


@pytest.mark.parametrize("writers", [1, 4])
@pytest.mark.parametrize("lost", [1, 5, 6, 7, 8])
@pytest.mark.parametrize("size", [15, 70])
async def test_retry_applies_once_after_many_intervening_writes(
    tiny: None, monkeypatch, size: int, lost: int, writers: int
) -> None:
    """The lost reply is that of an append, a compaction or an index."""
    monkeypatch.setattr(journal, "DONE_MAX", 4)
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        other = Journal(await cluster.client(), "j", small_bytes=20)
        held = Journal(client, "j", small_bytes=20)
        update = client.update
        calls = itertools.count(1)
        sent = []

        async def reply_lost(*arguments, **named):
            result = await update(*arguments, **named)
            if next(calls) != lost:
                return result
            for number in range(5):
                records = [b"%d:%d" % (number, writer) for writer in range(writers)]
                sent.extend(records)
                await asyncio.gather(*(other.append([record]) for record in records))
            raise OutcomeUnknown("the reply was lost")

        monkeypatch.setattr(client, "update", reply_lost)
        for number in range(9):
            sent.append(bytes([number]) * size)
            with contextlib.suppress(OutcomeUnknown) if writers > 1 else contextlib.nullcontext():
                await held.append(sent[-1:])
        assert sorted(await held.newest()) == sorted(sent)
        assert len(sent) > 9
        assert all(is_internal(key) for key in [key async for key in client.iterate_keys("journal:")])


@pytest.mark.parametrize("size", [2, 30], ids=["in the head", "in pieces"])
async def test_concurrent_pops_each_return_a_different_record(size: int) -> None:
    records = [bytes([number]) * size for number in range(2 * journal.READS_MAX)]
    async with Cluster(1) as cluster:
        held = Journal(await cluster.client(), "j", small_bytes=20)
        for record in records:
            await held.append([record])
        popped = await asyncio.gather(*(held.pop() for _ in records))
        assert set(popped) == set(records)
        assert await held.newest() == []


async def test_contention_is_reported_as_unavailable_and_a_lost_chunk_as_corruption(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        held = Journal(client, "j", small_bytes=0)
        await held.append([b"a", b"b"])
        with monkeypatch.context() as patch:
            patch.setattr(journal, "CONTENDED_S", 0)
            results = await asyncio.gather(held.pop(), held.pop(), return_exceptions=True)
        assert {type(each) for each in results} == {bytes, Unavailable}
        assert await held.newest() == [b"a"]
        await client.delete_many([key async for key in client.iterate_keys("journal:")])
        for call in (held.pop, held.newest, lambda: held.since(0)):
            with pytest.raises(StorageCorrupt, match="chunks that are missing"):
                await call()


async def test_a_foreign_value_is_not_read_as_a_journal() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("j", b"text")
        with pytest.raises(StorageCorrupt, match="another application"):
            await Journal(client, "j").append([b"a"])
        assert await client.get("j") == b"text"


async def test_a_large_record_is_stored_behind_a_sentinel(tiny: None) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await Journal(client, "j", small_bytes=20).append([b"a", bytes(330), b"b"])
        value = await client.get("j")
        assert value is not None
        runs = msgspec.msgpack.decode(value[len(MARK) :])[0]
        pieces = [key.rpartition(":")[2] async for key in client.iterate_keys("journal:")]
        assert [run[0] for run in runs] == [1, 1, 0, 0, 0, 0, 1]
        assert runs[1][2] not in pieces
        assert {run[2] for run in runs} - {runs[1][2]} == {*pieces}


@pytest.mark.parametrize(
    "sizes",
    [(30, 11_000), (30, 30, 11_000), (30, 4000), (4900,), (300,), (30, 100, 600, 4000, 6000, 25_000)],
    ids=str,
)
async def test_append_cost_is_proportional_to_the_record_size(
    sizes: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The limits are about a hundredth of the real ones, so 11,000 bytes stand for a screenshot."""
    for name, value in {"HEAD_BYTES": 640, "HEAD_SEGMENTS": 16, "CHUNK_BYTES": 10_000, "LARGE_BYTES": 20_000}.items():
        monkeypatch.setattr(journal, name, value)
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        held = Journal(client, "j", small_bytes=320)
        put_many = client.put_many
        written = list[int]()

        async def counted(items, **named):
            written[-1] += sum(map(len, items.values()))
            return await put_many(items, **named)

        monkeypatch.setattr(client, "put_many", counted)
        records = [bytes([number]) * sizes[number % len(sizes)] for number in range(90)]
        for record in records:
            written.append(0)
            await held.append([record])
            assert written[-1] < len(record) + 3 * journal.CHUNK_BYTES
        assert sum(written) < 3 * sum(map(len, records)) + 2000 * len(records)
        assert sum(size > len(record) + 20 for size, record in zip(written, records, strict=True)) <= len(records) / 2
        assert await held.newest() == records


@pytest.mark.parametrize("end", ["pop", "clear", "delete"])
async def test_the_manifest_stays_small_however_many_large_records_there_are(tiny: None, end: str) -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        old = RecordRun(1, 70, "0123456789abcdef")
        await client.put_many(
            {"j": packed(JournalHead([old])), chunk_key("j", old.id): msgspec.msgpack.encode([bytes(70)])}
        )
        held = Journal(client, "j", small_bytes=20)
        records = [bytes(70)]
        for number in range(60):
            records.append(bytes([number]) * (3, 70, 330)[number % 3])
            await held.append(records[-1:])
            runs = opened(await client.get("j")).runs
            assert len(runs) < 12, "older nodes would collect a chunk of theirs inside an index"
            assert runs[0] == old, "older nodes would collect a chunk of theirs inside an index"
        assert await held.newest() == records
        assert await held.since(7) == records[7:]
        if end == "pop":
            assert [await held.pop() for _ in records] == records[::-1]
        else:
            await (held.clear() if end == "clear" else OwnKeys(lambda: client, None).delete_many(["j"]))
        assert not await client.scan("journal:")


async def test_a_failed_compaction_does_not_fail_the_append(tiny: None, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        held = Journal(client, "j", small_bytes=20)

        async def denied(*_, **__):
            raise AccessDenied("the user may not write chunks")

        with monkeypatch.context() as patch:
            patch.setattr(client, "put_many", denied)
            assert [await held.append([b"a"]) for _ in range(10)] == [*range(1, 11)]
        await held.append([b"a"])
        assert await held.newest() == [b"a"] * 11
        assert await client.scan("journal:")


async def test_few_of_many_concurrent_writers_compact(tiny: None) -> None:
    async with Cluster(3) as cluster:
        journals = [Journal(await cluster.client(), "j") for _ in range(40)]
        with mock.patch.object(Journal, "_compact", autospec=True, side_effect=Journal._compact) as compact:
            await asyncio.gather(*(each.append([b"%d" % number]) for number, each in enumerate(journals)))
        assert 1 <= compact.call_count <= 4
        assert sorted(map(int, await journals[0].since(0))) == list(range(40))


@pytest.mark.parametrize("seed", range(4))
async def test_replacements_match_a_list_model_and_leave_no_chunks(tiny: None, seed: int) -> None:
    rng = random.Random(seed)

    def some(least: int) -> list[bytes]:
        return [rng.randbytes(rng.choice((1, 3, 30, 70, 330))) for _ in range(rng.randint(least, 4))]

    async with Cluster(1) as cluster:
        client = await cluster.client()
        held = Journal(client, "j", small_bytes=20)
        model = list[bytes]()

        async def append(times: int) -> None:
            for _ in range(times):
                model.extend(new := some(1))
                await held.append(new)

        for _ in range(12):
            await append(rng.choice((1, 12)))
            tail = await held.tail(rng.randint(1, len(model) + 1))
            assert tail.records == model[tail.start :]
            if rng.random() < 0.2:
                assert await held.pop() == model.pop()
            await append(rng.choice((0, 0, 3)))
            is_valid = model[tail.start :] == tail.records
            new = some(0)
            assert await held.replace(tail, new) == is_valid
            if is_valid:
                model[tail.start :] = new
            assert await held.newest() == model
        await held.clear()
        assert await client.scan() == []


async def test_replacements_beside_writers_lose_no_record(tiny: None) -> None:
    """Each replacement joins its records, so the concatenation must not change."""
    async with Cluster(3) as cluster:
        journals = [Journal(await cluster.client(), "j", small_bytes=20) for _ in range(3)]
        replaced = 0

        async def write(name: int) -> None:
            nonlocal replaced
            for number in range(20):
                await journals[name].append([b"%d:%02d," % (name, number)])
                tail = await journals[name].tail(3)
                was_replaced = await journals[name].replace(tail, [b"".join(tail.records)])
                replaced += was_replaced

        await asyncio.gather(*map(write, range(3)))
        written = b"".join(await journals[0].newest() or ()).split(b",")[:-1]
        assert sorted(written, key=lambda each: each[0]) == [b"%d:%02d" % (w, n) for w in range(3) for n in range(20)]
        assert 0 < replaced < 60

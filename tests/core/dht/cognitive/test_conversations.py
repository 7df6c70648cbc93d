"""Sessions on a cluster in memory."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import patch

import pytest
from cluster import Cluster

from agi.core.dht import (
    AlreadyExists,
    DHTClient,
    DHTError,
    InvalidKey,
    InvalidRequest,
    InvalidValue,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    SyncDHTClient,
    Unavailable,
    VersionConflict,
)
from agi.core.dht.cognitive import Session, Sessions, SyncSessions, Turn, as_dict
from agi.core.dht.cognitive import sessions as module
from agi.core.dht.cognitive import turns as known_turns


def said(first: int, end: int) -> list[dict[str, Any]]:
    return [{"turn_id": f"t{i}", "speaker": "user", "text": f"text {i}"} for i in range(first, end)]


def ids(turns: list[Turn]) -> list[str]:
    return [turn.turn_id for turn in turns]


async def held(client: DHTClient) -> list[tuple[str, bytes]]:
    return await client.scan()


async def test_turns_come_back_in_order(client: DHTClient) -> None:
    sessions = Sessions(client)
    made = await sessions.create("s", user_id="ada", data={"mood": "calm", "step": 3})
    assert await sessions.get("s") == made
    assert made.created_ms > 0
    assert await sessions.append("s", said(0, 2)) == 2
    assert await sessions.append("s", [Turn(speaker="agent", text="yes")]) == 3
    turns = await sessions.turns("s")
    assert ids(turns)[:2] == ["t0", "t1"]
    assert turns[2].text == "yes"
    assert turns[2].turn_id
    assert turns[2].at_ms > 0
    assert await sessions.turns("s", 1) == turns[2:]
    assert await sessions.turns("s", 50) == turns
    found = await sessions.get("s")
    assert found is not None
    assert list(found.recent) == turns
    assert as_dict(found)["data"] == {"mood": "calm", "step": 3}


async def test_turns_are_deduplicated_by_id(client: DHTClient) -> None:
    sessions = Sessions(client)
    await sessions.create("s")
    assert await sessions.append("s", said(0, 3)) == 3
    assert await sessions.append("s", said(1, 3)) == 3
    assert await sessions.append("s", said(2, 5)) == 5, "the part that is new is added"
    before = await held(client)
    with pytest.raises(AlreadyExists, match="a different turn with the id 't1'"):
        await sessions.append("s", [*said(5, 6), {"turn_id": "t1", "text": "something else"}])
    with pytest.raises(AlreadyExists, match="two of the turns"):
        await sessions.append("s", said(7, 8) * 2)
    assert await held(client) == before
    assert ids(await sessions.turns("s")) == [f"t{i}" for i in range(5)]


async def test_older_turns_spill_to_chunks(cluster: Cluster, client: DHTClient) -> None:
    writers = [Sessions(client), Sessions(await cluster.client())]
    await writers[0].create("s")
    for i in range(0, 500, 5):
        assert await writers[i % 2].append("s", said(i, i + 5)) == i + 5
    head = await writers[0].get("s")
    assert head is not None
    assert head.turns == 500 == sum(head.parts) + len(head.recent)
    assert module.NEWEST <= len(head.recent) < module.NEWEST + module.SPARE_TURNS
    for reader in (*writers, Sessions(client)):
        for limit in (1, 20, 130, 499, 500, 1000):
            assert ids(await reader.turns("s", limit)) == [f"t{i}" for i in range(max(0, 500 - limit), 500)]
        assert len(await reader.turns("s")) == 500
        assert await reader.append("s", said(3, 8)) == 500, "they are known also from pieces"
        with pytest.raises(AlreadyExists):
            await reader.append("s", [{"turn_id": "t4", "text": "something else"}])


async def test_the_newest_turns_cost_one_get(client: DHTClient, monkeypatch: pytest.MonkeyPatch) -> None:
    sessions = Sessions(client)
    await sessions.create("s")
    for i in range(0, 300, 10):
        await sessions.append("s", said(i, i + 10))
    asked: list[str] = []
    get = client.get

    async def counted(key: str) -> bytes | None:
        asked.append(key)
        return await get(key)

    monkeypatch.setattr(client, "get", counted)
    monkeypatch.setattr(client, "get_many", None)
    assert ids(await sessions.turns("s", 20)) == [f"t{i}" for i in range(280, 300)]
    assert asked == ["session:s"]


async def test_large_turns_keep_the_manifest_small(client: DHTClient) -> None:
    sessions = Sessions(client)
    await sessions.create("s")
    text = "x" * 100_000
    await asyncio.gather(
        *(sessions.append("s", [{"turn_id": f"{i}-{j}", "text": text} for j in range(20)]) for i in range(5))
    )
    turns = await sessions.turns("s")
    assert sorted(ids(turns)) == sorted(f"{i}-{j}" for i in range(5) for j in range(20))
    head = await client.get("session:s")
    assert head is not None
    assert len(head) < 5_000_000


async def test_concurrent_writers_neither_lose_nor_duplicate_turns(cluster: Cluster) -> None:
    clients = [await cluster.client() for _ in range(4)]
    await Sessions(clients[0]).create("s")
    writers = [Sessions(client) for client in clients for _ in range(4)]

    async def write(name: int) -> None:
        for i in range(10):
            await writers[name].append("s", [{"turn_id": f"{name}-{i}"}, {"turn_id": f"{name}-{i}-b"}], timeout=60)

    await asyncio.gather(*(write(name) for name in range(len(writers))))
    turns = ids(await writers[0].turns("s"))
    assert len(turns) == len(set(turns)) == 320
    for name in range(len(writers)):
        own = [turn for turn in turns if turn.startswith(f"{name}-")]
        assert own == [f"{name}-{i}{b}" for i in range(10) for b in ("", "-b")], "in order"
    assert all(turns[turns.index(turn) + 1] == f"{turn}-b" for turn in turns if turn[-1] != "b"), "a batch is atomic"


async def test_an_append_of_unknown_outcome_is_retried(client: DHTClient, monkeypatch: pytest.MonkeyPatch) -> None:
    sessions = Sessions(client)
    await sessions.create("s")
    update = client.update
    failures = [True, False]

    async def shaky(*args: Any, **options: Any) -> bytes | None:
        if failures:
            if failures.pop(0):
                await update(*args, **options)
            raise OutcomeUnknown("the link broke")
        return await update(*args, **options)

    monkeypatch.setattr(client, "update", shaky)
    assert await sessions.append("s", said(0, 2)) == 2
    assert not failures
    assert ids(await sessions.turns("s")) == ["t0", "t1"]


@pytest.mark.parametrize(
    ("errors", "raised", "text"),
    [
        ([VersionConflict("behind")], Unavailable, r"timed out retrying after write conflicts; nothing was written"),
        ([OutcomeUnknown("the link broke"), VersionConflict("behind")], OutcomeUnknown, "the link broke"),
        ([Overloaded("too much")], Overloaded, "too much"),
    ],
)
async def test_a_failed_append_reports_whether_its_outcome_is_known(
    client: DHTClient, monkeypatch: pytest.MonkeyPatch, errors: list[DHTError], raised: type[DHTError], text: str
) -> None:
    sessions = Sessions(client)
    await sessions.create("s")

    async def fails(*_: Any, **__: Any) -> bytes:
        raise errors.pop(0) if len(errors) > 1 else errors[0]

    monkeypatch.setattr(client, "update", fails)
    with pytest.raises(raised, match=text):
        await sessions.append("s", said(0, 1), timeout=3)


async def test_field_updates_run_concurrently_with_appends(client: DHTClient) -> None:
    sessions = Sessions(client)
    await sessions.create("s", data={"n": 0})

    def more(session: Session) -> None:
        session.data["n"] += 1
        session.silenced = True

    await asyncio.gather(*(sessions.update("s", more) for _ in range(10)), sessions.append("s", said(0, 2)))
    session = await sessions.get("s")
    assert session is not None
    assert session.data["n"] == 10
    assert session.silenced
    assert session.turns == 2
    for change in (
        lambda session: session.ClearField("recent"),
        lambda session: setattr(session, "turns", 7),
        lambda session: setattr(session, "session_id", "other"),
        lambda session: setattr(session.recent[0], "text", "never said"),
    ):
        with pytest.raises(InvalidRequest, match="must not modify"):
            await sessions.update("s", change)
    assert await sessions.get("s") == session


async def test_ending_a_session_deletes_all_its_turns(client: DHTClient) -> None:
    sessions = Sessions(client)
    await sessions.create("s")
    for i in range(0, 300, 50):
        await sessions.append("s", said(i, i + 50))
    assert len(await held(client)) > 1
    assert await sessions.end("s")
    assert await held(client) == []
    assert not await sessions.end("s")
    await sessions.create("s")
    assert await sessions.append("s", said(0, 1)) == 1, "the new session knows nothing of the old one"


async def test_an_interrupted_end_leaves_no_turns(client: DHTClient, monkeypatch: pytest.MonkeyPatch) -> None:
    sessions = Sessions(client)
    await sessions.create("s")
    for i in range(0, 300, 50):
        await sessions.append("s", said(i, i + 50))
    monkeypatch.setattr(client, "delete_many", None)
    assert await sessions.end("s")
    assert await held(client) == []


@pytest.mark.parametrize("limit", ["KEYS_MAX", "ATOMIC_END_RUNS"], ids=["long", "contended"])
async def test_long_or_contended_session_is_deleted_manifest_first(
    client: DHTClient, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    sessions = Sessions(client)
    await sessions.create("s")
    for i in range(0, 300, 50):
        await sessions.append("s", said(i, i + 50))
    chunks = {key for key, _ in await held(client)} - {"session:s"}
    monkeypatch.setattr(module, limit, {"KEYS_MAX": len(chunks), "ATOMIC_END_RUNS": 0}[limit])
    with patch.object(client, "delete_many", wraps=client.delete_many) as delete_many:
        assert await sessions.end("s")
    assert set(delete_many.call_args.args[0]) == chunks
    assert await held(client) == []


async def test_the_first_append_of_a_process_reads_no_older_turns(
    client: DHTClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    sessions = Sessions(client)
    await sessions.create("s")
    for i in range(0, 600, 60):
        await sessions.append("s", said(i, i + 60))
    read: list[str] = []
    get = client.get
    get_many = client.get_many

    async def noted(key: str) -> bytes | None:
        read.append(key)
        return await get(key)

    async def noted_many(keys: list[str]) -> dict[str, bytes | None]:
        read.extend(keys)
        return await get_many(keys)

    monkeypatch.setattr(client, "get", noted)
    monkeypatch.setattr(client, "get_many", noted_many)
    fresh = Sessions(client)
    assert await fresh.append("s", said(600, 601)) == 601
    assert [key[-2:] for key in read] == [":i"], "only the ids"
    read.clear()
    assert await fresh.append("s", said(70, 73)) == 601
    with pytest.raises(AlreadyExists):
        await fresh.append("s", [{"turn_id": "t71", "text": "something else"}])
    assert len(read) == 1, "the chunk with these turns"
    assert await fresh.append("s", said(601, 602)) == 602
    assert len(read) == 1


@pytest.mark.parametrize("gone", ["ids", "all ids so far", "a piece"])
async def test_deduplication_survives_a_missing_index_or_chunk(client: DHTClient, gone: str) -> None:
    """Sessions of earlier versions have no id index, and a restored dump may lack a chunk."""
    sessions = Sessions(client)
    await sessions.create("s")
    for i in range(0, 300, 60):
        await sessions.append("s", said(i, i + 60))
    names = [key async for key in client.iterate_keys("session-part:s:")]
    if gone == "a piece":
        await client.delete(names[0])
    else:
        await client.delete_many([key for key in names if key.endswith(":i")])
    if gone == "all ids so far":
        await client.update("session:s", lambda value: value and _without_index(value))
    fresh = Sessions(client)
    assert await fresh.append("s", said(100, 101)) == 300
    assert await fresh.append("s", said(300, 360)) == 360, "a move writes the ids again"
    assert len([key async for key in client.iterate_keys("session-part:s:") if key.endswith(":i")]) == 1
    assert await Sessions(client).append("s", [*said(100, 101), *said(359, 361)]) == 361


def _without_index(value: bytes) -> bytes:
    session = Session.FromString(value)
    session.indexed = 0
    return session.SerializeToString()


async def test_ids_with_the_same_hash_are_told_apart(client: DHTClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(known_turns, "id_hash", lambda turn_id: turn_id.encode()[-1:] * 4)
    sessions = Sessions(client)
    await sessions.create("s")
    for i in range(0, 200, 50):
        await sessions.append("s", said(i, i + 50))
    for fresh in (Sessions(client), sessions):
        assert await fresh.append("s", said(13, 14)) == 200
    assert await Sessions(client).append("s", said(3, 201)) == 201


async def test_a_long_idle_process_deduplicates_the_newest_turns(
    client: DHTClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(known_turns, "KNOWN_TURNS", 100)
    monkeypatch.setattr(module, "KNOWN_TURNS", 100)
    away = Sessions(client)
    other = Sessions(client)
    await away.create("s")
    await away.append("s", said(0, 100))
    for i in range(100, 600, 50):
        await other.append("s", said(i, i + 50))
    for writer in (away, Sessions(client)):
        assert await writer.append("s", said(520, 530)) == 600
        assert len(writer._older["s"]) <= 100
        assert writer._older["s"].end == 580


async def test_a_repeated_append_loads_its_older_turns_together(client: DHTClient) -> None:
    sessions = Sessions(client)
    await sessions.create("s")
    for i in range(0, 1000, 50):
        await sessions.append("s", said(i, i + 50))

    with patch.object(sessions, "_load_older", wraps=sessions._load_older) as load:
        assert await sessions.append("s", said(0, 1001)) == 1001
    assert load.call_count <= 2


def test_an_append_that_is_too_long_to_deduplicate_is_refused(monkeypatch) -> None:
    monkeypatch.setattr(known_turns, "DEDUPLICATED_TURNS", 10)
    assert len(known_turns.checked_turns(said(0, 10))) == 10
    with pytest.raises(InvalidValue, match="at most 10 turns; got 11"):
        known_turns.checked_turns(said(0, 11))


async def test_unreferenced_chunks_are_deleted_by_their_writer(cluster: Cluster, client: DHTClient) -> None:
    """Concurrent writers spill the same turns with different boundaries, and only one succeeds."""
    sessions = Sessions(client)
    await sessions.create("s")
    heads = []
    for i in range(0, 70, 5):
        await sessions.append("s", said(i, i + 5))
        heads.append(await sessions.get("s"))
    first, last, later = (head for head in heads if head is not None and 25 < head.turns < 45)
    before = await held(client)
    assert len(before) == 3, "one chunk already exists, and the ids of its turns"
    for head in (first, last, later):
        await sessions._move(head)
    assert await held(client) == before
    await sessions.end("s")
    await sessions._move(last)
    assert await held(client) == []


async def test_a_suspended_writer_never_references_a_collected_chunk(
    client: DHTClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    sessions = Sessions(client)
    await sessions.create("s")
    put_many = client.put_many
    late = 0.0

    async def slow(items: dict[str, bytes], **options: Any) -> dict[str, int]:
        nonlocal late
        late += module.REFERENCE_WITHIN_S + 1
        return await put_many(items, **options)

    real = module.boottime
    monkeypatch.setattr(module, "boottime", lambda: real() + late)
    with monkeypatch.context() as patched:
        patched.setattr(client, "put_many", slow)
        await sessions.append("s", said(0, 70))
    head = await sessions.get("s")
    assert head is not None
    assert len(head.recent) == 70
    assert not head.parts
    await sessions.append("s", said(70, 71))
    assert ids(await sessions.turns("s")) == [f"t{i}" for i in range(71)]


async def test_calls_on_a_missing_session(client: DHTClient) -> None:
    sessions = Sessions(client)
    assert await sessions.get("s") is None
    for call in (
        sessions.append("s", said(0, 1)),
        sessions.turns("s"),
        sessions.turns("s", 3),
        sessions.update("s", lambda session: None),
    ):
        with pytest.raises(NotFound, match=r"there is no session 's': call create\(\) first"):
            await call
    assert await held(client) == []


async def test_creating_an_existing_session_raises_unless_exist_ok(client: DHTClient) -> None:
    sessions = Sessions(client)
    made = await sessions.create("s", user_id="ada")
    with pytest.raises(AlreadyExists):
        await sessions.create("s", user_id="ada")
    assert await sessions.create("s", user_id="bob", exist_ok=True) == made


@pytest.mark.parametrize(
    ("turns", "error"),
    [
        ([], "turns must be a non-empty list"),
        ("hello", "turns must be a non-empty list"),
        ({"text": "hello"}, "turns must be a non-empty list"),
        (Turn(), "turns must be a non-empty list"),
        ([Session()], "expected a Turn or a dict of its fields; got Session"),
        (["hello"], "expected a Turn or a dict of its fields; got str"),
        ([{"txt": "hello"}], 'no field named "txt"'),
        ([{"text": 3}], "text"),
        ([{"turn_id": "x" * 513}], "turn_id must be at most 512 bytes; got 513"),
        ([{"text": "x" * 131_072}], "a turn must be at most 131072 bytes"),
        ([{"text": "x" * 131_000}] * 17, "an append must be at most 2097152 bytes"),
    ],
)
async def test_invalid_turns_change_nothing(client: DHTClient, turns: Any, error: str) -> None:
    sessions = Sessions(client)
    await sessions.create("s")
    before = await held(client)
    with pytest.raises(InvalidRequest, match=error):
        await sessions.append("s", turns)
    assert await held(client) == before


async def test_invalid_arguments_are_refused(client: DHTClient) -> None:
    sessions = Sessions(client)
    for wrong in ("", "x" * 513, None, 3, "\ud800"):
        with pytest.raises(InvalidKey, match="session_id"):
            await sessions.create(wrong)  # type: ignore[arg-type]
    for limit in (0, -1, True, 1.5, "3"):
        with pytest.raises(InvalidRequest, match="limit"):
            await sessions.turns("s", limit)  # type: ignore[arg-type]
    for data, error in (
        ({"n": 2**53 + 1}, r"integers in data.n must be within 2\^53"),
        ({"l": [{"n": float("nan")}]}, "numbers in data.l.n must be finite; got nan"),
        ({"b": b"bytes"}, "bytes"),
        ("text", "data"),
        ({"s": "x" * (9 << 20)}, "value must be at most 8388608 bytes"),
    ):
        with pytest.raises(InvalidValue, match=error):
            await sessions.create("s", data=data)  # type: ignore[arg-type]
    await client.put("session:broken", b"\xff\xff")
    with pytest.raises(InvalidValue, match="the stored value is not a valid Session"):
        await sessions.get("broken")


async def test_a_session_expires(cluster: Cluster, client: DHTClient) -> None:
    sessions = Sessions(client, ttl_seconds=600)
    await sessions.create("s")
    for i in range(0, 300, 50):
        await sessions.append("s", said(i, i + 50))
    cluster.pass_time(400_000)
    await sessions.append("s", said(300, 301))
    cluster.pass_time(400_000)
    assert ids(await sessions.turns("s")) == [f"t{i}" for i in range(301)]
    cluster.pass_time(400_000)
    assert await sessions.get("s") is None


@pytest.mark.parametrize("ttl_seconds", [None, 600])
async def test_a_session_that_ends_during_a_read_is_not_returned_in_part(client: DHTClient, ttl_seconds: Any) -> None:
    sessions = Sessions(client, ttl_seconds=ttl_seconds)
    await sessions.create("s")
    await sessions.append("s", said(0, 100))
    get_many = client.get_many

    async def late(keys: list[str]) -> dict[str, bytes | None]:
        await sessions.end("s")
        return await get_many(keys)

    with patch.object(client, "get_many", late), pytest.raises(NotFound, match="there is no session"):
        await sessions.turns("s")


async def test_large_turns_are_not_rewritten_by_later_appends(client: DHTClient) -> None:
    sessions = Sessions(client)
    await sessions.create("s")
    for i in range(25):
        await sessions.append("s", [{"turn_id": f"t{i}", "text": "x" * 100_000}])
    await sessions.append("s", said(25, 26))
    assert len(await client.get("session:s") or b"") < 1000
    for session in (await sessions.get("s"), await sessions.update("s", lambda _: None)):
        assert session is not None
        assert ids(list(session.recent)) == [f"t{i}" for i in range(6, 26)]
    assert ids(await sessions.turns("s")) == [f"t{i}" for i in range(26)]
    assert await Sessions(client).append("s", [{"turn_id": "t3", "text": "x" * 100_000}]) == 26


def test_sync_api_matches_the_async_api(sync_client: SyncDHTClient) -> None:
    sessions = SyncSessions(sync_client)
    sessions.create("s", user_id="ada")
    assert sessions.append("s", said(0, 3)) == 3
    assert ids(sessions.turns("s", limit=2)) == ["t1", "t2"]
    session = sessions.update("s", lambda session: setattr(session, "silenced", True))
    assert session.silenced
    assert sessions.get("s") == session
    with pytest.raises(NotFound):
        sessions.turns("other")
    assert sessions.end("s")
    with pytest.raises(InvalidRequest, match="requires a SyncDHTClient; got SyncSessions"):
        SyncSessions(sessions)  # type: ignore[arg-type]

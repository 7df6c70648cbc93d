"""Commands and transactions store a string over 8 MiB in chunks, once, and leave no other chunks behind."""

from __future__ import annotations

from typing import Any

import pytest
from cluster import Cluster
from redis_callers import Caller

from agi.core.dht import DHTClient
from agi.core.dht.errors import OutcomeUnknown
from agi.core.dht.parts.large import CHUNK_PREFIX, WORK_PREFIX
from agi.core.dht.redis.commands.dispatch import run
from agi.core.dht.redis.engine.large_strings import Uploads
from agi.core.dht.redis.resp.replies import NO_LIST, OK

LARGE = bytes(range(256)) * 33_000
CHUNKS = 9


async def parts(client: DHTClient) -> dict[str, int | None]:
    """Returns the expiry time of each chunk and work record."""
    names = [name for prefix in (CHUNK_PREFIX, WORK_PREFIX) async for name in client.iterate_keys(prefix)]
    return {name: entry.expires_ms for name, entry in (await client.get_entries(names)).items() if entry}


async def transact(ask: Caller, *requests: list[bytes]) -> Any:
    ask.session.queued = list(requests)
    return await ask("EXEC")


async def test_ttl_changes_copy_the_chunks_only_if_they_would_expire() -> None:
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        await run(ask.session, "SET", [b"SET", b"k", LARGE, b"EX", b"100"])
        assert await ask("PERSIST k") == 1
        before = await parts(ask.client)
        assert list(before.values()).count(None) == CHUNKS
        assert await ask("PEXPIRE k 500000") == 1
        assert await ask("GETEX k EX 900") == LARGE
        assert await transact(ask, [b"EXPIRE", b"k", b"1000", b"GT"], [b"INCR", b"n"]) == [1, 1]
        assert await parts(ask.client) == before
        assert await ask("TTL k") > 900
        assert await (await cluster.client()).get("k") == LARGE


@pytest.mark.parametrize("is_watched", [False, True])
async def test_a_write_that_loses_a_conflict_leaves_no_chunks(
    monkeypatch: pytest.MonkeyPatch, is_watched: bool
) -> None:
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        other = await cluster.client()

        async def interfere(self: Uploads, changed: Any) -> None:
            monkeypatch.undo()
            await self.prepare(changed)
            await other.put("k", b"other")

        await ask("SET k old")
        if is_watched:
            await ask("WATCH k")
        monkeypatch.setattr(Uploads, "prepare", interfere)
        reply = await transact(ask, [b"SET", b"k", LARGE, b"GET"])
        assert (reply, await other.get("k")) == ((NO_LIST, b"other") if is_watched else ([b"other"], LARGE))
        assert len(await parts(other)) == (0 if is_watched else CHUNKS)


async def test_the_chunks_stay_if_the_outcome_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        store = await ask.session.store()

        async def lose_reply(*args: Any, write: Any = store.write) -> None:
            await write(*args)
            raise OutcomeUnknown("no reply")

        monkeypatch.setattr(store, "write", lose_reply)
        with pytest.raises(OutcomeUnknown):
            await run(ask.session, "GETSET", [b"GETSET", b"k", LARGE])
        assert await ask("GET k") == LARGE


async def test_a_transaction_stores_only_the_final_value() -> None:
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        replies = await transact(ask, [b"SET", b"a", LARGE], [b"RENAME", b"a", b"b"], [b"STRLEN", b"b"])
        assert replies == [OK, OK, len(LARGE)]
        assert await ask("MGET a b") == [None, LARGE]
        assert list((await parts(ask.client)).values()) == [None] * CHUNKS

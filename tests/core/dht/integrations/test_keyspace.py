"""Integrations with different prefixes are isolated, and can read the data of released versions."""

from __future__ import annotations

import asyncio
import itertools
import random
from typing import Any

import pytest
from cluster import Cluster

from agi.core.dht import AccessDenied, BatchError, DHTClient, InvalidRequest
from agi.core.dht.integrations.base import Integration
from agi.core.dht.integrations.keyspace import FREE, NOTES, OwnKeys, _marker_key, is_word, owner, tagged
from agi.core.dht.parts.journals import chunk_key
from agi.core.dht.parts.reserved import RESERVED_PREFIXES
from agi.core.dht.redis.model.values import prefix_of
from agi.core.dht.types import VALUE_BYTES_MAX
from lab.chunked import put_chunked

PREFIXES = ["prod", "prod-docs", "prod-docs:", "prod:", "user1", "user10", "user:", "user:1", "user:1:", "user:1:2:"]
NAMES = ["a", "1:a", "0", "1:2:a", "-docs:a", "notes:a", "~", ":"]


async def held(keys: OwnKeys) -> dict[str, bytes]:
    """Returns an integration's contents, as seen through each read method."""
    listed = {name async for name in keys.iterate_keys()}
    entries = {entry.key: entry.value async for entry in keys.iterate_entries()}
    found = {name: value for name, value in (await keys.get_many(NAMES)).items() if value is not None}
    assert listed == entries.keys()
    assert entries == found
    return entries


@pytest.mark.parametrize("seed", range(4))
async def test_overlapping_prefixes_are_isolated(seed: int) -> None:
    """Regardless of their key names, and of which prefix is used first."""
    rng = random.Random(seed)
    async with Cluster(3) as cluster:
        client = await cluster.client()
        integrations = {prefix: OwnKeys(lambda: client, prefix) for prefix in rng.sample(PREFIXES, len(PREFIXES))}
        model: dict[str, dict[str, bytes]] = {prefix: {} for prefix in integrations}
        for turn in range(120):
            prefix = rng.choice(PREFIXES[: 3 + turn // 8])
            keys = integrations[prefix]
            mine = model[prefix]
            name = rng.choice(NAMES)
            match rng.randrange(8):
                case 0:
                    assert await keys.delete_many([name]) == {name: mine.pop(name, None) is not None}
                case 1:
                    gone = [each for each in mine if each.startswith(name)]
                    assert await keys.delete_prefix(name) == len(gone)
                    for each in gone:
                        del mine[each]
                case 2 if turn % 3 == 0:
                    assert await keys.delete_prefix() == len(mine)
                    mine.clear()
                case _:
                    mine[name] = f"{prefix} {name} {turn}".encode()
                    await keys.put_many({name: mine[name]})
        for prefix, mine in model.items():
            assert await held(integrations[prefix]) == mine


@pytest.mark.parametrize("prefix", [*PREFIXES, ""])
async def test_legacy_keys_stay_readable(prefix: str) -> None:
    """Released versions use the untagged prefix, and keep doing so while both versions are running."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put_many({f"{prefix}{name}": name.encode() for name in NAMES[:4]})
        keys = OwnKeys(lambda: client, prefix)
        assert await held(keys) == {name: name.encode() for name in NAMES[:4]}
        await keys.put_many({NAMES[5]: b"new"})
        assert await client.get(f"{prefix}{NAMES[5]}") == b"new"  # The released version finds it.
        assert await keys.delete_prefix() == 5
        await client.put(f"{prefix}{NAMES[0]}", b"again")
        assert await held(OwnKeys(lambda: client, prefix)) == {NAMES[0]: b"again"}


async def test_new_prefixes_leave_overlapping_legacy_keys_intact() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put_many({"user10notes:a": b"old", "user:1:a": b"old"})
        old = [OwnKeys(lambda: client, prefix) for prefix in ("user10", "user:1:")]
        assert [await held(keys) for keys in old] == [{"notes:a": b"old"}, {"a": b"old"}]
        for prefix in ("user1", "user:1", "user:1:2:"):
            keys = OwnKeys(lambda: client, prefix)
            await keys.put_many({"a": b"new"})
            assert await held(keys) == {"a": b"new"}
        assert [await held(keys) for keys in old] == [{"notes:a": b"old"}, {"a": b"old"}]


async def test_concurrent_first_uses_of_a_prefix_agree_on_its_tag() -> None:
    async with Cluster(3) as cluster:
        keys = []
        for _ in range(6):
            client = await cluster.client()
            keys.append(OwnKeys(lambda client=client: client, "prod"))
        await asyncio.gather(*(each.put_many({str(n): b""}) for n, each in enumerate(keys)))
        assert {await each.start() for each in keys} == {tagged("prod")}


def test_a_key_identifies_its_owner() -> None:
    assert owner("user:notes:a") is None
    assert owner(f"user~{'0' * 12}:a") is None
    for one, other in itertools.permutations(PREFIXES, 2):
        assert owner(tagged(one) + tagged(other)) == tagged(one)
        if not is_word(one) and not is_word(other):
            assert not tagged(one).startswith(tagged(other))
    with pytest.raises(InvalidRequest, match="inside the reserved prefix"):
        type("Notes", (Integration,), {"default_prefix": "notes:"})(None, prefix=f"{tagged('user1')}a:")


class Restricted:
    """A client whose user has no permission for the prefix markers."""

    def __init__(self, client: DHTClient) -> None:
        self._client = client

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    async def get(self, key: str, **named: Any) -> bytes | None:
        if key.startswith(NOTES):
            raise AccessDenied("the roles of this user do not allow it")
        return await self._client.get(key, **named)

    async def get_many(self, names: Any, **named: Any) -> dict[str, bytes | None]:
        if refused := {name: AccessDenied("no") for name in names if name.startswith(NOTES)}:
            raise BatchError(refused)
        return await self._client.get_many(names, **named)

    async def put(self, key: str, value: bytes, **named: Any) -> int:
        assert key.startswith(NOTES)
        raise AccessDenied("the roles of this user do not allow it")


@pytest.mark.parametrize("prefix", ["user1", "agent:ann:", "team-a:"])
async def test_prefix_is_resolved_without_permission_on_the_markers(prefix: str) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        for number in range(2):  # Each process has to scan, and reaches the same result.
            restricted = Restricted(client)
            own = OwnKeys(lambda restricted=restricted: restricted, prefix)
            await own.put_many({str(number): b"new"})
            assert await own.start() == (prefix if is_word(prefix) else tagged(prefix))
        assert (await held_by(OwnKeys(lambda: client, prefix), "01")) == ["0", "1"]


async def held_by(own: OwnKeys, names: str) -> list[str]:
    return [name for name, value in (await own.get_many(names)).items() if value is not None]


async def test_a_prefix_never_takes_over_the_stores_own_keys() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        await client.collection("notes:", dims=1)
        for prefix in ("vectors:", "queue:", "lock:team:"):
            own = OwnKeys(lambda: client, prefix)
            await own.put_many({"a": b"1"})
            assert await own.get("a") == b"1"
            assert await own.delete_prefix() == 1
        assert await OwnKeys(lambda: client, "vectors").delete_prefix() == 0
        assert await client.exists("vectors:notes:")


async def test_data_under_a_reserved_prefix_stays_reachable() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        await client.put_many({_marker_key("queue:"): FREE, "queue:a": b"1", f"{tagged('large:x:')}a": b"2"})
        assert [await OwnKeys(lambda: client, prefix).get("a") for prefix in ("queue:", "large:x:")] == [b"1", b"2"]


async def test_untagged_data_under_a_reserved_word_is_distinguished_from_internal_keys() -> None:
    """Versions before 0.7.0 wrote no marker."""
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        await client.collection("notes:", dims=1)
        await client.queue("mail").add(b"x" * 1000, key="once")
        await client.queue("mail").add(b"x", delay=100)
        await put_chunked(client, "book", bytes(VALUE_BYTES_MAX + 1))
        await client.put_many({chunk_key("thread", "0" * 16): b"", f"{prefix_of(1)}a": b""})
        async with client.lock("job"):
            pass
        internal = [key async for key in client.iterate_keys("")]
        for prefix in (*RESERVED_PREFIXES, "queue:mail:"):
            assert any(key.startswith(prefix) for key in internal)
            assert await OwnKeys(lambda: client, prefix).delete_prefix() == 0
        for prefix in RESERVED_PREFIXES:
            await client.put(f"{prefix}z", b"old")
            own = OwnKeys(lambda: client, prefix)
            assert await own.get("z") == b"old"
            assert await own.delete_prefix() == 1
        assert set(internal) <= {key async for key in client.iterate_keys("")}


async def test_expiry_is_judged_by_the_wall_clock_although_versions_are_ahead() -> None:
    async with Cluster(1) as cluster:
        cluster.see_ahead(0, 7_200_000)
        client = await cluster.client()
        estimates = OwnKeys(lambda: client, "prod").now_ms()
        assert estimates == pytest.approx((cluster.clocks[0].wall_ms(),) * 2, abs=60_000)

"""Service discovery on an in-memory cluster."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from cluster import Cluster

from agi.core.dht import DHTClient, InvalidKey, InvalidTTL, InvalidValue, SyncDHTClient
from agi.core.dht.cognitive import ServiceDirectory, SyncServiceDirectory


async def test_service_is_listed_while_it_is_announced(client: DHTClient) -> None:
    directory = ServiceDirectory(client)
    async with directory.announce("planner", "10.0.0.5", 8000, metadata={"model": "small"}) as one:
        async with directory.announce("planner", "10.0.0.6", 8000, instance="b"), directory.announce("p", "h", 1):
            assert sorted(info.host for info in await directory.lookup("planner")) == ["10.0.0.5", "10.0.0.6"]
            assert len(await directory.lookup()) == 3
            await asyncio.sleep(60)
            assert len(await directory.lookup()) == 3, "entries are renewed"
        assert await directory.lookup("planner") == [one]
        assert one.metadata["model"] == "small"
    assert await directory.lookup() == []


async def test_dead_instance_is_removed_when_its_lease_expires(cluster: Cluster, client: DHTClient) -> None:
    dying = await cluster.client()
    entry = ServiceDirectory(dying, lease=10).announce("planner", "h", 1)
    await entry.__aenter__()
    await dying.close()
    assert len(await ServiceDirectory(client).lookup("planner")) == 1
    cluster.pass_time(11_000)
    assert await ServiceDirectory(client).lookup("planner") == []
    await entry.__aexit__(None, None, None)


async def test_follow_tracks_the_instances_of_a_service(cluster: Cluster, client: DHTClient) -> None:
    dying = await cluster.client()
    async with ServiceDirectory(client).follow("planner") as planners:
        assert len(planners) == 0
        entry = ServiceDirectory(dying, lease=10).announce("planner", "h", 1)
        info = await entry.__aenter__()
        await planners.changed(10)
        assert list(planners) == [info]
        assert info in planners
        await dying.close()
        cluster.pass_time(11_000)
        await planners.changed(60)
        assert list(planners) == []
        await entry.__aexit__(None, None, None)


async def test_invalid_arguments_change_nothing(client: DHTClient) -> None:
    wrong: list[tuple[type[Exception], tuple[Any, ...], dict[str, Any]]] = [
        (InvalidKey, ("", "h", 1), {}),
        (InvalidKey, ("a", "h", 1), {"instance": "x" * 513}),
        (InvalidValue, ("a", "", 1), {}),
        (InvalidValue, ("a", "h", 0), {}),
        (InvalidValue, ("a", "h", 65536), {}),
        (InvalidValue, ("a", "h", "http"), {}),
        (InvalidValue, ("a", "h", 1), {"metadata": {"n": 1}}),
    ]
    for error, arguments, options in wrong:
        with pytest.raises(error):
            async with ServiceDirectory(client).announce(*arguments, **options):
                raise AssertionError("it is not announced")
    assert await client.scan() == []
    with pytest.raises(InvalidTTL, match=r"lease must be 0.5 to 3600 seconds; got 0"):
        ServiceDirectory(client, lease=0)


def test_sync_api_matches_the_async_api(sync_client: SyncDHTClient) -> None:
    directory = SyncServiceDirectory(sync_client)
    with directory.announce("planner", "h", 1) as info:
        assert directory.lookup("planner") == [info]
        with directory.follow() as services:
            assert list(services) == [info]
    assert directory.lookup() == []


@pytest.mark.parametrize("instance", ["a", "b"])
async def test_an_instance_that_ends_leaves_its_successor_listed(client: DHTClient, instance: str) -> None:
    directory = ServiceDirectory(client)
    old = directory.announce("planner", "old", 1, instance="a")
    await old.__aenter__()
    async with directory.announce("planner", "new", 1, instance=instance) as new:
        await old.__aexit__(None, None, None)
        assert await directory.lookup() == [new]

"""Skills on a cluster in memory."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from cluster import Cluster
from waiting import until

from agi.core.dht import DHTClient, InvalidKey, InvalidRequest, InvalidValue, NotFound, SyncDHTClient, Unavailable
from agi.core.dht.cognitive import PlanGraph, SkillAction, SkillDefinition, SkillRegistry, SyncSkillRegistry

GRASP = SkillDefinition(
    skill_id="grasp",
    name="Grasp a cup",
    category="motion",
    preconditions=["cup seen"],
    actions=[SkillAction(sequence=1, parameters={"a": "1", "b": "2"})],
)


async def test_versions_keep_their_hash(client: DHTClient) -> None:
    skills = SkillRegistry(client)
    first = await skills.register(GRASP)
    assert first == "c201a08346875e3212a1a19a45b309ebf60c74f2724dffa3dfa9b481f9afe24d", (
        "the hash is the same in every version of this package"
    )
    second = await skills.register({"skill_id": "grasp", "name": "Grasp"})
    assert await skills.versions("grasp") == [first, second]
    assert await skills.get(first) == GRASP
    current = await skills.current("grasp")
    assert current is not None
    assert current.name == "Grasp"
    assert await skills.register(GRASP, skill_hash=first) == first
    assert await skills.versions("grasp") == [second, first], "an old version is current again"
    assert await skills.current("other") is None
    assert await skills.get("other") is None
    assert await skills.retire("grasp")
    assert not await skills.retire("grasp")
    assert await skills.current("grasp") is None
    assert await skills.get(first) == GRASP


async def test_statistics_do_not_touch_the_skill(client: DHTClient) -> None:
    skills = SkillRegistry(client)
    name = await skills.register(GRASP)
    await asyncio.gather(*(skills.record("grasp", success=i > 0, duration_ms=10) for i in range(5)))
    stats = await skills.stats("grasp")
    assert (stats.executions, stats.successes, stats.total_duration_ms) == (5, 4, 50)
    assert stats.last_used_ms > 0
    assert await skills.versions("grasp") == [name]
    with pytest.raises(NotFound, match="there is no skill 'grab'"):
        await skills.record("grab", success=True)
    assert not (await skills.stats("grab")).executions


async def test_find_filters_and_ranks_skills(client: DHTClient) -> None:
    skills = SkillRegistry(client)
    await skills.register(GRASP)
    await skills.register({"skill_id": "pour", "name": "Pour", "description": "Pour tea into a cup"})
    await skills.register({"skill_id": "talk", "name": "Talk", "category": "speech"})
    await skills.record("pour", success=True)
    await skills.record("grasp", success=False)

    async def found(**options: Any) -> list[str]:
        return [skill.skill_id for skill in await skills.find(**options)]

    assert await found() == ["pour", "grasp", "talk"]
    assert await found(text="CUP") == ["grasp", "pour"], "words in the name count more"
    assert await found(text="tea cup") == ["pour", "grasp"]
    assert await found(text="coffee") == []
    assert await found(category="speech") == ["talk"]
    assert await found(conditions=[]) == ["pour", "talk"]
    assert await found(conditions=["cup seen", "warm"]) == ["pour", "grasp", "talk"]
    assert await found(min_success=0.5) == ["pour"]
    assert await found(limit=1) == ["pour"]


async def _finds(skills: SkillRegistry, count: int) -> None:
    """Waits until a search finds this many skills."""

    async def found() -> bool:
        return len(await skills.find()) == count

    await until(found, f"{count} skills are found", every_s=0.01)


async def test_find_sees_new_skills_immediately(client: DHTClient, monkeypatch: pytest.MonkeyPatch) -> None:
    here = SkillRegistry(client, fresh_seconds=60)
    there = SkillRegistry(client)
    await here.register(GRASP)
    assert len(await here.find()) == 1
    found = await here.find()
    found[0].name = "changed"
    assert (await here.find())[0].name == "Grasp a cup", "callers get copies"
    asked = []
    get_many = client.get_many

    async def counted(keys: Any) -> Any:
        keys = list(keys)
        asked.extend(keys)
        return await get_many(keys)

    monkeypatch.setattr(client, "get_many", counted)
    await there.register({"skill_id": "pour"})
    await _finds(here, 2)
    assert len((await asyncio.gather(*(here.find() for _ in range(100))))[99]) == 2
    assert len(asked) == 1, "only the new definition is read, and once"
    await there.retire("pour")
    await _finds(here, 1)


async def test_zero_fresh_seconds_sees_all_writes_of_other_clients(client: DHTClient) -> None:
    here = SkillRegistry(client, fresh_seconds=0)
    there = SkillRegistry(client)
    for number in range(5):
        await there.register({"skill_id": f"s{number}"})
        assert len(await here.find()) == number + 1


async def test_skills_are_scanned_if_watches_are_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.watch.feeds.FEEDS_MAX", 0)
    async with Cluster() as cluster:
        client = await cluster.client()
        here = SkillRegistry(client, fresh_seconds=0.5)
        there = SkillRegistry(client)
        await there.register(GRASP)
        assert len(await here.find()) == 1
        await there.register({"skill_id": "pour"})
        assert len(await here.find()) == 1, "the copy is young"
        await asyncio.sleep(0.5)
        assert len(await here.find()) == 2


async def test_invalid_skills_change_nothing(client: DHTClient) -> None:
    skills = SkillRegistry(client)
    with pytest.raises(InvalidValue, match=r"has the hash .*, not 'beef'"):
        await skills.register(GRASP, skill_hash="beef")
    for wrong, error in (({}, InvalidKey), (PlanGraph(), InvalidValue), ({"skill_id": 3}, InvalidValue)):
        with pytest.raises(error):
            await skills.register(wrong)  # type: ignore[arg-type]
    assert await client.scan() == []
    for options in ({"limit": 0}, {"conditions": "cup seen"}):
        with pytest.raises(InvalidRequest):
            await skills.find(**options)  # type: ignore[arg-type]
    await skills.register(GRASP)
    for bad in ({"success": 1}, {"success": True, "duration_ms": -1}):
        with pytest.raises(InvalidRequest):
            await skills.record("grasp", **bad)  # type: ignore[arg-type]
    await client.put("skill:beef", GRASP.SerializeToString())
    with pytest.raises(InvalidValue, match="'beef' does not match its hash"):
        await skills.get("beef")


def test_sync_api_matches_the_async_api(sync_client: SyncDHTClient) -> None:
    skills = SyncSkillRegistry(sync_client)
    name = skills.register(GRASP)
    assert skills.get(name) == skills.current("grasp") == GRASP == skills.find(text="cup")[0]
    assert skills.record("grasp", success=True).successes == skills.stats("grasp").successes == 1
    assert skills.versions("grasp") == [name]
    assert skills.retire("grasp")


@pytest.mark.parametrize("error", [Unavailable, asyncio.CancelledError])
async def test_a_failed_search_does_not_hide_a_new_skill(
    client: DHTClient, monkeypatch: pytest.MonkeyPatch, error: type[BaseException]
) -> None:
    async def fail(keys: Any) -> None:
        raise error

    skills = SkillRegistry(client, fresh_seconds=60)
    assert await skills.find() == []
    await SkillRegistry(client).register(GRASP)
    with monkeypatch.context() as patch, pytest.raises(error):
        patch.setattr(client, "get_many", fail)
        await asyncio.sleep(1)
        await skills.find()
    assert await skills.find() == [GRASP]
